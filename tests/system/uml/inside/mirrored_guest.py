"""A protected disk with the real device-mapper and NBD. A process acts as the guest, and the test as the engine."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from checkpointd.devices.block import dm
from checkpointd.devices.block.capture import nbd_server
from checkpointd.devices.block.capture.mirror import POLL_INTERVAL, MirroredDisks
from checkpointd.devices.block.regions import RegionSet
from checkpointd.native import DigestKey
from checkpointd.native.write_log import REGION_BYTES, WriteLogOverflowError
from checkpointd.primary.disk.resync import DiskResync
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import NativeError
from checkpointd.util.problem import Problem
from tests.support.fakes.disks import FakeComparison
from tests.support.fakes.file_domain import DEAD_TIMEOUT
from tests.support.harness.processes import until
from tests.support.oracles.shadow_disk import ShadowDisk
from tests.support.rigs.xen_primary import PrimaryHost

KEY = DigestKey(bytes(32))
REGIONS = 24
SIZE = REGIONS * REGION_BYTES
UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
DEVICE = dm.device_name(UUID, "xvda")
INFO = DomainInfo(UUID, 1, "web", 1, 1, "xen", HostIdentity("boot", 1, 1), disks={"xvda": SIZE})


class Guest:
    """The disk of a guest, its volume, and an engine that is attached to it."""

    def __init__(self, directory: Path, dead_timeout: int | None = None) -> None:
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
        """Write to each of the regions, continue during a `with` block, and verify every write. `fails`: the disk must
        return an error.
        """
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
        self.disks.copy(RegionSet(0, 0, self.disks.write_log.written_after(0, self.has)))
        sent = 0
        deadline = time.monotonic() + 60
        while self.disks.write_log.copy_left:
            time.sleep(every)
            sent += self.epoch()
            assert time.monotonic() < deadline
        return sent + self.epoch()

    def copy_what_differs(self) -> None:
        """Start a session with a shadow of unknown content."""
        comparison = FakeComparison(self.disks, KEY)
        copy = DiskResync(self.disks, comparison, lambda _: None)
        self.disks.write_log.start()
        copy.start(0)
        deadline = time.monotonic() + 60
        while copy.left:
            comparison.answer([self.shadow.path.read_bytes()])
            comparison.read_some()
            copy.advance()
            copy.take_skipped()
            self.epoch()
            assert time.monotonic() < deadline
        self.epoch()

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
