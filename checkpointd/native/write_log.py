"""Takes what a guest has written to its disks, epoch by epoch, from memory shared with whoever serves the disks
(csrc/write_log.h).
"""

from __future__ import annotations

import errno
import os
from typing import TYPE_CHECKING, Final, NamedTuple

from checkpointd.native.library import ffi, lib
from checkpointd.util.errors import NativeError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from checkpointd._native import CData

REGION_BYTES: Final = int(lib.CK_REGION_BYTES)  # of a disk; the recorder remembers when each region was last written to
# Bytes of records in one frame of an epoch: as many as a frame of pages has.
FRAME_BYTES: Final = 1 << 20
# s; a write is recorded within a millisecond, unless the process that records it is stopped or gets no processor.
WRITER_TIMEOUT: Final = 0.5


class WriteLogOverflowError(NativeError):
    """Some writes of the guest are not recorded. The regions that it wrote to are known, and have to be copied."""


class SyncedEpoch(NamedTuple):
    """The last epoch that a standby has said to have on stable storage."""

    session: bytes  # 16 bytes: the identifier that the standby gave to the session
    epoch: int  # of the engine that sent it
    closed: int  # the recorder's number for the same epoch


def format_memory(fd: int, disks: Sequence[int], ring_bytes: int) -> None:
    """Make the new file `fd` the memory of a recorder for disks of these sizes (bytes). `ring_bytes`: a power of two,
    2 MiB at least. Raises NativeError.
    """
    if status := lib.ck_write_log_format(fd, list(disks), len(disks), ring_bytes):
        raise NativeError(f"no memory to record the writes of {len(disks)} disks: {os.strerror(-status)}")


