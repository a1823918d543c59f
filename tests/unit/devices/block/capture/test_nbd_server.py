"""The NBD server and its supervisor as real processes. The test fakes the kernel (tests/support/fakes/nbd.py)."""

from __future__ import annotations

import errno
import fcntl
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest

from checkpointd.devices.block.capture import mirror, nbd_server
from checkpointd.devices.block.capture.nbd_server import (
    RING_BYTES,
    NbdServer,
    WriteLogClient,
    detach_unserved,
    fork_server,
)
from checkpointd.devices.block.nbd_device import MARGIN
from checkpointd.native.library import lib
from checkpointd.native.write_log import REGION_BYTES
from checkpointd.util import codec
from checkpointd.util.domain_info import HostIdentity
from checkpointd.util.errors import HypervisorError
from tests.support.fakes.disks import listed, records
from tests.support.fakes.file_domain import KERNEL, UUID
from tests.support.fakes.nbd import FLUSH, READ, TRIM, WRITE, WRITE_ZEROES, FakeKernel
from tests.support.harness.processes import TIMEOUT, stop_process, until
from tests.support.rigs.disk_load import BLOCK, MOST, Load, Replica
from tests.support.rigs.xen_primary import PrimaryHost

if TYPE_CHECKING:
    from checkpointd._native import CData

DISKS = {"xvda": 8 << 20, "xvdb": 3 << 20}  # bytes
AHEAD = RING_BYTES // (MOST * BLOCK) // 2  # writes that fill at most half of the write log


class HostWithDisks(PrimaryHost):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.kernel = FakeKernel(self.domain.directory / KERNEL)
        self._clients: list[WriteLogClient] = []

    def open_log(self, **disks: int) -> WriteLogClient:
        """Open the write log, and wait for the server that the current supervisor starts."""
        self._clients.append(WriteLogClient(self.nbd, disks or DISKS))
        assert self._clients[-1].wait_for_server(TIMEOUT)
        # The server is recorded before it receives its sockets, and exits if the supervisor dies in between.
        assert self.kernel.devices[0].ask(FLUSH) == (0, b"")
        return self._clients[-1]

    def start_engine(self, **disks: int) -> WriteLogClient:
        """Act as a new engine, with a new supervisor."""
        self.detach()
        self.attach()
        return self.open_log(**disks)

    def adopt_supervisor(self) -> int:
        """Return the pid of the newest supervisor, and have close() kill it. For one that no engine has reported."""
        self.supervisors.append(codec.loads(HostIdentity, (self.nbd.directory / "supervisor.json").read_bytes()).pid)
        return self.supervisors[-1]

    def load(self, disks: dict[str, int] = DISKS, limit: int = sys.maxsize) -> Load:
        def write(disk: int, offset: int, data: bytes) -> None:
            error, _ = self.kernel.devices[disk].ask(WRITE, offset, data)
            if error:
                raise OSError(error, os.strerror(error))

        return Load(list(disks.values()), write, limit)

    def close(self) -> None:
        self.nbd.remove()
        super().close()
        for client in self._clients:
            client.close()
        self.kernel.close()


@pytest.fixture
def host(tmp_path: Path) -> Iterator[HostWithDisks]:
    host = HostWithDisks(tmp_path)
    yield host
    host.close()


def wait_for_writes(load: Load) -> None:
    before = load.writes
    until(lambda: load.writes > before + 50, "writes")


def assert_tracked(client: WriteLogClient, closed: int, load: Load) -> None:
    """Check that a resync of the regions written after epoch `closed` reproduces the disks."""
    copied = [bytearray(size) for size in DISKS.values()]
    for disk, content in enumerate(load.content):
        for region in listed(client.write_log.written_after(disk, closed)):
            at = slice(region * REGION_BYTES, (region + 1) * REGION_BYTES)
            copied[disk][at] = content[at]
    assert copied == load.content


