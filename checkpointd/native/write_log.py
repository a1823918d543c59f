"""The write log: a guest's disk writes by epoch, in memory shared with the NBD server (csrc/write_log.h)."""

from __future__ import annotations

import errno
import os
import re
import struct
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from checkpointd.native.library import ffi, lib
from checkpointd.native.output import close_epoch
from checkpointd.util.errors import NativeError

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from checkpointd._native import CData

REGION_BYTES: Final = int(lib.CK_REGION_BYTES)  # the granularity at which the last write to a disk is tracked
MASK_BLOCK_BYTES: Final = int(lib.CK_MASK_BLOCK_BYTES)  # the finer granularity of the copy to a learner
_ZEROS: Final = bytes(64 << 10)  # the unit in which pack_records() omits zeros; a smaller one costs more than it saves
_RECORD = struct.Struct("<IIQQ8x")  # disk, flags, offset and bytes of struct ck_write
FRAME_BYTES: Final = 1 << 20  # of records per frame, the same as for a frame of pages
# s; logging a write takes under a millisecond, unless the writer is stopped or starved of CPU time.
WRITER_TIMEOUT: Final = 0.5
# s for which backpressure outlasts an engine that is killed or hangs. No step of a working epoch loop takes as long.
LEASE_TIMEOUT: Final = 5.0
# The share of the ring above which writes are delayed. The writer requests a checkpoint earlier, when the ring is half
# full. Delayed writes need about 20 s to fill the rest.
SOFT_LIMIT: Final = 9 / 16
SUSPEND_RESERVE: Final = 1 / 8  # of the ring; more than the requests that a guest has in flight


class WriteLogOverflowError(NativeError):
    """Some of the guest's writes were not logged. Their regions are marked, and need a resync."""


class SyncedEpoch(NamedTuple):
    """The last epoch that the secondary has reported to be on stable storage."""

    session: bytes  # the secondary's session identifier, 16 bytes
    epoch: int  # in the numbering of the primary that sent it
    closed: int  # the same epoch in the write log's numbering


def format_memory(fd: int, disks: Sequence[int], ring_bytes: int) -> None:
    """Format the new file `fd` as a write log for disks of these sizes (bytes). `ring_bytes`: a power of two, at least
    2 MiB. Raises NativeError.
    """
    if status := lib.ck_write_log_format(fd, list(disks), len(disks), ring_bytes):
        raise NativeError(
            f"Cannot create the write log for {len(disks)} disks: {os.strerror(-status)}. Check this host's free "
            "memory."
        )


