"""The disk replication of both hosts in one thread, on sparse files of any size, with real change logs."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from checkpointd.devices.block import sparse
from checkpointd.devices.block.regions import RegionBitmap, RegionSet
from checkpointd.devices.block.tracking import era_map
from checkpointd.devices.block.tracking.baseline import REGION_BYTES, Baseline, SyncPoints
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.devices.block.tracking.tracker import Tracker
from checkpointd.native import DigestKey
from checkpointd.native.write_log import WriteLog, format_memory
from checkpointd.primary.disk.capture import DiskCapture
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.receive import content
from checkpointd.secondary.receive.budget import Budget
from checkpointd.util import codec, syscalls
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.wire.messages import HolesReply, HolesRequest, RegionsReply, SyncedDisks
from tests.support.fakes.disks import FakeComparison, Writer
from tests.support.fakes.proof import ANY_VOLUME

UUID = "12345678-1234-4234-8234-123456789abc"
KEY = DigestKey(bytes(32))
# As GuestDisks.admit() takes them.
_SECTIONS: tuple[content.Section[Any], ...] = (
    content.WRITES,
    content.UNCHANGED,
    content.PROGRESS,
    content.RESYNC,
    content.HOLES,
)


def put(volume: Path, region: int, data: bytes) -> None:
    with volume.open("r+b") as file:
        os.pwrite(file.fileno(), data, region * REGION_BYTES)


def get(volume: Path, region: int) -> bytes:
    with volume.open("rb") as file:
        return os.pread(file.fileno(), REGION_BYTES, region * REGION_BYTES)


class SparsePair:
    """A guest with one blank disk of `regions` MiB, and its secondary."""

    def __init__(self, directory: Path, regions: int) -> None:
        self.regions, size = regions, regions * REGION_BYTES
        self.sent = 0  # bytes of frames and replies
        self.source, self.target = directory / "primary/xvda", directory / "secondary/xvda"
        for volume in (self.source, self.target):
            volume.parent.mkdir(parents=True)
            volume.touch()
            os.truncate(volume, size)
        self._info = DomainInfo(UUID, 4, "web", 1, 1, "fake", HostIdentity("boot", 1, 1), disks={"xvda": size})
        with open(syscalls.memfd_create("write-log"), "rb") as memory:
            format_memory(memory.fileno(), [size], 4 << 20)
            self._writer, self.write_log = Writer(memory.fileno()), WriteLog(memory.fileno())
        self._wanted = RegionBitmap(0)
        self.guest = Mock(write_log=self.write_log, trackers={}, copy=self._copy)
        self.guest.read.side_effect = lambda _, region: get(self.source, region)
        self.guest.data_regions = lambda _, first, count: sparse.data_regions(self.source, first, count)
        paths = {"xvda": self.target}
        self.disks = GuestDisks(UUID, self.target.parent, 1 << 20, Budget(64 << 20), lambda _: paths, undo_limit=0)

    def share_sync_point(self, ours: bytes, theirs: bytes) -> None:
        """Give the volumes change logs with these bitmaps, as after a switchover."""
        for volume, dirty in ((self.target, theirs), (self.source, ours)):
            log = ChangeLog(volume.parent, UUID, "xvda")
            log.reset(
                volume, Baseline((SyncPoints("a" * 32, 1, 1),), dirty.ljust(self.regions, b"\0")), (), closed=True
            )
        size = self.regions * REGION_BYTES
        eras = log.start(self.source, size, EraMapFormat.FLAT)
        self.guest.trackers[0] = Tracker(
            log, eras, self.source, size, 60, lambda: era_map.read(eras, EraMapFormat.FLAT), lambda: 2
        )

    def connect(self, first_epoch: int = 1) -> None:
        self.disks.begin(self._info, 1, first_epoch, ANY_VOLUME)
        synced = self.disks.synced_disks
        assert synced
        document = codec.encode(synced)
        self.sent += len(codec.dumps(document))
        self.comparison = FakeComparison(self.guest, KEY, sparse=True)
        self.capture = DiskCapture(self.guest, 1, self.comparison, Mock())
        self.capture.start_session(codec.decode(SyncedDisks, document))
        self.capture.start_resync()

    def write(self, region: int, data: bytes) -> None:
        """Write as the guest does."""
        self._writer.write(0, region * REGION_BYTES, data)
        put(self.source, region, data)

    def answer(self) -> None:
        """Let the secondary reply to the oldest request."""
        request = self.comparison.asked.pop(0)
        if isinstance(request, HolesRequest):
            found = self.disks.holes(request.disk, request.first)
            self.comparison.on_remote(HolesReply(request.number, found), KEY)
        else:
            epoch, found = self.disks.digests(KEY, request.disk, request.first, request.count)
            self.comparison.on_remote(RegionsReply(request.number, epoch, found), KEY)
        self.sent += len(found)

    def send(self, *, final: bool = False) -> None:
        """Pass a part to the secondary, which keeps its writes in memory."""
        self.sent += self.capture.take(0, KEY, self.write_log.close_epoch(), 1 if final else None)
        joined = []
        for section in _SECTIONS:
            frames = [bytes(frame.payload) for frame in self.capture.frames(0) if frame.kind is section.kind]
            assert not any(section.check(frame, self._info) for frame in frames)
            joined.append(section.join(frames))
        self.disks.admit(1, *joined, final=final, no_replica=True)
        self.capture.release(0)

    def step(self) -> None:
        """Complete all requests, copy one region, and send a part."""
        self.comparison.read_some()
        while self.comparison.asked:
            self.answer()
            self.comparison.read_some()
        if self._wanted.count:
            region = self._wanted.pop()
            self._writer.write(0, region * REGION_BYTES, get(self.source, region))
            self.write_log.copy_left -= REGION_BYTES
        self.disks.sync()
        self.send()

    def finish(self) -> None:
        for _ in range(100):
            if self.capture.to_copy:
                self.step()
        self.disks.sync()
        self.send(final=True)

    def close(self) -> None:
        self.disks.close()
        self.write_log.close()

    def _copy(self, regions: RegionSet) -> None:
        self._wanted.add(regions)
        self.write_log.copy_left = self._wanted.count * REGION_BYTES
