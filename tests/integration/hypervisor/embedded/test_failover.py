"""Failover of embedded guests, and the fencing of their old hosts."""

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
from pathlib import Path
from types import SimpleNamespace

import pytest

from checkpointd.cli.main import main
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.fence import EmbeddedFence
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.util.errors import HypervisorError, NoSuchDomainError, UsageError
from checkpointd.util.problem import Problem
from deploy.demos.kv import UdpTransport
from deploy.demos.replay import replay
from tests.support.harness.processes import command_line, stop_process, until
from tests.support.rigs.embedded_guests import Side, capture, client_of
from tests.support.rigs.host_processes import PATIENCE, wait_exit, wait_step


def test_promoted_guest_resumes_at_replica_step(primary: Side, secondary: Side, transports: list[UdpTransport]) -> None:
    info = primary.guest(domid=4)
    client = client_of(info, transports)
    for _ in range(10):
        client.incr("n")
    toolstack.balloon_out(info, list(range(900, 950)))
    domain = primary.hypervisor.attach(info.domid)
    with closing(domain):
        image = capture(domain)
        lost = client.incr("n")  # after the replica's step: void, and executed again
    fd = image.memfd()
    incoming = secondary.hypervisor.prepare(info, fd)
    assert secondary.hypervisor.domains() == []
    os.kill(info.host.pid, signal.SIGKILL)
    started = incoming.start(image.context, image.devices, image.populated)
    incoming.discard()  # no effect after start()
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
    with replay(logs, image.step) as memory:
        assert not memory.diff(image.memory, image.populated)
    with mmap.mmap(fd, 0, prot=mmap.PROT_READ) as shared:
        assert shared[: 512 * PAGE_SIZE] != image.memory[: 512 * PAGE_SIZE]  # the image is its RAM now
    os.close(fd)


# The waiting host process, instrumented to record the modules that it loads after the start request.
RECORDS_IMPORTS = """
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


def test_failover_imports_no_modules(
    primary: Side, secondary: Side, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Python itself loads parts of its library at their first use."""
    note = tmp_path / "late"
    program = RECORDS_IMPORTS.format(path=str(note))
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


def test_start_succeeds_without_reaper_thread(primary: Side, secondary: Side, monkeypatch: pytest.MonkeyPatch) -> None:
    """If this counted as a failure, the retry would start a second copy of the guest."""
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


def test_timed_out_start_kills_host_process(primary: Side, secondary: Side, monkeypatch: pytest.MonkeyPatch) -> None:
    """An unresponsive host may be about to run the guest, after which the memory would not match the context."""
    info = primary.guest()
    with closing(primary.hypervisor.attach(info.domid)) as domain:
        image = capture(domain)
    fd = image.memfd()
    incoming = secondary.hypervisor.prepare(info, fd)

    def times_out(*_: object, **__: object) -> None:
        raise HypervisorError("did not answer in time")

    with monkeypatch.context() as late:
        late.setattr("checkpointd.hypervisor.embedded.protocol.call", times_out)
        with pytest.raises(HypervisorError, match="in time"):
            incoming.start(image.context, image.devices, image.populated)
    assert incoming._process.returncode == -signal.SIGKILL
    os.close(fd)


def test_fence_ignores_other_host_on_reused_socket(primary: Side) -> None:
    """A guest that reboots moves to the next domain directory, and another guest may claim the old one."""
    old, other = primary.guest(domid=4), primary.guest(domid=5)
    with closing(EmbeddedFence(replace(old.host, control=other.host.control))) as fence:
        assert fence.fence(PATIENCE).fenced
    wait_exit(old.host.pid)
    assert toolstack.query(other).step >= 0