def test_write_is_recorded_before_its_reply(host: HostWithDisks) -> None:
    client = host.start_engine()
    record, write_log = client.wait_for_server(TIMEOUT), client.write_log
    assert record
    assert record.devices == {"xvda": (43, 0), "xvdb": (43, 1)}
    write_log.start()
    for disk, offset, size in ((0, 0, 512), (1, 512, 4096), (0, 1 << 20, 3 << 19), (0, 4096, 0), (1, 2 << 20, 1 << 20)):
        data = os.urandom(size)
        assert host.kernel.devices[disk].ask(WRITE, offset, data) == (0, b"")
        pieces, mark = write_log.take(write_log.close_epoch())
        found = records(pieces)
        assert b"".join(piece for _, _, piece in found if isinstance(piece, bytes)) == data
        assert {(number, at - offset) for number, at, _ in found} == {(disk, at) for at in range(0, size, 512 << 10)}
        write_log.reclaim(mark)


def test_other_requests_get_correct_replies(host: HostWithDisks) -> None:
    write_log = host.start_engine().write_log
    write_log.start()
    device = host.kernel.devices[1]
    assert device.ask(FLUSH) == (0, b"")
    assert device.ask(READ, 0, 4096) == (errno.EIO, b"")
    for offset in (-MARGIN, -4096, DISKS["xvdb"], DISKS["xvdb"] + MARGIN - 4096):
        assert device.ask(READ, offset, 4096) == (0, bytes(4096))
    for offset in (-512, DISKS["xvdb"] - 512):  # a read that overlaps the disk must not return zeros for it
        assert device.ask(READ, offset, 4096) == (errno.EIO, b"")
    assert device.ask(WRITE_ZEROES, -512, 512) == (errno.EINVAL, b"")
    assert device.ask(TRIM, 0, 1 << 20) == (0, b"")
    assert device.ask(WRITE_ZEROES, 1 << 20, 2 << 20) == (0, b"")
    assert device.ask(WRITE_ZEROES, 1 << 20, (2 << 20) + 1) == (errno.EINVAL, b"")
    assert device.ask(99) == (errno.EINVAL, b"")
    assert records(write_log.take(write_log.close_epoch())[0]) == [(1, 0, 1 << 20), (1, 1 << 20, 2 << 20)]


@pytest.mark.expiring("devices.block.capture.nbd_server.RING_FULL_TIMEOUT")
def test_full_write_log_requests_an_epoch_and_does_not_block_the_guest(host: HostWithDisks) -> None:
    client = host.start_engine()
    client.write_log.start()
    written, device = 0, host.kernel.devices[0]
    while not client.write_log.lost:
        client.write_log.close_epoch()  # otherwise the same records would be overwritten
        assert device.ask(WRITE, 0, bytes(DISKS["xvda"])) == (0, b"")
        written += DISKS["xvda"]
        assert written <= 2 * RING_BYTES
    assert written > RING_BYTES - DISKS["xvda"]
    assert os.eventfd_read(client.half_full) > 0
    assert device.reconnects == 0


