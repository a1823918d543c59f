"""A protected disk with the real device-mapper and NBD. A process acts as the guest, and the test as the engine."""

from __future__ import annotations

import errno
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from checkpointd.block import dm, nbd_server
from checkpointd.block import mirror as module
from checkpointd.block.mirror import POLL_INTERVAL, WRITE_LOG_DELETED, MirroredDisks
from checkpointd.block.nbd_server import RING_FULL_TIMEOUT, NbdServer, detach_unserved
from checkpointd.native import DigestKey
from checkpointd.native.write_log import REGION_BYTES, WriteLogOverflowError
from checkpointd.primary.disk.resync import DiskResync
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import HypervisorError, NativeError
from tests.support.fakes.disks import FakeComparison
from tests.support.fakes.file_domain import DEAD_TIMEOUT
from tests.support.oracles.shadow_disk import ShadowDisk
from tests.support.processes import until, wait_stopped
from tests.support.rigs.xen_primary import PrimaryHost

if TYPE_CHECKING:
    from collections.abc import Iterator

    from checkpointd.util.problem import Problem

KEY = DigestKey(bytes(32))
REGIONS = 24
SIZE = REGIONS * REGION_BYTES
UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
DEVICE = dm.device_name(UUID, "xvda")
INFO = DomainInfo(UUID, 1, "web", 1, 1, "xen", HostIdentity("boot", 1, 1), disks={"xvda": SIZE})


