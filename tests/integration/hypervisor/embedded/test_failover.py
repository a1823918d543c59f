"""Embedded guests that go on elsewhere, and the fence that makes sure of their old hosts."""

from __future__ import annotations

import json
import mmap
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import asdict, replace
from itertools import count
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest

from checkpointd.cli.main import main
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.fence import EmbeddedFence
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.embedded.kv import UdpTransport
from checkpointd.hypervisor.embedded.replay import replay
from checkpointd.util.errors import DomainBusyError, HypervisorError, NoSuchDomainError, UsageError
from tests.support.processes import command_line, until
from tests.support.rigs.embedded_guests import capture, client_of
from tests.support.rigs.host_processes import PATIENCE, stop_host, wait_exit, wait_step

if TYPE_CHECKING:
    from pathlib import Path

    from tests.support.rigs.embedded_guests import Side


def test_an_activated_guest_goes_on_where_its_replica_stood(
    primary: Side, secondary: Side, transports: list[UdpTransport], tmp_path: Path
) -> None:
    info = primary.guest(domid=4)
    client = client_of(info, transports)
    for _ in range(10):
        client.incr("n")
    toolstack.balloon_out(info, list(range(900, 950)))
    domain = primary.hypervisor.attach(info.domid)
    with closing(domain):
        image = capture(domain)
        lost = client.incr("n")  # beyond the replica: void, and executed anew
    fd = image.memfd()
    incoming = secondary.hypervisor.prepare(info, fd)
    assert secondary.hypervisor.domains() == []
    os.kill(info.host.pid, signal.SIGKILL)
    started = incoming.start(image.context, image.devices, image.populated)
    incoming.discard()  # no longer ours to discard
    assert secondary.hypervisor.domains() == [started]
    assert (started.uuid, started.domid, started.ram_pages) == (info.uuid, 4, 1024 - 50)
    assert started.host.pid != info.host.pid
    again = client.incr("n")
    assert (lost.value, again.value) == ("11", "11")  # as if the lost one had never been
    assert toolstack.balloon_in(started, list(range(900, 950))) == 50
    domain = secondary.hypervisor.attach(4)
    with closing(domain):
        after = capture(domain)
    logs = [primary.log(info), secondary.log(started)]
    with replay(logs, after.step) as memory:
        assert (memory.context, memory.devices) == (after.context, after.devices)
        assert not memory.diff(after.memory, after.populated)
        memory.write(tmp_path / "out.raw")
    assert (tmp_path / "out.raw").read_bytes() == after.memory
    with replay(logs, image.step) as memory:
        assert not memory.diff(image.memory, image.populated)
    with mmap.mmap(fd, 0, prot=mmap.PROT_READ) as shared:
        assert shared[: 512 * PAGE_SIZE] != image.memory[: 512 * PAGE_SIZE]  # the image is its RAM now
    os.close(fd)


# The process that waits for an activation, which notes what it loads after that.
TELLS_WHAT_IT_LOADS = """
import atexit, sys
from pathlib import Path
from checkpointd.hypervisor.embedded import incoming, protocol
receive = protocol.receive
def received(channel):
    message = receive(channel)
    loaded = set(sys.modules)
    atexit.register(lambda: Path({path!r}).write_text(" ".join(["late:", *sorted(set(sys.modules) - loaded)])))
    protocol.receive = receive
    return message
protocol.receive = received
sys.exit(incoming.main(sys.argv[1:]))
"""