def test_write_above_the_soft_limit_is_delayed_unless_the_guest_suspends(
    host: HostWithDisks, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("checkpointd.native.write_log.SOFT_LIMIT", 0)
    write_log, device = host.start_engine().write_log, host.kernel.devices[0]
    write_log.start()
    write_log.renew_backpressure()
    assert device.ask(WRITE, 0, bytes(BLOCK)) == (0, b"")
    until(lambda: write_log.waiting, "the delay")
    write_log.renew_backpressure(suspending=True)
    assert device.ask(WRITE, BLOCK, bytes(BLOCK)) == (0, b"")
    assert (write_log.waiting, device.reconnects) == (False, 0)


@pytest.mark.representative
@pytest.mark.parametrize("disks", [DISKS, {"xvda": 8 << 20}], ids=["two disks", "one disk"])
def test_server_killed_or_stopped_is_replaced_without_losing_writes(host: HostWithDisks, disks: dict[str, int]) -> None:
    replica, load = Replica(list(disks.values()), host.start_engine(**disks).write_log), host.load(disks, AHEAD)
    device = host.kernel.devices[0]

    def take() -> bool:
        """Take an epoch, and raise the guest's limit. Without a limit, it would outrun this thread on a busy host."""
        written = load.writes
        if taken := replica.take():
            load.limit = written + AHEAD
        return taken

    try:
        for number in (signal.SIGKILL, signal.SIGSTOP, signal.SIGKILL):
            before, reconnects = load.writes, device.reconnects
            until(lambda: take() and load.writes > before + 100, "writes")  # noqa: B023
            os.kill(host.wait_nbd_pid(), number)
            until(lambda: take() and device.reconnects > reconnects, "a new server")  # noqa: B023
    finally:
        load.end()
    assert replica.take()
    assert replica.content == load.content


def test_requests_of_each_device_are_limited(host: HostWithDisks) -> None:
    host.start_engine()
    until(lambda: [each.is_limited for each in host.kernel.devices.values()] == [True] * len(DISKS), "the limits")


def test_supervisor_and_server_killed_with_engine_running_are_replaced(host: HostWithDisks) -> None:
    client = host.start_engine()
    closed, load = client.write_log.close_epoch(), host.load()
    try:
        for _ in range(2):
            wait_for_writes(load)
            count, server = len(host.supervisors), host.wait_nbd_pid()
            host.kill(host.supervisors[-1], server)
            until(lambda: len(host.supervisors) > count, "a new supervisor")  # noqa: B023
            host.wait_nbd_pid(other_than=server)
        wait_for_writes(load)
    finally:
        load.end()
    assert_tracked(client, closed, load)


def test_supervisor_that_is_slow_to_die_is_replaced_at_detach(
    host: HostWithDisks, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The engine kills a supervisor that hangs, and may detach before that has exited."""
    host.start_engine()
    with monkeypatch.context() as patch:
        patch.setattr(subprocess.Popen, "kill", lambda process: process.send_signal(signal.SIGSTOP))
        host.attach().restart()
    host.detach()
    assert host.adopt_supervisor() != host.supervisors[0]


@pytest.mark.slow
def test_engine_failure_with_dead_supervisor_starts_a_new_one(host: HostWithDisks) -> None:
    """Without a supervisor, the guest would stay suspended, and the secondary would fence this host."""
    engine = host.engine()
    host.send(engine, "stop-heartbeats")
    assert host.reply(engine) == "ok"
    host.kill(host.supervisors[0])
    host.send(engine, "fail")
    until(host.recovered, "recovery of the guest")
    host.adopt_supervisor()


def test_supervisor_whose_engine_monitor_fails_exits_and_leaves_server(host: HostWithDisks) -> None:
    """While the process exists, `recover` and the next engine rely on it to resume a late suspend."""
    engine = host.engine()
    host.open_log()
    server = host.wait_nbd_pid()
    host.domain.set("ended", "not an EndReason")  # the supervisor's next query raises ValueError
    host.kill(engine.pid)
    host.wait_gone(host.supervisors[0])
    assert host.nbd_pid() == server
    assert host.kernel.devices[0].ask(FLUSH) == (0, b"")


def test_recover_detaches_only_if_no_supervisor_restarts_the_server(
    host: HostWithDisks, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`recover` runs whenever the unit of any guest stops, and must not cause a resync of the others."""
    monkeypatch.setattr(NbdServer, "detach", lambda _: ["device"])
    host.start_engine()
    host.kill(host.wait_nbd_pid())
    assert detach_unserved(host.run_dir) == []
    host.detach()
    host.kill(host.supervisors[0], host.wait_nbd_pid())
    assert detach_unserved(host.run_dir) == [NbdServer.describe_detach("device")]


def test_supervisor_killed_without_engine_does_not_interrupt_writes(host: HostWithDisks) -> None:
    closed, load = host.start_engine().write_log.close_epoch(), host.load()
    try:
        host.detach()
        server = host.wait_nbd_pid()
        host.kill(host.supervisors[0])
        wait_for_writes(load)
        client = host.start_engine()
        assert host.nbd_pid() == server
        host.kill(server)  # the new supervisor has adopted it
        wait_for_writes(load)
    finally:
        load.end()
    assert_tracked(client, closed, load)


@pytest.mark.slow
@pytest.mark.parametrize("engine_end", ["detach", "crash"])
def test_server_killed_or_stopped_without_engine_is_replaced(host: HostWithDisks, engine_end: str) -> None:
    engine = host.engine()
    client = host.open_log()
    closed, load = client.write_log.close_epoch(), host.load()
    try:
        if engine_end == "crash":
            engine.kill()
            until(host.recovered, "recovery of the guest")
        else:
            host.send(engine, "detach")
        engine.wait(TIMEOUT)
        for number in (signal.SIGKILL, signal.SIGSTOP):
            os.kill(server := host.wait_nbd_pid(), number)
            host.wait_nbd_pid(other_than=server)
            wait_for_writes(load)
        client = host.start_engine()
    finally:
        load.end()
    assert_tracked(client, closed, load)
    host.wait_gone(host.supervisors[0])


@pytest.mark.parametrize("old_supervisor", ["running", "stopped"])
def test_next_engine_keeps_server_and_write_log(host: HostWithDisks, old_supervisor: str) -> None:
    first = host.start_engine()
    closed = first.write_log.close_epoch()
    first.close()
    host.detach()
    host.kernel.devices[0].ask(WRITE, 5 * REGION_BYTES, bytes(BLOCK))
    server = host.wait_nbd_pid()
    if old_supervisor == "stopped":
        stop_process(host.supervisors[0])
    assert listed(host.start_engine().write_log.written_after(0, closed)) == [5]
    with suppress(ProcessLookupError):  # it has already exited
        os.kill(host.supervisors[0], signal.SIGCONT)
    host.wait_gone(host.supervisors[0])
    assert host.nbd_pid() == server
    assert host.kernel.devices[0].reconnects == 0


def test_supervisor_stopped_while_starting_server_is_killed_by_next_engine(
    host: HostWithDisks, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stop_supervisor(name: str, size: int, server: socket.socket) -> int:
        monkeypatch.undo()
        stop_process(host.supervisors[0])
        return host.kernel._connect(name, size, server)

    monkeypatch.setattr(host.kernel, "_connect", stop_supervisor)
    host.attach()
    host.nbd.configure(DISKS)
    until(lambda: host.kernel.devices, "the first device")
    host.start_engine()
    host.wait_gone(host.supervisors[0])
    assert host.kernel.devices[0].ask(FLUSH) == (0, b"")


def test_next_engine_with_other_disks_gets_a_new_server(host: HostWithDisks) -> None:
    first, server = host.start_engine(), host.wait_nbd_pid()
    record = host.start_engine(xvda=8 << 20).wait_for_server(TIMEOUT)
    assert record
    assert record.devices == {"xvda": (43, 0)}
    assert host.kernel.devices[0].ask(READ, 0, 4096) == (errno.EIO, b"")
    assert record.process.pid != server
    until(first.is_orphaned, "the exit of the first server")


def test_server_inherits_no_descriptor_of_the_supervisor(host: HostWithDisks) -> None:
    """An inherited domain lock would keep every later engine out once the supervisor is killed."""
    host.start_engine()
    targets = map(os.readlink, Path(f"/proc/{host.wait_nbd_pid()}/fd").iterdir())
    names = sorted("socket" if target.startswith("socket") else Path(target).name for target in targets)
    assert names == ["half-full", "server.lock", *["socket"] * (len(DISKS) + 1)]


def test_devices_are_connected_only_after_server_is_ready(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The start of a process must not use up the kernel's reply timeout. A server is ready once it has taken over the
    write log, which here appears to have been left in the middle of a write.
    """
    states: list[CData] = []
    children: list[int] = []

    def fork(write_log: CData, parent: socket.socket, keep: list[int]) -> int:
        states.append(lib.ck_write_log_state(write_log))
        states[-1].busy = 1
        return fork_server(write_log, parent, keep)

    class Devices:
        def find(self, _: str) -> dict[str, int]:
            return {}

        def connect(self, server: socket.socket, _size: int, _name: str) -> int:
            assert states[-1].busy == 2
            request_ends.append(server.dup())
            return 0

        def number(self, _: int) -> tuple[int, int]:
            return 43, 0

        def limit_requests(self, _: int) -> None:
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))  # which must not fail the start

    request_ends: list[socket.socket] = []
    monkeypatch.setattr(nbd_server, "fork_server", fork)
    monkeypatch.setattr(nbd_server, "lock_memory", lambda: None)
    server = NbdServer(tmp_path, UUID, Devices())  # type: ignore[arg-type]
    server.configure(DISKS)
    server.start(children.append)
    server.remove()
    os.waitpid(children[0], 0)
    assert len(request_ends) == len(DISKS)
    for end in request_ends:
        end.close()


def test_failed_start_is_reported_to_the_engine_and_ends_the_supervisor_after_it(host: HostWithDisks) -> None:
    with WriteLogClient(host.nbd, DISKS) as client:
        (host.nbd.directory / "half-full").unlink()
        host.attach()
        with pytest.raises(HypervisorError, match=r"NBD server did not start.*half-full"):
            client.wait_for_server(TIMEOUT)
    host.detach()
    host.wait_gone(host.supervisors[0])
    assert not host.nbd.configured


def test_start_that_times_out_on_control_lock_is_reported_to_the_engine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the engine would kill a healthy supervisor because another process hangs."""
    assert mirror.SERVER_TIMEOUT > nbd_server.LOCK_TIMEOUT
    monkeypatch.setattr(nbd_server, "LOCK_TIMEOUT", 0.0)
    server = NbdServer(tmp_path, UUID, Mock(find=lambda _: {}))
    with WriteLogClient(server, DISKS) as client, server.open_file("control.lock") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(HypervisorError, match="has locked the write log"):
            server.start(print)
        with pytest.raises(HypervisorError, match=r"did not start.*has locked the write log"):
            client.wait_for_server(TIMEOUT)


STOPPING_SUPERVISOR = """
import fcntl, pathlib, signal, sys
from checkpointd.devices.block.capture.nbd_server import NbdServer
run_dir, uuid, moment = sys.argv[1:]
def flock(fd, operation, real=fcntl.flock):
    if moment == "after-lock":
        real(fd, operation)
    if moment == "after-lock" or operation == fcntl.LOCK_UN:
        signal.raise_signal(signal.SIGSTOP)
    real(fd, operation)
fcntl.flock = flock
NbdServer(pathlib.Path(run_dir), uuid).start(print)
"""


@pytest.mark.parametrize("moment", ["after-lock", "before-unlock"])
def test_supervisor_that_is_stopped_at_either_end_of_control_lock_is_killed(tmp_path: Path, moment: str) -> None:
    server = NbdServer(tmp_path, UUID, Mock(find=lambda _: {}))
    with subprocess.Popen([sys.executable, "-c", STOPPING_SUPERVISOR, tmp_path, UUID, moment]) as supervisor:
        try:
            assert os.WIFSTOPPED(os.waitpid(supervisor.pid, os.WUNTRACED)[1])
            server.remove()
            assert supervisor.wait(TIMEOUT) == -signal.SIGKILL
        finally:
            supervisor.kill()
    assert os.listdir(server.directory) == ["control.lock"]


@pytest.mark.parametrize("how", ["remove", "SIGTERM"])
def test_end_of_replication_leaves_no_process_device_or_write_log(host: HostWithDisks, how: str) -> None:
    host.start_engine()
    server, supervisor = host.wait_nbd_pid(), host.supervisors[0]

    def terminate() -> bool:
        os.kill(supervisor, signal.SIGTERM)
        return host.gone(supervisor)

    host.detach()
    if how == "remove":
        host.nbd.remove()
    else:  # repeated, because SIGTERM is ignored until the supervisor has read that its engine is gone
        until(terminate, "the supervisor's exit")
    host.wait_gone(supervisor)
    host.wait_gone(server)
    assert host.kernel.devices == {}
    assert sorted(os.listdir(host.nbd.directory)) == ["control.lock", "supervisor.json"]
