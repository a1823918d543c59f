"""The disk of a Xen guest under protection, with a process in place of the guest."""

from __future__ import annotations

import errno
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from checkpointd.block import dm, mirror_detach
from checkpointd.block import mirror as module
from checkpointd.block.mirror import LOOK, MirroredDisks
from checkpointd.block.nbd_server import PATIENCE
from checkpointd.hypervisor.xen.disks.nbd_client import Leg
from checkpointd.hypervisor.xen.recovery.supervisor import Supervisor
from checkpointd.native import DigestKey
from checkpointd.native.write_log import REGION_BYTES, WriteLogOverflowError
from checkpointd.primary.disk.resync import DiskResync
from checkpointd.util.domain import DomainInfo, HostIdentity
from checkpointd.util.errors import HypervisorError, NativeError
from checkpointd.util.proc import identify
from tests.support.fakes.disks import FakeComparison
from tests.support.fakes.file_domain import DOMID, FileDomain
from tests.support.oracles.shadow_disk import ShadowDisk
from tests.support.processes import until, wait_stopped
from tests.support.rigs.disk_load import leg_of

if TYPE_CHECKING:
    from collections.abc import Iterator

KEY = DigestKey(bytes(32))
REGIONS = 24
SIZE = REGIONS * REGION_BYTES
UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
DEVICE = dm.device_name(UUID, "xvda")
INFO = DomainInfo(UUID, 1, "web", 1, 1, "xen", HostIdentity("boot", 1, 1), disks={"xvda": SIZE})


class Guest:
    """The disk of a guest, its volume, and an engine that is attached to it."""

    def __init__(self, directory: Path) -> None:
        self.run_dir = directory / "run"
        self.volume = directory / "volume"
        self.volume.write_bytes(os.urandom(REGION_BYTES) * REGIONS)
        made = subprocess.run(["losetup", "--find", "--show", self.volume], check=True, capture_output=True, text=True)
        self.loop = made.stdout.strip()
        # A device below the guest's, which can be made to fail.
        self.below = f"/dev/dm-{dm.create_linear('volume', self.loop)[1]}"
        self.disk = f"/dev/dm-{dm.create_linear(DEVICE, self.below)[1]}"
        self.shadow = ShadowDisk(directory / "standby", SIZE)
        self.has = 0  # the last epoch that the shadow has whole
        self.troubles: list[str] = []
        self.disks = self.attach()

    def attach(self) -> MirroredDisks:
        return MirroredDisks(INFO, self.run_dir, self.troubles.append)

    def record_in(self, ring: int, monkeypatch: pytest.MonkeyPatch) -> None:
        """Begin anew, with a leg that has memory for so many bytes of records, and that the kernel gives up soon."""
        self.disks.end()
        dm.create_linear(DEVICE, self.below)
        program = (
            "from checkpointd.hypervisor.xen.disks import nbd_server\nfrom checkpointd.block import nbd_device\n"
            f"nbd_server.RING, nbd_device.DEAD_TIMEOUT = {ring}, 3\n"
            "nbd_server.main()"
        )
        monkeypatch.setattr(module, "Leg", partial(Leg, command=[sys.executable, "-c", program]))
        self.disks, self.has = self.attach(), 0

    @contextmanager
    def writing(self, regions: str = "all", *options: str, fails: bool = False) -> Iterator[subprocess.Popen[str]]:
        """Write to the disk during a `with` block, and see that each write had its effect. `fails`: the disk is to give
        an error meanwhile.
        """
        command = [sys.executable, str(Path(__file__).with_name("disk_writer.py")), self.disk, regions, *options]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as writer:
            try:
                assert writer.stdout is not None
                assert writer.stdout.readline() == "begun\n"
                yield writer
                written, error = writer.communicate(timeout=60)
                assert os.strerror(errno.EIO) in error if fails else int(written) > 0, error
            finally:
                writer.kill()

    def is_listening(self) -> bool:
        try:
            self.disks.recorder.start()
        except NativeError:
            return False
        return True

    def epoch(self) -> int:
        """Ship an epoch to the shadow, and return how many bytes it had."""
        while True:
            closed = self.disks.recorder.close_epoch()
            try:
                shipped = self.shadow.take(self.disks.recorder, closed)
                break
            except WriteLogOverflowError:
                raise
            except NativeError:  # the leg stands still in the midst of a write: this machine is busy
                time.sleep(LOOK)
        if not self.disks.recorder.copy_left:
            self.has = closed
        return shipped

    def copy(self, every: float = 0.0) -> int:
        """Begin a session: ship all that the shadow lacks, and return how many bytes that was. `every`: s between two
        parts.
        """
        self.disks.recorder.start()
        self.disks.watch()
        self.disks.copy(0, self.disks.recorder.written_after(0, self.has))
        shipped = 0
        deadline = time.monotonic() + 60
        while self.disks.recorder.copy_left:
            time.sleep(every)
            shipped += self.epoch()
            assert time.monotonic() < deadline
        return shipped + self.epoch()

    def copy_what_differs(self) -> int:
        """Begin a session with a shadow of which nobody knows what it lacks. Returns how many bytes were shipped."""
        comparison = FakeComparison(self.disks, KEY)
        copy = DiskResync(self.disks, comparison, lambda _: None)
        self.disks.recorder.start()
        copy.start(0)
        shipped = 0
        deadline = time.monotonic() + 60
        while copy.left:
            comparison.answer([self.shadow.path.read_bytes()])
            comparison.read_some()
            copy.advance()
            shipped += self.epoch()
            assert time.monotonic() < deadline
        return shipped + self.epoch()

    def require_equal(self) -> None:
        """Compare the shadow with the volume, which nobody writes to at this moment."""
        self.epoch()
        os.sync()
        assert self.shadow.path.read_bytes() == self.volume.read_bytes(), "the standby's disk differs"

    def end(self) -> None:
        self.disks.end()
        for name in (DEVICE, "volume"):
            if dm.kind(name):
                dm.remove(name)
        subprocess.run(["losetup", "--detach", self.loop], check=True)
        shutil.rmtree(self.run_dir.parent)  # the kernel has little memory, and pytest would keep the files


