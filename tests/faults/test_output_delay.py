"""Users of a guest get answers again while its secondary lives and its epochs do not get through."""

from __future__ import annotations

import errno
import time
from contextlib import closing
from pathlib import Path
from typing import Any

from checkpointd.demo.rig import Rig
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.kv import KvClient, UdpTransport
from checkpointd.util.errors import UnsupportedGuestError
from tests.support.oracles.leaks import nothing_leaks
from tests.support.oracles.resources import status_of
from tests.support.processes import until
from tests.support.rigs.pair import MS, Pair, Table
from tests.support.rigs.proxy import Proxy

PATIENCE = 60.0  # s; for an answer that a failure, and nothing else, keeps away


def test_epochs_that_do_not_get_through_cost_the_users_no_more_than_the_limit(pair: Pair) -> None:
    guest, standby, engine = pair.protected(max_output_delay=500 * MS)
    client = guest.client("user")
    engine.gate.hold(lambda header: True)
    assert client.set("key", "value").version == 1
    assert standby.state(guest) != "standby", "nobody could run the guest from before this answer"
    assert "holding" in engine.states
    engine.gate.let_go()
    engine.wait("protected")
    engine.committed()
    assert standby.replica(guest).equal


def test_the_copy_that_follows_sends_only_what_has_changed(pair: Pair) -> None:
    # What the guest writes fits an arena.
    guest, standby, engine = pair.protected("dirty:800@20", 8 << 20, max_output_delay=500 * MS)
    sent = engine.service._sender.sent_bytes
    toolstack.pause(guest.info)  # it changes no more
    engine.committed()
    before = engine.service._sender.sent_bytes
    # The guest sends nothing, so this stands in for a packet that waits.
    engine.service._stats.output_waiting = lambda: 0 if "holding" in engine.states else 10_000 * MS  # type: ignore[method-assign]
    until(lambda: "holding" in engine.states, "the end of the wait")
    engine.wait("protected")
    engine.committed()
    assert engine.service._sender.sent_bytes - before < sent / 10
    assert standby.replica(guest).equal


def test_a_guest_whose_disk_is_on_the_network_is_let_go_and_not_protected_again(pair: Pair) -> None:
    """The guest stops only once its request has left, which waits for the epoch for which it has to stop."""
    asks: list[bool] = []  # the guest has asked its disk for something, and stops no more
    late: list[bool] = []  # it has been told to stop in vain
    stops: list[bool] = []  # it has stopped after that

    def held() -> bool:
        return engine.domain.output.stats().buffered_packets > 0

    def suspend(original: Any, domain: Any, timeout_ns: int) -> int:
        if not asks or not held():
            return int(original(domain, timeout_ns))
        late.append(True)
        time.sleep(0.05)  # instead of the whole time-out
        return -errno.EINPROGRESS

    def resume(original: Any, domain: Any) -> int:
        if late and not held():
            late.clear()
            asks.clear()
            stops.append(True)
            return 1
        return int(original(domain))

    def disk(table: Table) -> None:
        table.replace("suspend", suspend)
        table.replace("resume", resume)

    guest, standby = pair.guest(), pair.standby()
    engine = pair.engine(guest, standby, tap=disk)
    for request in (1, 2):  # once, it may have been slow by chance
        engine.wait("protected")
        with engine.no_epochs():
            guest.consume(f"disk {request} set sector data")
            asks.append(True)
        until(lambda: len(stops) == request, "the guest's stop")  # noqa: B023 - called at once
    until(lambda: engine.thread.over, "the engine's end")
    assert engine.thread.ending is not None, engine.thread.error
    assert engine.thread.ending.exit_code == UnsupportedGuestError.exit_code
    assert "on the network" in engine.thread.ending.text
    assert not toolstack.look(guest.info).shut
    assert standby.driver(guest).machine.committed is None, "nobody could run it from before that request"


def test_users_do_not_wait_for_the_copy_of_a_new_engine(tmp_path: Path) -> None:
    """On a slow link a new engine needs a minute to learn which pages the secondary has."""
    with nothing_leaks(), Rig(tmp_path) as rig, closing(Proxy(rig.ports["bulk"])) as link:
        address = f"127.0.0.1:{rig.udp_port()}"
        rig.guest_is_up(rig.guest(4, "--listen", address, "--memory", "64MiB"))
        secondary = rig.secondary("--peer-timeout", "1s").ready()
        via = ("--secondary", f"127.0.0.1:{rig.ports['control']}:{link.port}", "--max-output-delay", "1s")
        engine = rig.primary(4, *via)
        engine.state("protected")
        with closing(UdpTransport(address)) as transport:
            client = KvClient(transport, "user", patience=PATIENCE)
            assert client.set("key", "before").version == 1
            link.rate = 5000
            engine.kill()
            engine = rig.primary(4, *via)
            assert client.set("key", "after").version == 2
            assert status_of(rig, engine)["state"] != "protected"
            link.rate = None
            engine.state("protected")
            secondary.state("standby")
            assert client.get("key").value == "after"