class WrittenBlocks:
    """A set of blocks of a disk of `size` bytes, which WriteLog.collect() fills."""

    def __init__(self, size: int) -> None:
        count = -(-size // REGION_BYTES)
        self.masks, self.bitmap = ffi.new("uint64_t[]", count), ffi.new("uint8_t[]", count)

    @property
    def regions(self) -> bytes:
        """A byte for each region of the disk: 1 if the region has a written block, and otherwise 0."""
        return bytes(ffi.buffer(self.bitmap))

    def size_in(self, regions: bytes) -> int:
        """Return the total bytes of the written blocks in some regions. `regions` has a byte for each region of the
        disk; 1 selects it.
        """
        bitmap, count = ffi.from_buffer("uint8_t[]", regions), min(len(regions), len(self.masks))
        return lib.ck_write_log_count_blocks(self.masks, bitmap, count) * MASK_BLOCK_BYTES

    def extents(self, region: int) -> Iterator[tuple[int, int]]:
        """Yield the disk offset and length, in bytes, of each run of the set's blocks in a region. If the disk's last
        region is short, a run may extend beyond the end of the disk.
        """
        for run in re.finditer("1+", f"{self.masks[region]:b}"[::-1]):
            yield region * REGION_BYTES + run.start() * MASK_BLOCK_BYTES, len(run[0]) * MASK_BLOCK_BYTES


class WriteLog:
    """A mapping of a write log, the shared ring with the guest's disk writes. Not thread safe, except for `lost`,
    `copy_left` and collect().
    """

    def __init__(self, fd: int) -> None:
        """Map the log in `fd`, which the caller keeps. Raises NativeError."""
        out = ffi.new("struct ck_write_log **")
        if status := lib.ck_write_log_map(fd, -1, out):
            raise NativeError(
                f"Cannot map the guest's write log: {os.strerror(-status)}. Its disks cannot be replicated. Check this "
                "host's free memory, then restart `checkpointd primary`."
            )
        self._log: CData = ffi.gc(out[0], lib.ck_write_log_free)
        self._state = lib.ck_write_log_state(self._log)
        # One call must list all runs, because the failure of a second one would lose those of the first. Any two
        # adjacent runs exceed one frame, unless the ring wraps between them.
        self._runs = ffi.new("struct ck_run[]", 2 * (self.ring_bytes // FRAME_BYTES + 2))

    @property
    def table(self) -> int:
        """Address of the `struct ck_output` through which a pause closes the open epoch, valid until close()."""
        return int(ffi.cast("uintptr_t", lib.ck_write_log_output(self._log)))

    @property
    def ring_bytes(self) -> int:
        """The capacity for records, in bytes."""
        return int(self._state.ring_bytes)

    @property
    def used(self) -> int:
        """The bytes of records that reclaim() has not freed yet, including those that take() has returned."""
        return int(self._state.head - self._state.tail)

    @property
    def untaken(self) -> int:
        """Bytes of records that take() has not returned."""
        return int(self._state.head - lib.ck_write_log_taken(self._log))

    @property
    def head(self) -> int:
        """The position of the next record, in bytes since the log was created."""
        return int(self._state.head)

    @property
    def tail(self) -> int:
        """The position of the oldest record that reclaim() has not freed, in bytes since the log was created."""
        return int(self._state.tail)

    @property
    def waiting(self) -> bool:
        """Whether the process that logs the guest's writes is waiting for reclaim() to free space."""
        return bool(self._state.waiting)

    @property
    def waiting_address(self) -> int:
        """Address of the uint64_t flag that is set while disk writes wait for space in the log, valid until close()."""
        return int(ffi.cast("uintptr_t", ffi.addressof(self._state, "waiting")))

    def renew_backpressure(self, *, suspending: bool = False, mirror_limit: int | None = None) -> None:
        """Make the guest's writes wait when the log is nearly full, so that it does not overflow. Expires after
        LEASE_TIMEOUT s. `suspending`: leave room for the writes in flight, which must complete before a suspend.
        `mirror_limit`: a lower limit in bytes, half of which requests an epoch.
        """
        limit = self.ring_bytes * SOFT_LIMIT
        if suspending:
            limit = max(limit, self.used + self.ring_bytes * SUSPEND_RESERVE)
        self._state.soft_limit = round(limit)
        self._state.mirror_limit = 0 if suspending else min(mirror_limit or 0, round(limit))
        self._state.lease_end_ns = time.monotonic_ns() + round(LEASE_TIMEOUT * 1e9)

    def end_backpressure(self) -> None:
        """Stop making the guest's writes wait for space. A full log then overflows."""
        self._state.lease_end_ns = self._state.mirror_limit = 0

    def start(self) -> None:
        """Discard all records and start logging the guest's writes. Raises NativeError if the logging process hangs."""
        _check(lib.ck_write_log_start(self._log, round(WRITER_TIMEOUT * 1e9)))

    def stop(self) -> None:
        """Stop logging the data of writes. The regions that they change are still marked as written."""
        lib.ck_write_log_stop(self._log)

    def close_epoch(self) -> int:
        """End the log's current epoch without pausing the guest, and return its number. Later writes go to the next."""
        return close_epoch(self.table)

    def take(self, closed: int) -> tuple[list[memoryview], int]:
        """Return the records of the epochs up to number `closed` that no earlier call has returned, and a position to
        pass to reclaim(). The records are views of the shared memory, each of at most FRAME_BYTES, valid until
        reclaim(). Data that a later record overwrites is omitted, so all views must be applied atomically.

        Raises WriteLogOverflowError, and NativeError if the process that logs the writes is stalled.
        """
        runs = self._runs
        count = lib.ck_write_log_take(self._log, closed, runs, len(runs), FRAME_BYTES, round(WRITER_TIMEOUT * 1e9))
        _check(count)
        lib.ck_write_records_merge(runs, count)
        pieces = [memoryview(ffi.buffer(run.records, run.bytes)) for run in runs[0:count] if run.bytes]
        return pieces, int(lib.ck_write_log_taken(self._log))

    def reclaim(self, mark: int) -> None:
        """Free the log's records up to `mark`, a position that take() has returned. Their views become invalid."""
        lib.ck_write_log_reclaim(self._log, mark)

    @property
    def lost(self) -> bool:
        """Whether records are missing, because the ring was full without backpressure. Reset by start()."""
        return bool(self._state.lost)

    @property
    def copy_left(self) -> int:
        """The bytes of disk content that a resync has requested (Disks.copy()) and that are not in the log yet."""
        return int(self._state.copy_left)

    @copy_left.setter
    def copy_left(self, left: int) -> None:
        """Store how many bytes a resync has yet to copy into the log. Only the process that serves the disks may."""
        self._state.copy_left = left

    @property
    def sessions(self) -> list[int]:
        """The IDs of the last few sessions that have used this log, the current one first. An interrupted sync can be
        resumed from this log's epoch numbers only if its session (ResumePoint.session) is among them.
        """
        return [session for session in self._state.sessions if session]

    @sessions.setter
    def sessions(self, sessions: Sequence[int]) -> None:
        """Store the IDs of the sessions that have used this log, the current one first. Only CK_SESSIONS are kept."""
        self._state.sessions = [*sessions, *[0] * lib.CK_SESSIONS][: lib.CK_SESSIONS]

    @property
    def copy_allowance(self) -> int:
        """How many more bytes of the disks a resync may copy into the log before it pauses (see pause_copy_at())."""
        return max(0, self._state.copy_left - self._state.copy_stop)

    def pause_copy_at(self, left: int) -> None:
        """Make a resync stop copying disk content into the log once only `left` bytes remain. 0: no such limit."""
        self._state.copy_stop = left

    def mark_lost(self) -> None:
        """Set `lost`, because the guest's writes bypass the log from now on. The primary then treats every epoch as
        incomplete until the next start().
        """
        self._state.lost = 1

    @property
    def failed(self) -> list[int]:
        """The disks from whose volumes the guest may have received an I/O error since clear_failed()."""
        return [disk for disk in range(self.disks) if self._state.failed[disk]]

    def mark_failed(self, disk: int) -> None:
        """Add a disk to `failed`. Any thread or process may call this."""
        self._state.failed[disk] = 1

    def clear_failed(self) -> None:
        """Clear the list of disks that have had I/O errors (`failed`). Call this only once the standby has no replica
        from before those errors.
        """
        self._state.failed = [0] * lib.CK_DISKS_MAX

    @property
    def refused_reads(self) -> int:
        """The number of the guest's reads that have failed on a volume, and were then refused by the NBD server."""
        return int(self._state.refused_reads)

    @property
    def io_steps(self) -> int:
        """A counter that an embedded guest's host increments before and after each call to its storage. It is odd while
        a call is in progress.
        """
        return int(self._state.io_steps)

    @property
    def io_error(self) -> int:
        """The errno of the request that an embedded guest's host is retrying; 0: there is none."""
        return int(self._state.io_error)

    def mark_all(self, disk: int) -> None:
        """Mark all regions of a disk as written in the open epoch. No write may be logged concurrently."""
        first, count = self._state.first_region[disk], self.regions(disk)
        lib.ck_write_log_fill_masks(self._log, first, count)
        epochs = ffi.buffer(lib.ck_write_log_regions(self._log)[first : first + count])
        memoryview(epochs)[:] = struct.pack("Q", self._state.open_epoch) * count

    def mark(self, disk: int, regions: Sequence[int]) -> None:
        """Mark these regions of a disk as written in the open epoch. This is needed for regions whose writes may bypass
        the log until a resync has copied them.
        """
        epochs, first = lib.ck_write_log_regions(self._log), self._state.first_region[disk]
        for region in regions:
            lib.ck_write_log_fill_masks(self._log, first + region, 1)
        marked = 0
        # Repeat if the epoch closes meanwhile: the writer may have stored the next number, which must not be lowered.
        while marked != self._state.open_epoch:
            marked = self._state.open_epoch
            for region in regions:
                epochs[first + region] = marked

    @property
    def disks(self) -> int:
        """The number of disks."""
        return int(self._state.nr_disks)

    @property
    def sizes(self) -> list[int]:
        """The size of each disk, in bytes."""
        return [*self._state.disk_bytes[0 : self.disks]]

    def regions(self, disk: int) -> int:
        """Return how many regions a disk has. The last one may be shorter than the others."""
        return int(-(-self._state.disk_bytes[disk] // REGION_BYTES))

    def written_after(self, disk: int, closed: int, first: int = 0, count: int | None = None) -> bytes:
        """Return a byte for each region of a disk: 1 if it was written to after the epoch `closed`. If `closed` is 0,
        all regions count as written. `first` and `count` restrict the range of regions.
        """
        count = self.regions(disk) - first if count is None else count
        bitmap = ffi.new("uint8_t[]", count)
        lib.ck_write_log_written(self._log, closed, self._state.first_region[disk] + first, count, bitmap)
        return bytes(ffi.buffer(bitmap))

    def collect(self, disk: int, blocks: WrittenBlocks, *, clear: bool) -> None:
        """Add to `blocks` the blocks of a disk that were written, or marked as written, since the last call with
        `clear=True`. The latest of these writes may not have reached the volume yet.
        """
        first, count = self._state.first_region[disk], self.regions(disk)
        assert len(blocks.masks) == count, "the set is for this disk"
        lib.ck_write_log_collect(self._log, first, count, clear, blocks.masks, blocks.bitmap)

    @property
    def synced(self) -> SyncedEpoch | None:
        """The last epoch that the secondary has reported to be on stable storage, or None. An earlier primary may have
        stored it.
        """
        stored = self._state.synced
        session = bytes(ffi.buffer(stored.session))
        return SyncedEpoch(session, stored.epoch, stored.closed) if any(session) else None

    @synced.setter
    def synced(self, synced: SyncedEpoch | None) -> None:
        stored = self._state.synced
        stored.session = bytes(16)  # first, so that a crash here leaves the entry unset
        if synced is not None:
            stored.epoch, stored.closed = synced.epoch, synced.closed
            stored.session = synced.session

    def close(self) -> None:
        """Unmap the log. Idempotent. The views from take() become invalid."""
        ffi.release(self._log)


def extents(piece: memoryview) -> Iterator[tuple[int, int, int]]:
    """Yield disk, offset and length in bytes of each record in a piece from WriteLog.take()."""
    at = 0
    while at < len(piece):
        disk, zeros, offset, length = _RECORD.unpack_from(piece, at)
        at += _RECORD.size + (0 if zeros else length)
        yield disk, offset, length


def pack_records(disk: int, offset: int, data: memoryview) -> bytes:
    """Encode `data` as the records of a WRITES payload. `data`: whole sectors, at byte `offset` of the disk. Pieces of
    64 KiB that are all zero are encoded without their data.
    """
    records: list[bytes | memoryview] = []
    for at in range(0, len(data), len(_ZEROS)):
        piece = data[at : at + len(_ZEROS)]
        is_zero = _ZEROS.startswith(piece)
        records += _RECORD.pack(disk, is_zero, offset + at, len(piece)), b"" if is_zero else piece
    return b"".join(records)


def check_records(records: ReadableBuffer, sizes: list[int]) -> str | None:
    """Validate an untrusted WRITES payload for disks of these `sizes` (bytes). Returns a description of the defect, for
    a FrameError, or None.
    """
    view, record = ffi.from_buffer("uint8_t[]", records), ffi.new("struct ck_write *")
    if not (fault := lib.ck_write_records_check(view, len(view), sizes, len(sizes), record)):
        return None
    write = f"{record.bytes} bytes at {record.offset} of disk {record.disk}"
    return f"has a write of {write} that {ffi.string(fault).decode()}"


def _check(status: int) -> None:
    if status == -errno.ENODATA:
        raise WriteLogOverflowError(
            "The write log is incomplete, because replication was interrupted. A disk resync follows. No action is "
            "needed."
        )
    if status < 0:
        raise NativeError(
            "The process that logs the guest's disk writes is stalled in a write. The checkpoint is retried "
            "automatically. If this persists, check this host's load and the kernel log."
        )