@pytest.fixture
def guest(tmp_path: Path) -> Iterator[Guest]:
    guest = Guest(tmp_path)
    yield guest
    guest.end()


def test_a_disk_that_is_written_to_is_copied_and_then_followed(guest: Guest) -> None:
    with guest.writing():
        assert guest.copy() >= SIZE
        until(lambda: (dm.read(DEVICE) or dm.Table(0, "", "")).words.startswith("core"), "the kernel copies no more")
        for _ in range(5):
            time.sleep(0.1)
            assert guest.epoch() > 0
    guest.require_equal()


def test_the_next_engine_ships_only_regions_that_were_written_to_meanwhile(guest: Guest) -> None:
    guest.copy()
    guest.disks.recorder.stop()
    guest.disks.close()
    with guest.writing("3,7"):
        time.sleep(0.5)
    guest.disks = guest.attach()
    with guest.writing("9"):
        assert 2 * REGION_BYTES <= guest.copy() <= 4 * REGION_BYTES  # region 9 may be copied, and written to anew
    guest.require_equal()


def test_a_copy_rests_where_the_engine_says(guest: Guest) -> None:
    recorder = guest.disks.recorder
    recorder.start()
    recorder.pause_copy_at(SIZE // 2)
    with guest.writing():
        guest.disks.watch()
        guest.disks.copy(0, range(REGIONS))
        until(lambda: guest.epoch() >= 0 and recorder.copy_left <= SIZE // 2, "half of the disk is copied")
        time.sleep(10 * module.COPYING_LOOK)
        assert recorder.copy_left >= SIZE // 2 - recorder.ring_bytes // module.SHARE, "one piece too many at most"
        done = recorder.copy_from * REGION_BYTES
        assert 0 < done <= SIZE - recorder.copy_left, "the resume point is behind the copy"
        recorder.pause_copy_at(0)
        until(lambda: guest.epoch() >= 0 and not recorder.copy_left, "all is copied")
        assert recorder.copy_from == REGIONS
    guest.require_equal()


def test_only_what_differs_is_shipped_though_writes_have_passed_unseen(guest: Guest) -> None:
    guest.copy()
    guest.disks.end()
    dm.create_linear(DEVICE, guest.below)
    with guest.writing("3,7"):
        time.sleep(0.3)
    guest.disks = guest.attach()
    with guest.writing("9", "sync"):
        assert 2 * REGION_BYTES <= guest.copy_what_differs() <= 6 * REGION_BYTES
    guest.require_equal()


def test_tables_are_exchanged_again_and_again_without_an_error(guest: Guest) -> None:
    with guest.writing():
        for _ in range(6):
            guest.copy()
    guest.require_equal()


def test_a_failed_volume_gives_the_guest_its_error_and_ends_protection(
    guest: Guest, monkeypatch: pytest.MonkeyPatch
) -> None:
    guest.copy()
    until(lambda: dm.mirror(DEVICE) and not guest.disks.recorder.copy_left, "the disk is followed")
    monkeypatch.setattr(module, "LOOK", 3600.0)  # the kernel tells of the error
    time.sleep(2 * LOOK)
    with guest.writing(fails=True) as writer:
        dm.exchange("volume", dm.Table(SIZE // dm.SECTOR, "error", ""))
        assert writer.wait(60) != 0
    until(lambda: guest.troubles, "the engine hears of it")
    assert dm.kind(DEVICE) == "linear"
    with pytest.raises(WriteLogOverflowError):
        guest.epoch()
    with pytest.raises(HypervisorError, match="has given an error"):
        guest.copy()


def test_a_standby_that_is_slower_than_the_disk_gets_all_of_it(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    guest.record_in(4 << 20, monkeypatch)
    assert guest.copy(every=1.5 * PATIENCE) >= SIZE
    guest.require_equal()


def test_no_write_is_lost_with_the_processes_that_record_them(guest: Guest) -> None:
    guest.copy()
    for _ in range(3):
        with guest.writing():
            time.sleep(0.2)
            kill_leg()
            time.sleep(0.2)
        assert guest.epoch() > 0
        guest.require_equal()


def test_a_guest_whose_leg_is_dead_for_good_writes_on_and_is_copied_anew(
    guest: Guest, monkeypatch: pytest.MonkeyPatch
) -> None:
    guest.record_in(64 << 20, monkeypatch)
    guest.copy()
    monkeypatch.setattr(module, "Leg", partial(Leg, command=["false"]))
    with guest.writing():
        kill_leg()
        until(lambda: guest.disks.recorder.lost, "the engine hears of it")
        assert dm.kind(DEVICE) == "linear"
        time.sleep(0.3)  # writes that nobody sees
        monkeypatch.undo()
        until(guest.is_listening, "there is a leg again")
        assert guest.copy() >= SIZE
    guest.require_equal()


def test_a_guest_goes_on_that_has_neither_leg_nor_engine(guest: Guest, monkeypatch: pytest.MonkeyPatch) -> None:
    guest.record_in(64 << 20, monkeypatch)
    guest.copy()
    guest.disks.close()
    assert mirror_detach.free_all(guest.run_dir) == []
    with guest.writing():
        kill_leg()
        until(
            lambda: mirror_detach.free_all(guest.run_dir) == [f"freed {DEVICE} from a dead leg"],
            "the leg's lock is free",
        )
        time.sleep(0.3)  # writes that nobody sees
        guest.disks = guest.attach()
        assert guest.copy() >= SIZE
    guest.require_equal()


def test_a_watcher_lets_a_guest_write_on_whose_leg_has_died_with_its_engine(
    guest: Guest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    guest.record_in(64 << 20, monkeypatch)
    guest.copy()
    guest.disks.close()
    with subprocess.Popen(["/bin/cat"], stdin=subprocess.PIPE) as engine:
        dead = identify(engine.pid)
        engine.kill()
    nobody: Any = None
    watcher = Supervisor(dead, DOMID, UUID, guest.run_dir, None, FileDomain(tmp_path), limit=60, dial=nobody)
    with guest.writing():
        watcher._look()
        assert dm.kind(DEVICE) == "mirror", "freed though its leg lives"
        kill_leg()
        until(lambda: watcher._look() and dm.kind(DEVICE) == "linear", "the guest goes on")
        guest.disks = guest.attach()
        assert guest.copy() >= SIZE
    guest.require_equal()


def test_a_guest_is_protected_with_the_disks_that_it_has_by_now(guest: Guest) -> None:
    """A second disk comes and goes. Each time there is another engine, and another leg."""
    second = dm.device_name(UUID, "xvdb")
    with guest.writing():
        guest.copy()
        guest.disks.close()
        dm.create_linear(second, guest.below)
        both = MirroredDisks(replace(INFO, disks={"xvda": SIZE, "xvdb": SIZE}), guest.run_dir, guest.troubles.append)
        both.recorder.start()
        both.watch()
        assert dm.kind(second) == dm.kind(DEVICE) == "mirror"
        both.close()
        guest.disks = guest.attach()
        assert dm.kind(second) is None
        guest.has = 0  # by the count of another leg
        assert guest.copy() >= SIZE
    guest.require_equal()


def test_an_engine_ends_if_writes_are_recorded_in_memory_that_it_does_not_have(guest: Guest) -> None:
    guest.copy()
    for path in (guest.run_dir / "xen" / "legs" / UUID).iterdir():
        path.unlink()
    kill_leg()
    until(lambda: guest.troubles, "the engine sees it")
    with pytest.raises(WriteLogOverflowError):
        guest.epoch()


def test_a_guest_without_an_engine_waits_for_no_process_that_stands_still(
    guest: Guest, monkeypatch: pytest.MonkeyPatch
) -> None:
    guest.record_in(64 << 20, monkeypatch)
    guest.copy()
    guest.disks.close()
    found = leg_of(UUID)
    assert found is not None
    with guest.writing():
        for pid in found:
            os.kill(pid, signal.SIGSTOP)
        until(lambda: dm.kind(DEVICE) == "linear", "the guest goes on")
        time.sleep(0.3)  # writes that nobody sees
        until(lambda: leg_of(UUID) not in (found, None), "another leg")
        guest.disks = guest.attach()
        assert guest.copy() >= SIZE
    guest.require_equal()


def test_an_engine_gets_another_leg_though_the_keeper_stands_still(
    guest: Guest, monkeypatch: pytest.MonkeyPatch
) -> None:
    guest.record_in(64 << 20, monkeypatch)
    guest.copy()
    found = leg_of(UUID)
    assert found is not None
    with guest.writing():
        for pid, number in zip(found, (signal.SIGSTOP, signal.SIGKILL), strict=True):
            os.kill(pid, number)
        until(lambda: guest.disks.recorder.lost, "the engine hears of it")
        until(guest.is_listening, "there is a leg again")
        guest.copy()
    guest.require_equal()


def test_a_guest_writes_on_and_can_be_stopped_though_nobody_takes_its_records(
    guest: Guest, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A guest can be suspended only once its tasks are, and none is that waits for a write. So no write may wait for
    the standby for long, because the standby waits for the next epoch.
    """
    guest.record_in(2 << 20, monkeypatch)
    recorder = guest.disks.recorder
    guest.copy()
    with guest.writing("all", "sync") as writer:
        until(lambda: select.select([guest.disks], [], [], 0)[0], "the record is half full")
        longest = 0.0
        while not recorder.lost:
            began = time.monotonic()
            os.kill(writer.pid, signal.SIGSTOP)
            assert wait_stopped(writer.pid)
            longest = max(longest, time.monotonic() - began)
            os.kill(writer.pid, signal.SIGCONT)
            time.sleep(0.05)
        assert longest < 2 * PATIENCE
        guest.copy()
    guest.require_equal()


def kill_leg() -> None:
    """Kill the process that records writes, and those that would start it anew."""
    while found := [path for path in Path("/proc").glob("[0-9]*/cmdline") if UUID.encode() in _read(path)]:
        for path in found:
            with suppress(ProcessLookupError):
                os.kill(int(path.parent.name), signal.SIGKILL)


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:  # the process has ended
        return b""