class Guest:
    """The disk of a guest, its volume, and an engine that is attached to it."""

    def __init__(self, directory: Path, dead_timeout: int | None) -> None:
        self.host = PrimaryHost(directory, UUID)
        self.run_dir = self.host.run_dir
        self.volume = directory / "volume"
        if dead_timeout:
            self.host.domain.set(DEAD_TIMEOUT, str(dead_timeout))
        self.volume.write_bytes(os.urandom(REGION_BYTES) * REGIONS)
        made = subprocess.run(["losetup", "--find", "--show", self.volume], check=True, capture_output=True, text=True)
        self.loop = made.stdout.strip()
        # A device below the guest's, which can be made to fail.
        self.below = f"/dev/dm-{dm.create_linear('volume', self.loop)[1]}"
        self.disk = f"/dev/dm-{dm.create_linear(DEVICE, self.below)[1]}"
        self.shadow = ShadowDisk(directory / "secondary", SIZE)
        self.has = 0  # the last epoch that is complete in the shadow
        self.problems: list[Problem] = []
        self.disks = self.attach()

    def attach(self, info: DomainInfo = INFO) -> MirroredDisks:
        return MirroredDisks(info, self.run_dir, self.problems.append, self.host.attach().restart)

    def stop_engine(self) -> None:
        """Leave the guest without an engine. The next attach() starts a new supervisor."""
        self.disks.close()
        self.host.detach()

    def use_ring(self, nbytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
        """Start again with a write log of this size."""
        self.disks.end()
        dm.create_linear(DEVICE, self.below)
        monkeypatch.setattr(nbd_server, "RING_BYTES", nbytes)
        self.disks, self.has = self.attach(), 0

    def kill_supervisor_and_server(self) -> None:
        self.host.kill(self.host.supervisors[-1], self.host.wait_nbd_pid())

    @contextmanager
    def server_cannot_start(self) -> Iterator[None]:
        fifo = self.host.nbd.directory / "half-full"
        hidden = fifo.rename(fifo.with_name("hidden"))
        yield
        hidden.rename(fifo)

    def wait_for_new_supervisor(self) -> None:
        """Wait until the engine has replaced its first supervisor, and a server is running."""
        until(lambda: len(self.host.supervisors) > 1, "a new supervisor")
        self.host.wait_nbd_pid()

    @contextmanager
    def writing(self, regions: str = "all", *options: str, fails: bool = False) -> Iterator[subprocess.Popen[str]]:
        """Write to the disk during a `with` block, and verify every write. `fails`: the disk must return an error."""
        command = [sys.executable, str(Path(__file__).with_name("disk_writer.py")), self.disk, regions, *options]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as writer:
            try:
                assert writer.stdout is not None
                assert writer.stdout.readline() == "started\n"
                yield writer
                written, error = writer.communicate(timeout=60)
                assert os.strerror(errno.EIO) in error if fails else int(written) > 0, error
            finally:
                writer.kill()

    def epoch(self) -> int:
        """Send an epoch to the shadow, and return how many bytes it had."""
        while True:
            closed = self.disks.write_log.close_epoch()
            try:
                sent = self.shadow.take(self.disks.write_log, closed)
                break
            except WriteLogOverflowError:
                raise
            except NativeError:  # the server stalls in the middle of a write, because this machine is busy
                time.sleep(POLL_INTERVAL)
        if not self.disks.write_log.copy_left:
            self.has = closed
        return sent

    def copy(self, every: float = 0.0) -> int:
        """Start a session: resync the shadow, and return how many bytes were sent. `every`: seconds between parts."""
        self.disks.write_log.start()
        self.disks.watch()
        self.disks.copy(0, self.disks.write_log.written_after(0, self.has))
        sent = 0
        deadline = time.monotonic() + 60
        while self.disks.write_log.copy_left:
            time.sleep(every)
            sent += self.epoch()
            assert time.monotonic() < deadline
        return sent + self.epoch()

    def copy_what_differs(self) -> int:
        """Start a session with a shadow of unknown content. Returns how many bytes were sent."""
        comparison = FakeComparison(self.disks, KEY)
        copy = DiskResync(self.disks, comparison, lambda _: None)
        self.disks.write_log.start()
        copy.start(0)
        sent = 0
        deadline = time.monotonic() + 60
        while copy.left:
            comparison.answer([self.shadow.path.read_bytes()])
            comparison.read_some()
            copy.advance()
            sent += self.epoch()
            assert time.monotonic() < deadline
        return sent + self.epoch()

    def require_equal(self) -> None:
        """Compare the shadow with the volume, which must be idle."""
        self.epoch()
        os.sync()
        assert self.shadow.path.read_bytes() == self.volume.read_bytes(), "the secondary's disk differs"

    def end(self) -> None:
        self.disks.end()
        self.host.close()
        for name in (DEVICE, "volume"):
            if dm.kind(name):
                dm.remove(name)
        subprocess.run(["losetup", "--detach", self.loop], check=True)
        shutil.rmtree(self.run_dir.parent)  # the kernel has little memory, and pytest would keep the files


@pytest.fixture
def guest(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Guest]:
    guest = Guest(tmp_path, getattr(request, "param", None))
    yield guest
    guest.end()


# The kernel fails the mirror after 3 s without a server, instead of 30 s.
short_dead_timeout = pytest.mark.parametrize("guest", [3], indirect=True)


def test_disk_under_load_is_synced_and_then_replicated(guest: Guest) -> None:
    with guest.writing():
        assert guest.copy() >= SIZE
        until(lambda: (dm.read(DEVICE) or dm.Table(0, "", "")).params.startswith("core"), "the end of the copy")
        for _ in range(5):
            time.sleep(0.1)
            assert guest.epoch() > 0
    guest.require_equal()


def test_next_engine_resyncs_only_regions_written_in_between(guest: Guest) -> None:
    guest.copy()
    guest.disks.write_log.stop()
    guest.stop_engine()
    with guest.writing("3,7"):
        time.sleep(0.5)
    guest.disks = guest.attach()
    with guest.writing("9"):
        assert 2 * REGION_BYTES <= guest.copy() <= 4 * REGION_BYTES  # region 9 may be copied, and written again
    guest.require_equal()


def test_copy_pauses_at_the_requested_position(guest: Guest) -> None:
    recorder = guest.disks.write_log
    recorder.start()
    recorder.pause_copy_at(SIZE // 2)
    with guest.writing():
        guest.disks.watch()
        guest.disks.copy(0, range(REGIONS))
        until(lambda: guest.epoch() >= 0 and recorder.copy_left <= SIZE // 2, "half of the disk is copied")
        time.sleep(10 * module.COPY_POLL_INTERVAL)
        assert recorder.copy_left >= SIZE // 2 - recorder.ring_bytes // module.RING_SHARE, "one piece too many at most"
        recorder.pause_copy_at(0)
        until(lambda: guest.epoch() >= 0 and not recorder.copy_left, "all is copied")
    guest.require_equal()


def test_resync_after_unrecorded_writes_sends_only_differences(guest: Guest) -> None:
    guest.copy()
    guest.disks.end()
    dm.create_linear(DEVICE, guest.below)
    with guest.writing("3,7"):
        time.sleep(0.3)
    guest.disks = guest.attach()
    with guest.writing("9", "sync"):
        assert 2 * REGION_BYTES <= guest.copy_what_differs() <= 6 * REGION_BYTES
    guest.require_equal()


def test_repeated_table_swaps_cause_no_io_error(guest: Guest) -> None:
    with guest.writing():
        for _ in range(6):
            guest.copy()
    guest.require_equal()


def test_volume_error_reaches_guest_and_ends_protection(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    guest.copy()
    until(lambda: dm.mirror(DEVICE) and not guest.disks.write_log.copy_left, "the end of the copy")
    monkeypatch.setattr(module, "POLL_INTERVAL", 3600.0)  # the kernel signals the error
    time.sleep(2 * POLL_INTERVAL)
    with guest.writing(fails=True) as writer:
        dm.exchange("volume", dm.Table(SIZE // dm.SECTOR, "error", ""))
        assert writer.wait(60) != 0
    until(lambda: guest.problems, "a reported problem")
    assert guest.problems[0].code == "volume-io-error"
    assert dm.kind(DEVICE) == "linear"
    with pytest.raises(WriteLogOverflowError):
        guest.epoch()
    with pytest.raises(HypervisorError, match="returned an I/O error"):
        guest.copy()


def test_secondary_slower_than_disk_receives_all_of_it(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    guest.use_ring(4 << 20, monkeypatch)
    assert guest.copy(every=1.5 * RING_FULL_TIMEOUT) >= SIZE
    guest.require_equal()


def test_supervisor_and_server_killed_lose_no_write(guest: Guest) -> None:
    guest.copy()
    for _ in range(3):
        with guest.writing():
            time.sleep(0.2)
            guest.kill_supervisor_and_server()
            time.sleep(0.2)
        assert guest.epoch() > 0
        guest.require_equal()


@short_dead_timeout
def test_server_that_cannot_restart_is_detached_and_disk_is_resynced(guest: Guest) -> None:
    guest.copy()
    with guest.writing():
        with guest.server_cannot_start():
            guest.host.kill(guest.host.wait_nbd_pid())
            until(lambda: guest.disks.write_log.lost, "a lost write log")
            until(lambda: dm.kind(DEVICE) == "linear", "a detached mirror")
            time.sleep(0.3)  # unrecorded writes
        guest.host.wait_nbd_pid()
        assert guest.copy() >= SIZE
    guest.require_equal()
    assert len(guest.host.supervisors) == 1, "a healthy supervisor was replaced"


@short_dead_timeout
def test_server_that_cannot_restart_without_engine_is_detached_by_supervisor(guest: Guest) -> None:
    guest.copy()
    guest.stop_engine()
    with guest.writing():
        time.sleep(0.3)
        assert dm.kind(DEVICE) == "mirror", "detached although the server runs"
        (guest.host.nbd.directory / "half-full").unlink()
        guest.host.kill(guest.host.wait_nbd_pid())
        until(lambda: dm.kind(DEVICE) == "linear", "a detached mirror")
        guest.host.wait_gone(guest.host.supervisors[0])
        guest.disks, guest.has = guest.attach(), 0  # a new write log has its own epoch numbers
        assert guest.copy() >= SIZE
    guest.require_equal()


@short_dead_timeout
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_no_engine_supervisor_or_server_is_repaired_by_recover(guest: Guest, number: int) -> None:
    guest.copy()
    guest.stop_engine()
    assert detach_unserved(guest.run_dir) == []
    with guest.writing():
        for pid in (guest.host.supervisors[0], server := guest.host.wait_nbd_pid()):
            os.kill(pid, number)
        until(lambda: detach_unserved(guest.run_dir) == [NbdServer.describe_detach(DEVICE)], "a detached mirror")
        time.sleep(0.3)  # unrecorded writes
        guest.disks = guest.attach()
        guest.host.wait_nbd_pid(other_than=server)
        assert guest.copy() >= SIZE
    guest.require_equal()


def test_next_engine_protects_the_current_set_of_disks(guest: Guest) -> None:
    """A second disk is added and removed. Each change gets a new engine and a new NBD server."""
    second = dm.device_name(UUID, "xvdb")
    with guest.writing():
        guest.copy()
        guest.stop_engine()
        dm.create_linear(second, guest.below)
        both = guest.attach(replace(INFO, disks={"xvda": SIZE, "xvdb": SIZE}))
        both.write_log.start()
        both.watch()
        assert dm.kind(second) == dm.kind(DEVICE) == "mirror"
        both.close()
        guest.disks = guest.attach()
        assert dm.kind(second) is None
        guest.has = 0  # a new write log has its own epoch numbers
        assert guest.copy() >= SIZE
    guest.require_equal()


def test_deleted_write_log_is_reported_to_the_engine(guest: Guest) -> None:
    guest.copy()
    server = guest.host.wait_nbd_pid()
    for path in guest.host.nbd.directory.iterdir():
        path.unlink()
    guest.host.kill(server)
    until(lambda: guest.problems == [WRITE_LOG_DELETED], "a reported problem")
    with pytest.raises(WriteLogOverflowError):
        guest.epoch()


@short_dead_timeout
def test_failed_mirror_without_engine_is_detached_by_supervisor(guest: Guest) -> None:
    """The server and the supervisor are stopped until the kernel has failed the mirror."""
    guest.copy()
    guest.stop_engine()
    supervisor, server = guest.host.supervisors[0], guest.host.wait_nbd_pid()
    with guest.writing():
        for pid in (supervisor, server):
            os.kill(pid, signal.SIGSTOP)
        until(guest.host.nbd.mirror_failed, "a failed mirror")
        os.kill(supervisor, signal.SIGCONT)
        until(lambda: dm.kind(DEVICE) == "linear", "a detached mirror")
        time.sleep(0.3)  # unrecorded writes
        guest.host.wait_nbd_pid(other_than=server)
        guest.disks = guest.attach()
        assert guest.copy() >= SIZE
    guest.require_equal()


@short_dead_timeout
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_stopped_supervisor_with_failed_server_is_replaced_by_engine(guest: Guest, number: int) -> None:
    guest.copy()
    server = guest.host.wait_nbd_pid()
    with guest.writing():
        os.kill(guest.host.supervisors[0], signal.SIGSTOP)
        os.kill(server, number)
        until(lambda: guest.disks.write_log.lost, "a lost write log")
        guest.wait_for_new_supervisor()
        guest.copy()
    guest.require_equal()


def test_unread_write_log_does_not_delay_stopping_the_guest(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    """A guest can suspend only once its tasks are frozen, and a task that waits for a write cannot be. So no write may
    wait long for the secondary, which in turn waits for the next epoch.
    """
    guest.use_ring(2 << 20, monkeypatch)
    recorder = guest.disks.write_log
    guest.copy()
    with guest.writing("all", "sync") as writer:
        until(lambda: select.select([guest.disks], [], [], 0)[0], "a half-full write log")
        longest = 0.0
        while not recorder.lost:
            started = time.monotonic()
            os.kill(writer.pid, signal.SIGSTOP)
            assert wait_stopped(writer.pid)
            longest = max(longest, time.monotonic() - started)
            os.kill(writer.pid, signal.SIGCONT)
            time.sleep(0.05)
        assert longest < 2 * RING_FULL_TIMEOUT
        guest.copy()
    guest.require_equal()