def test_torn_replica_is_not_started(primary: Side, secondary: Side, transports: list[UdpTransport]) -> None:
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
            secondary.hypervisor.prepare(replace(info, uuid="00000000-0000-4000-8000-000000000000"), fd).start(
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
from checkpointd.util import codec, domain_info, syscalls
fd = syscalls.memfd_create("image")
info = codec.loads(domain_info.DomainInfo, sys.argv[2])
os.truncate(fd, info.nr_pfns * 4096)
incoming = EmbeddedHypervisor("secondary", Path(sys.argv[1])).prepare(info, fd)
print(incoming._process.pid, flush=True)
sys.stdin.read()
"""


def test_waiting_host_exits_with_its_creator(primary: Side, secondary: Side, tmp_path: Path) -> None:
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


def test_guest_command_lists_resumes_and_destroys_promoted_guest(
    primary: Side, secondary: Side, transports: list[UdpTransport], capsys: pytest.CaptureFixture[str]
) -> None:
    info = primary.guest("dirty:10@100", domid=4, name="web")
    other = primary.guest(domid=5)
    run_dir = primary.hypervisor.namespace.parent.parent

    def guest(order: str, *arguments: str, code: int = 0) -> str:
        capsys.readouterr()
        assert main(["guest", order, "--run-dir", str(run_dir), *arguments]) == code
        return capsys.readouterr().err if code else capsys.readouterr().out

    domain = primary.hypervisor.attach(info.domid)
    with closing(domain):
        image = capture(domain)
    toolstack.destroy(info)
    wait_exit(info.host.pid)
    fd = image.memfd()
    started = secondary.hypervisor.prepare(info, fd).start(image.context, image.devices, image.populated, term=2)
    os.close(fd)
    toolstack.pause(started)
    assert guest("list", "--namespace", "secondary").splitlines() == [
        f"domain 4 (web) in secondary, started by a failover in term 2, pid {started.host.pid}, UUID {info.uuid}",
        "  paused, not protected",
        "  if it has failed over: checkpointd guest destroy web --namespace secondary",
        "  otherwise: checkpointd guest resume web --namespace secondary",
    ]
    copy = primary.guest(domid=6, uuid=info.uuid)
    assert "The same guest is running" in guest("resume", "--domid", "4", code=1)
    toolstack.pause(copy)
    guest("resume", "--domid", "4")
    toolstack.destroy(copy)
    wait_exit(copy.host.pid)
    protect = "  to protect it: checkpointd primary web --namespace secondary"
    assert guest("list").splitlines()[-2:] == ["  running, not protected", protect]
    wait_step(started, image.step + 1)
    transports.append(UdpTransport(str(info.config["address"])))
    transports[-1].send(b"c 1 reboot")
    until(lambda: [found.domid for found in secondary.hypervisor.domains()] == [5], "its next domain")
    assert secondary.hypervisor.find(uuid=info.uuid).promoted_term == 2, "a reboot keeps the term"
    assert "checkpointd guest --domid 5 --namespace secondary" in command_line(started.host.pid)
    guest("destroy", "--domid", "5", code=UsageError.exit_code)  # ambiguous
    guest("destroy", "--domid", "5", "--namespace", "secondary")
    wait_exit(started.host.pid)
    assert guest("list").splitlines()[0] == (
        f"domain 5 ({other.name}) in primary, started manually, pid {other.host.pid}, UUID {other.uuid}"
    )


def test_find_in_wrong_namespace_names_right_one(primary: Side, secondary: Side) -> None:
    """After a failover an operator may repeat the command that protected the guest before."""
    secondary.guest(domid=4)
    with pytest.raises(NoSuchDomainError, match="Add --namespace secondary"):
        primary.hypervisor.find(domid=4)


def test_fence_running_host_destroys_guest(primary: Side) -> None:
    info = primary.guest()
    with closing(EmbeddedFence(info.host)) as fence:
        view = fence.probe(PATIENCE)
        assert (view.alive, view.engine_attached) == (True, False)
        with closing(primary.hypervisor.attach(info.domid)):
            view = fence.probe(PATIENCE)
            assert view.engine_attached
            result = fence.fence(PATIENCE)
        assert result.fenced
        assert "on request" in result.detail
        assert fence.probe(PATIENCE).alive is False
        assert fence.fence(PATIENCE).fenced  # idempotent
    assert primary.hypervisor.domains() == []


def test_probe_reports_later_engine_as_another(primary: Side) -> None:
    info = primary.guest()
    with closing(primary.hypervisor.attach(info.domid)):
        fence = EmbeddedFence(info.host)  # as this engine's session would create it
    with closing(fence):
        assert not fence.probe(PATIENCE).another_engine
        with closing(primary.hypervisor.attach(info.domid)):
            view = fence.probe(PATIENCE)
            assert (view.alive, view.engine_attached, view.another_engine) == (True, True, True)


@pytest.mark.expiring("hypervisor.embedded.fence.FIRST_REPLY_TIMEOUT", after=0.05)
def test_fence_stopped_host_kills_it(primary: Side, monkeypatch: pytest.MonkeyPatch) -> None:
    info = primary.guest()
    stop_process(info.host.pid)
    with closing(EmbeddedFence(info.host)) as fence:
        view = fence.probe(0.05)
        assert (view.alive, view.engine_attached) == (True, None)
        request = fence._request  # it must time out, and the wait for the exit must not
        monkeypatch.setattr(fence, "_request", lambda op, timeout: request(op, timeout / 1000))
        result = fence.fence(PATIENCE)
    assert result.fenced
    assert "killed" in result.detail
    assert primary.hypervisor.domains() == []


def test_fence_exited_host_succeeds(primary: Side) -> None:
    info = primary.guest()
    with closing(EmbeddedFence(info.host)) as before:
        wait_exit(info.host.pid, signal.SIGKILL)
        with closing(EmbeddedFence(info.host)) as after:
            for fence in (before, after):
                assert fence.probe(PATIENCE).alive is False
                assert fence.fence(PATIENCE).fenced


def test_fence_does_not_kill_reused_pid(primary: Side) -> None:
    info = primary.guest()
    impostor = replace(info.host, start_time=info.host.start_time - 1)
    with closing(EmbeddedFence(impostor)) as fence:
        assert fence.fence(PATIENCE).fenced  # the original host is gone
    assert toolstack.query(info).step == 0  # the process that has its pid is unaffected


def test_fence_host_of_another_boot_fails(primary: Side) -> None:
    info = primary.guest()
    with closing(EmbeddedFence(replace(info.host, boot_id="another"))) as fence:
        assert fence.probe(PATIENCE).alive is None
        result = fence.fence(PATIENCE)
    assert not result.fenced
    assert "another machine" in result.detail
    toolstack.query(info)


def test_concurrent_restore_checks_share_one_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A check takes 0.1 s of CPU time, and a secondary may have sixty guests."""
    hypervisor = EmbeddedHypervisor("secondary", tmp_path)
    began, proceed = threading.Event(), threading.Event()
    found = iter([Problem("guest-host-failed", "not yet"), None])
    clock = count(1)

    def check(namespace: Path) -> Problem | None:
        began.set()
        assert proceed.wait(PATIENCE)
        return next(found)

    monkeypatch.setattr("checkpointd.hypervisor.embedded.incoming.check_can_start", check)
    ticks = SimpleNamespace(monotonic=lambda: next(clock))
    monkeypatch.setattr("checkpointd.hypervisor.embedded.hypervisor.time", ticks)
    with ThreadPoolExecutor(8) as pool:
        first = pool.submit(hypervisor.check_can_restore, "")
        assert began.wait(PATIENCE)
        others = [pool.submit(hypervisor.check_can_restore, "") for _ in range(7)]
        until(lambda: repr(clock) == "count(10)", "all callers to wait")  # the first reads it twice
        proceed.set()
        assert str(first.result()) == "not yet"
        assert {other.result() for other in others} == {None}