class WriteLog:
    """The engine's end of a recorder. One thread at a time may use it, except `lost` and `copy_left`."""

    def __init__(self, fd: int) -> None:
        """Map the memory `fd`, which stays the caller's. Raises NativeError."""
        out = ffi.new("struct ck_write_log **")
        if status := lib.ck_write_log_map(fd, -1, out):
            raise NativeError(f"the record of the guest's writes cannot be read: {os.strerror(-status)}")
        self._recorder: CData = ffi.gc(out[0], lib.ck_write_log_free)
        self._state = lib.ck_write_log_state(self._recorder)

    @property
    def table(self) -> int:
        """Address of the `struct ck_output` by which a pause ends the open epoch, valid until close()."""
        return int(ffi.cast("uintptr_t", lib.ck_write_log_output(self._recorder)))

    @property
    def ring_bytes(self) -> int:
        """How many bytes of records there can be at a time."""
        return int(self._state.ring_bytes)

    @property
    def used(self) -> int:
        """How many bytes of records there are, taken or not, that reclaim() has not freed."""
        return int(self._state.head - self._state.tail)

    def start(self) -> None:
        """Take what the guest writes from now on, and forget all earlier records. Raises NativeError if whoever serves
        the disks stands still.
        """
        _check(lib.ck_write_log_start(self._recorder, round(WRITER_TIMEOUT * 1e9)))

    def stop(self) -> None:
        """Take nothing any more."""
        lib.ck_write_log_stop(self._recorder)

    def close_epoch(self) -> int:
        """End the open epoch while the guest runs, and return its number. A pause does the same through `table`."""
        closed = ffi.new("uint64_t *")
        table = lib.ck_write_log_output(self._recorder)
        table.close(table.self, closed)
        return int(closed[0])

    def take(self, closed: int) -> tuple[list[memoryview], int]:
        """Return the records of all epochs up to `closed` that were not taken before, in pieces of FRAME_BYTES at most,
        and the mark for reclaim(). The pieces are views of the shared memory, valid until then.

        Raises WriteLogOverflowError, and NativeError if whoever serves the disks stands still.
        """
        # One call has to list all: if a second one failed, what the first has listed would be lost. Two neighbours are
        # more than one frame, or the ring's end is between them.
        most = 2 * (self.ring_bytes // FRAME_BYTES + 2)
        runs = ffi.new("struct ck_run[]", most)
        count = lib.ck_write_log_take(self._recorder, closed, runs, most, FRAME_BYTES, round(WRITER_TIMEOUT * 1e9))
        _check(count)
        pieces = [memoryview(ffi.buffer(run.records, run.bytes)) for run in runs[0:count]]
        return pieces, int(lib.ck_write_log_taken(self._recorder))

    def reclaim(self, mark: int) -> None:
        """Free the memory of all records that take() had returned by this mark. Nobody may read them after that."""
        lib.ck_write_log_reclaim(self._recorder, mark)

    @property
    def lost(self) -> bool:
        """Whether records are missing, because the ring was full for too long. start() makes a new beginning."""
        return bool(self._state.lost)

    @property
    def copy_left(self) -> int:
        """How many bytes are still to be recorded of the copy that the engine has asked for."""
        return int(self._state.copy_left)

    @copy_left.setter
    def copy_left(self, left: int) -> None:
        """Only the process that serves the disks may set this."""
        self._state.copy_left = left

    @property
    def copy_from(self) -> int:
        """The first region of the requested copy that may not be recorded completely, counted across all disks. The
        number of all regions if the copy is complete.
        """
        return int(self._state.copy_from if self._state.copy_left else self._state.nr_regions)

    def set_copy_position(self, disk: int, region: int) -> None:
        """Set `copy_from`. Only the process that serves the disks may do this, before it sets `copy_left`."""
        self._state.copy_from = self._state.first_region[disk] + region

    @property
    def sessions(self) -> list[int]:
        """The last sessions whose resume points refer to this recorder's epochs (ResumePoint.session), newest first."""
        return [session for session in self._state.sessions if session]

    @sessions.setter
    def sessions(self, sessions: Sequence[int]) -> None:
        """Store as many of these as fit."""
        self._state.sessions = [*sessions, *[0] * lib.CK_SESSIONS][: lib.CK_SESSIONS]

    @property
    def copy_allowance(self) -> int:
        """How many bytes of the copy may be recorded now."""
        return max(0, self._state.copy_left - self._state.copy_stop)

    def pause_copy_at(self, left: int) -> None:
        """Have the copy rest while no more than `left` bytes of it are left. 0: it never rests."""
        self._state.copy_stop = left

    def mark_lost(self) -> None:
        """Say that writes pass unseen from now on, so that the engine trusts no epoch until it has begun anew."""
        self._state.lost = 1

    def mark_all(self, disk: int) -> None:
        """Note all regions of a disk as written to in the open epoch, because writes have passed unseen. None may be
        recorded meanwhile.
        """
        first, count = self._state.first_region[disk], self.regions(disk)
        lib.ck_write_log_regions(self._recorder)[first : first + count] = [self._state.open_epoch] * count

    def mark(self, disk: int, regions: Sequence[int]) -> None:
        """Note these regions of a disk as written to in the open epoch, because writes may pass unseen there until they
        are copied.
        """
        epochs, first = lib.ck_write_log_regions(self._recorder), self._state.first_region[disk]
        marked = 0
        # An epoch may end meanwhile, and the writer have noted the next one, which must not be written over.
        while marked != self._state.open_epoch:
            marked = self._state.open_epoch
            for region in regions:
                epochs[first + region] = marked

    @property
    def disks(self) -> int:
        """How many disks there are."""
        return int(self._state.nr_disks)

    def regions(self, disk: int) -> int:
        """Return how many regions a disk has. The last one may be shorter than the others."""
        return int(-(-self._state.disk_bytes[disk] // REGION_BYTES))

    def written_after(self, disk: int, closed: int, first: int = 0, count: int | None = None) -> list[int]:
        """Return the regions of a disk, by number, that were written to after the epoch `closed`. 0: all regions.
        `first`, `count`: look only at so many regions from this one on; None: at all.
        """
        at = self._state.first_region[disk] + first
        regions = lib.ck_write_log_regions(self._recorder)[at : at + (self.regions(disk) if count is None else count)]
        return [number for number, epoch in enumerate(regions, first) if epoch > closed]

    @property
    def synced(self) -> SyncedEpoch | None:
        """The epoch that this engine, or one before it, has noted last; None: none was noted."""
        noted = self._state.synced
        session = bytes(ffi.buffer(noted.session))
        return SyncedEpoch(session, noted.epoch, noted.closed) if any(session) else None

    @synced.setter
    def synced(self, synced: SyncedEpoch | None) -> None:
        noted = self._state.synced
        noted.session = bytes(16)  # first: an engine that dies here has noted nothing
        if synced is not None:
            noted.epoch, noted.closed = synced.epoch, synced.closed
            noted.session = synced.session

    def close(self) -> None:
        """Let go of the memory. Idempotent. Nobody may read pieces of take() after that."""
        ffi.release(self._recorder)


def _check(status: int) -> None:
    if status == -errno.ENODATA:
        raise WriteLogOverflowError("the guest has written to its disks faster than the standby took it")
    if status < 0:
        raise NativeError("the process that records the guest's writes stands still in the midst of one")
