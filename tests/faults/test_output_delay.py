"""The maximum output delay: clients get replies again when the secondary is reachable but epochs do not arrive."""

from __future__ import annotations

import errno
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.base import SuspendState
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.domain import EmbeddedDomain
from deploy.demos.kv import KvClient, UdpTransport
from tests.support.harness.clock import EXPIRY_NS, NEVER, NEVER_NS, ON_REQUEST, ON_REQUEST_NS, SkippingClock
from tests.support.harness.processes import until
from tests.support.oracles.leaks import nothing_leaks
from tests.support.oracles.resources import status_of, value_of
from tests.support.rigs.daemon_clocks import ClockedRig, clock_of
from tests.support.rigs.pair import Pair, Table
from tests.support.rigs.proxy import Proxy

TIMEOUT = 60.0  # s; expires only if the test fails


def set_after_delay(clock: SkippingClock, client: KvClient, value: str) -> int:
    """Set a key, and expire the engine's maximum output delay while the reply is buffered. Return the key's version."""
    with ThreadPoolExecutor() as pool:
        reply = pool.submit(client.set, "key", value)
        clock.expire(reply.done, "the reply")
    return reply.result().version


def test_stalled_epochs_release_output_after_the_maximum_delay(pair: Pair) -> None:
    guest, secondary, engine = pair.protected(max_output_delay=ON_REQUEST_NS, peer_timeout=NEVER_NS)
    client = guest.client("user")
    engine.gate.hold(lambda header: True)
    assert set_after_delay(engine.clock, client, "value") == 1
    assert secondary.state(guest) != "standby", "the replica must be invalid before the reply is released"
    assert "invalidating" in engine.states
    engine.gate.let_go()
    engine.wait("protected")
    engine.committed()
    assert secondary.replica(guest).equal


def test_resync_after_the_maximum_delay_sends_only_changed_pages(pair: Pair) -> None:
    # The guest's working set fits an arena.
    guest, secondary, engine = pair.protected(
        "dirty:800@20", 8 << 20, max_output_delay=ON_REQUEST_NS, peer_timeout=NEVER_NS
    )
    until(lambda: guest.step > 800, "all its pages written")
    engine.committed()
    sent = value_of(engine.metrics, "uncompressed_bytes_total")
    toolstack.pause(guest.info)  # its memory no longer changes
    engine.committed()
    before = value_of(engine.metrics, "uncompressed_bytes_total")
    # The guest sends nothing, so simulate a buffered packet.
    engine.service._stats.output_waiting = lambda: 0 if "invalidating" in engine.states else EXPIRY_NS  # type: ignore[method-assign]
    engine.gate.hold(lambda header: True)  # the limit counts from the secondary's last progress
    engine.clock.expire(lambda: "invalidating" in engine.states, "the expiry of the maximum delay")
    engine.gate.let_go()
    engine.wait("protected")
    engine.committed()
    assert value_of(engine.metrics, "uncompressed_bytes_total") - before < sent / 10
    assert secondary.replica(guest).equal


def test_refused_suspends_are_reported_and_keep_the_replica(pair: Pair, caplog: pytest.LogCaptureFixture) -> None:
    frozen = False
    refusals: list[bool] = []

    def suspend(original: Any, domain: Any, timeout_ns: int) -> int:
        if not frozen:
            return int(original(domain, timeout_ns))
        refusals.append(True)
        return -errno.ECANCELED

    guest, secondary = pair.guest(), pair.secondary()
    engine = pair.engine(guest, secondary, tap=lambda table: table.replace("suspend", suspend))
    engine.wait("protected")
    with engine.no_epochs():
        guest.consume("user 1 set key value")
        frozen = True
    until(lambda: len(refusals) >= 3, "the retries")
    assert "checkpointd runbook suspend-refused" in str(engine.service.status().not_ready)
    assert engine.domain.output.stats().buffered_packets
    frozen = False
    until(lambda: not engine.domain.output.stats().buffered_packets, "the release of the reply")
    until(lambda: engine.service.status().not_ready is None, "the end of the problem")
    assert "invalidating" not in engine.states
    assert caplog.text.count("refused to suspend") == 1


def test_guest_with_network_disk_gets_its_output_after_the_invalidation(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Deadlock: the guest suspends only after its disk request has left, and the request waits for that epoch."""
    asks: list[bool] = []  # the guest has a disk request outstanding, and cannot suspend
    late: list[bool] = []  # a suspend request has timed out
    stops: list[int | None] = []  # the replica's epoch when the guest has suspended after that

    def held() -> bool:
        return engine.domain.output.stats().buffered_packets > 0

    def suspend(original: Any, domain: Any, timeout_ns: int) -> int:
        if not asks or not held():
            return int(original(domain, timeout_ns))
        late.append(True)
        time.sleep(0.05)  # instead of the full timeout
        return -errno.EINPROGRESS

    def suspend_state(_domain: EmbeddedDomain) -> SuspendState:
        if late and not held():
            late.clear()
            asks.clear()
            stops.append(secondary.status(guest).committed_epoch)
            return SuspendState.SUSPENDED
        return SuspendState.PENDING if late else SuspendState.RUNNING

    def disk(table: Table) -> None:
        table.replace("suspend", suspend)

    monkeypatch.setattr(EmbeddedDomain, "suspend_state", suspend_state)
    guest, secondary = pair.guest(), pair.secondary()
    engine = pair.engine(guest, secondary, tap=disk, max_output_delay=ON_REQUEST_NS)
    monkeypatch.setattr(engine.service._stats, "output_waiting", lambda: EXPIRY_NS if late else 0)
    engine.wait("protected")
    with engine.no_epochs():
        guest.consume("disk 1 set sector data")
        asks.append(True)
    until(lambda: stops, "the guest's stop")
    assert stops == [None], "the replica must be invalid before the request is released"
    engine.wait("protected")


@pytest.mark.slow
def test_restarted_engine_on_a_slow_link_releases_output_before_its_resync(tmp_path: Path) -> None:
    """On a slow link, a new engine needs a minute to receive the digests of the secondary's pages."""
    with nothing_leaks(), ClockedRig(tmp_path) as rig, closing(Proxy(rig.ports["bulk"])) as link:
        address = f"127.0.0.1:{rig.udp_port()}"
        rig.guest_is_up(rig.guest(4, "--listen", address, "--memory", "64MiB"))
        secondary = rig.secondary().ready()
        via = (
            "--secondary",
            f"127.0.0.1:{rig.ports['control']}:{link.port}",
            "--max-output-delay",
            ON_REQUEST,
            "--peer-timeout",
            NEVER,
        )
        engine = rig.primary(4, *via)
        engine.state("protected")
        with closing(UdpTransport(address)) as transport:
            client = KvClient(transport, "user", timeout=TIMEOUT)
            assert client.set("key", "before").version == 1
            link.rate = 5000
            engine.kill()
            engine = rig.primary(4, *via)
            assert set_after_delay(clock_of(engine), client, "after") == 2
            assert status_of(rig, engine)["state"] != "protected"
            link.rate = None
            engine.state("protected")
            secondary.state("standby")
            assert client.get("key").value == "after"