def test_an_activation_loads_nothing_that_may_be_gone_by_then(
    primary: Side, secondary: Side, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Python itself loads parts of its library at their first use."""
    note = tmp_path / "late"
    program = TELLS_WHAT_IT_LOADS.format(path=str(note))
    monkeypatch.setattr(
        "checkpointd.hypervisor.embedded.incoming.module_command",
        lambda name, order: (sys.executable, "-P", "-c", program, order),
    )
    info = primary.guest()
    with closing(primary.hypervisor.attach(info.domid)) as domain:
        image = capture(domain)
    fd = image.memfd()
    incoming = secondary.hypervisor.prepare(info, fd)
    os.close(fd)
    os.kill(info.host.pid, signal.SIGKILL)
    started = incoming.start(image.context, image.devices, image.populated)
    toolstack.destroy(started)
    wait_exit(started.host.pid)
    assert note.read_text() == "late:"


def test_a_guest_that_runs_is_started_though_no_thread_is_left_to_wait_for_its_end(
    primary: Side, secondary: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Taken for a failure, the start would be tried again beside the guest."""
    info = primary.guest()
    with closing(primary.hypervisor.attach(info.domid)) as domain:
        image = capture(domain)
    fd = image.memfd()
    incoming = secondary.hypervisor.prepare(info, fd)
    os.close(fd)
    os.kill(info.host.pid, signal.SIGKILL)

    def none_left(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as full:
        full.setattr(threading.Thread, "start", none_left)
        started = incoming.start(image.context, image.devices, image.populated)
    assert secondary.hypervisor.domains() == [started]
    toolstack.destroy(started)
    incoming._process.wait(PATIENCE)


def test_a_start_that_was_given_up_is_killed_and_not_waited_for(
    primary: Side, secondary: Side, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A host that does not answer may be about to run the guest: then its memory no longer fits its context."""
    info = primary.guest()
    with closing(primary.hypervisor.attach(info.domid)) as domain:
        image = capture(domain)
    fd = image.memfd()
    incoming = secondary.hypervisor.prepare(info, fd)

    def gives_up(*_: object) -> None:
        raise HypervisorError("did not answer in time")

    with monkeypatch.context() as late:
        late.setattr(incoming, "_order_start", gives_up)
        with pytest.raises(HypervisorError, match="in time"):
            incoming.start(image.context, image.devices, image.populated)
    assert incoming._process.returncode == -signal.SIGKILL
    os.close(fd)


def test_a_fence_orders_only_its_own_host(primary: Side) -> None:
    """A guest that reboots moves to the next place, and another may have its old one."""
    old, other = primary.guest(domid=4), primary.guest(domid=5)
    with closing(EmbeddedFence(replace(old.host, control=other.host.control))) as fence:
        assert fence.fence(PATIENCE).fenced
    wait_exit(old.host.pid)
    assert toolstack.look(other).step >= 0


def test_a_torn_replica_is_not_run(primary: Side, secondary: Side, transports: list[UdpTransport]) -> None:
    info = primary.guest()
    client_of(info, transports).incr("n")
    domain = primary.hypervisor.attach(info.domid)
    with closing(domain):
        image = capture(domain)
        client_of(info, transports, "d").incr("n")
        later = capture(domain)
    fd = image.memfd()
    try:
        for context, populated in ((later.context, image.populated), (image.context, bytes(128))):
            with pytest.raises(HypervisorError):
                secondary.hypervisor.prepare(info, fd).start(context, image.devices, populated)
        with pytest.raises(HypervisorError, match="another guest"):
            secondary.hypervisor.prepare(replace(info, uuid=info.uuid[::-1]), fd).start(
                image.context, image.devices, image.populated
            )
        with pytest.raises(HypervisorError, match="bitmap"):
            secondary.hypervisor.prepare(info, fd).start(image.context, image.devices, image.populated[:-8])
    finally:
        os.close(fd)
    assert secondary.hypervisor.domains() == []


CREATOR = """
import json, os, sys
from pathlib import Path
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.hypervisor.embedded.domain_dir import parse_info
fd = os.memfd_create("image")
info = parse_info(json.loads(sys.argv[2]))
os.truncate(fd, info.nr_pfns * 4096)
incoming = EmbeddedHypervisor("secondary", Path(sys.argv[1])).prepare(info, fd)
print(incoming._process.pid, flush=True)
sys.stdin.read()
"""


def test_what_is_prepared_goes_with_its_creator(primary: Side, secondary: Side, tmp_path: Path) -> None:
    info = primary.guest()
    with subprocess.Popen(
        [sys.executable, "-c", CREATOR, str(tmp_path), json.dumps(asdict(info))],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as creator:
        assert creator.stdout is not None
        pid = int(creator.stdout.readline())
        os.kill(pid, 0)  # it is there
        creator.kill()
    wait_exit(pid)
    assert secondary.hypervisor.domains() == []


def test_the_operator_of_an_activated_guest_finds_it_and_gives_it_orders(
    primary: Side, secondary: Side, transports: list[UdpTransport], capsys: pytest.CaptureFixture[str]
) -> None:
    info = primary.guest("dirty:10@100", domid=4, name="web")
    other = primary.guest(domid=5)
    run_dir = primary.hypervisor.namespace.parent.parent

    def guest(order: str, *arguments: str, code: int = 0) -> str:
        capsys.readouterr()
        assert main(["guest", order, "--run-dir", str(run_dir), *arguments]) == code
        return capsys.readouterr().out

    domain = primary.hypervisor.attach(info.domid)
    with closing(domain):
        image = capture(domain)
    toolstack.destroy(info)
    wait_exit(info.host.pid)
    fd = image.memfd()
    started = secondary.hypervisor.prepare(info, fd).start(
        image.context, image.devices, image.populated, paused=True, term=2
    )
    os.close(fd)
    view = toolstack.look(started)
    assert (view.paused, view.step) == (True, image.step)
    assert guest("list", "--namespace", "secondary").splitlines() == [
        f"domain 4 (web) in secondary, started by a failover in term 2, UUID {info.uuid}",
        "  paused, not protected",
        "  if it has failed over: checkpointd guest destroy --domid 4 --namespace secondary",
        "  otherwise: checkpointd guest resume --domid 4 --namespace secondary",
    ]
    copy = primary.guest(domid=6, uuid=info.uuid)
    guest("resume", "--domid", "4", code=DomainBusyError.exit_code)  # of one guest only one may run
    toolstack.pause(copy)
    guest("resume", "--domid", "4")
    toolstack.destroy(copy)
    wait_exit(copy.host.pid)
    protect = "  to protect it: checkpointd primary --domid 4 --namespace secondary"
    assert guest("list").splitlines()[-2:] == ["  running, not protected", protect]
    wait_step(started, image.step + 1)
    transports.append(UdpTransport(str(info.config["address"])))
    transports[-1].send(b"c 1 reboot")
    until(lambda: [found.domid for found in secondary.hypervisor.domains()] == [5], "its next domain")
    assert secondary.hypervisor.find(uuid=info.uuid).promoted_term == 2, "it lives in the same term"
    assert "checkpointd guest --domid 5 --namespace secondary" in command_line(started.host.pid)
    guest("destroy", "--domid", "5", code=UsageError.exit_code)  # which of the two?
    guest("destroy", "--domid", "5", "--namespace", "secondary")
    wait_exit(started.host.pid)
    assert guest("list").splitlines()[0] == f"domain 5 ({other.name}) in primary, started manually, UUID {other.uuid}"


def test_who_names_a_guest_on_the_wrong_side_is_told_the_right_one(primary: Side, secondary: Side) -> None:
    """After a failover an operator may repeat the command that protected the guest before."""
    secondary.guest(domid=4)
    with pytest.raises(NoSuchDomainError, match="add --namespace secondary"):
        primary.hypervisor.find(domid=4)


def test_fencing_a_live_host(primary: Side) -> None:
    info = primary.guest()
    with closing(EmbeddedFence(info.host)) as fence:
        view = fence.probe(PATIENCE)
        assert (view.alive, view.engine_attached) == (True, False)
        with closing(primary.hypervisor.attach(info.domid)):
            view = fence.probe(PATIENCE)
            assert view.engine_attached
            result = fence.fence(PATIENCE)
        assert result.fenced
        assert "at our order" in result.detail
        assert fence.probe(PATIENCE).alive is False
        assert fence.fence(PATIENCE).fenced  # it stays so
    assert primary.hypervisor.domains() == []


def test_an_engine_that_has_attached_since_is_another_one(primary: Side) -> None:
    info = primary.guest()
    with closing(primary.hypervisor.attach(info.domid)):
        fence = EmbeddedFence(info.host)  # as a session makes it, which is this engine's
    with closing(fence):
        assert not fence.probe(PATIENCE).another_engine
        with closing(primary.hypervisor.attach(info.domid)):
            view = fence.probe(PATIENCE)
            assert (view.alive, view.engine_attached, view.another_engine) == (True, True, True)


def test_fencing_a_stopped_host(primary: Side) -> None:
    info = primary.guest()
    stop_host(info)
    with closing(EmbeddedFence(info.host)) as fence:
        view = fence.probe(0.05)
        assert (view.alive, view.engine_attached) == (True, None)
        result = fence.fence(1.0)
    assert result.fenced
    assert "killed" in result.detail
    assert primary.hypervisor.domains() == []


def test_fencing_a_host_that_is_gone(primary: Side) -> None:
    info = primary.guest()
    with closing(EmbeddedFence(info.host)) as before:
        wait_exit(info.host.pid, signal.SIGKILL)
        with closing(EmbeddedFence(info.host)) as after:
            for fence in (before, after):
                assert fence.probe(PATIENCE).alive is False
                assert fence.fence(PATIENCE).fenced


def test_a_reused_pid_is_not_fenced(primary: Side) -> None:
    info = primary.guest()
    impostor = replace(info.host, start_time=info.host.start_time - 1)
    with closing(EmbeddedFence(impostor)) as fence:
        assert fence.fence(PATIENCE).fenced  # the host it was made for is gone
    assert toolstack.look(info).step == 0  # and who has its number now is left alone


def test_a_host_of_another_boot_is_not_fenced(primary: Side) -> None:
    info = primary.guest()
    with closing(EmbeddedFence(replace(info.host, boot_id="another"))) as fence:
        assert fence.probe(PATIENCE).alive is None
        result = fence.fence(PATIENCE)
    assert not result.fenced
    assert "another machine" in result.detail
    toolstack.look(info)


def test_guests_that_ask_together_share_a_rehearsal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A rehearsal takes a processor a tenth of a second, and a standby may have sixty guests."""
    hypervisor = EmbeddedHypervisor("secondary", tmp_path)
    began, going_on = threading.Event(), threading.Event()
    found = iter(["not yet", ""])
    clock = count(1)

    def rehearse(namespace: Path) -> str:
        began.set()
        assert going_on.wait(PATIENCE)
        return next(found)

    monkeypatch.setattr("checkpointd.hypervisor.embedded.incoming.rehearse", rehearse)
    ticks = SimpleNamespace(monotonic=lambda: next(clock))
    monkeypatch.setattr("checkpointd.hypervisor.embedded.hypervisor.time", ticks)
    with ThreadPoolExecutor(8) as pool:
        first = pool.submit(hypervisor.check_can_restore, "")
        assert began.wait(PATIENCE)
        others = [pool.submit(hypervisor.check_can_restore, "") for _ in range(7)]
        until(lambda: repr(clock) == "count(10)", "all of them to have asked")  # the first has looked twice
        going_on.set()
        assert str(first.result()) == "not yet"
        assert {other.result() for other in others} == {None}
