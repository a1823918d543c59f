"""Decodes the payloads of WRITES, RESYNC and UNCHANGED frames (docs/reference/wire-protocol.md, section 7). Pure."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple, TypeAlias

from checkpointd.devices.block.capture.out_of_sync import RegionRange
from checkpointd.devices.block.tracking.baseline import region_count
from checkpointd.wire.frames import RESYNC_ENTRY, UNCHANGED_ENTRY, BytesLike

ZEROS: Final = 1  # CK_WRITE_ZEROS; this and the following constants are from csrc/write_log.h
DATA_MAX: Final = 512 << 10  # bytes of data in one record
SECTOR: Final = 512  # bytes; the unit of a guest's writes
_RECORD: Final = struct.Struct("<IIQQQ")  # disk, flags, offset, length, epoch


# The disk's index in DomainInfo.disks, flags, offset and length in bytes, epoch in the write log's numbering, and data
# (None: zeros). A plain tuple, because creating a named one would take longer than decoding the record.
WriteRecord: TypeAlias = "tuple[int, int, int, int, int, BytesLike | None]"


class UnchangedRegion(NamedTuple):
    """A region that the primary omits from a resync."""

    disk: int  # index in DomainInfo.disks
    region: int
    digest: bytes  # of the primary's content


def split_unchanged(payload: BytesLike) -> list[UnchangedRegion]:
    """Return the entries of an UNCHANGED payload."""
    return [UnchangedRegion(*entry) for entry in UNCHANGED_ENTRY.iter_unpack(payload)]


def split_resync(payload: BytesLike) -> list[RegionRange]:
    """Return the entries of a RESYNC payload."""
    return [RegionRange(*entry) for entry in RESYNC_ENTRY.iter_unpack(payload)]


def resync_fault(payload: BytesLike, disks: Mapping[str, int]) -> str | None:
    """Like fault(), for a RESYNC payload."""
    sizes, last = [*disks.values()], (0, 0)
    for disk, first, end in split_resync(payload):
        if disk >= len(sizes) or not first <= end <= region_count(sizes[disk]) or (disk, first) < last:
            return f"names regions {first} to {end} of disk {disk}, which do not exist or are out of order"
        last = disk, end
    return None


def split(payload: BytesLike) -> Iterator[WriteRecord]:
    """Yield the records of a WRITES payload. The last one may be truncated, which fault() detects."""
    view = memoryview(payload)
    at = 0
    while at < len(view):
        disk, flags, offset, length, epoch = _RECORD.unpack_from(view, at)
        at += _RECORD.size
        data = None
        if not flags & ZEROS:
            data = view[at : at + length]
            at += length
        yield disk, flags, offset, length, epoch, data


def fault(payload: BytesLike, disks: Mapping[str, int]) -> str | None:
    """Return the `problem` of a FrameError if a WRITES payload is malformed. `disks`: the size of each disk."""
    sizes = [*disks.values()]
    last = 0
    for disk, flags, offset, length, epoch, data in split(payload):
        if flags & ~ZEROS:
            return f"has flags {flags:#x}"
        if disk >= len(sizes):
            return f"names disk {disk} of {len(sizes)}"
        if offset % SECTOR or length % SECTOR or not length:
            return f"has {length} bytes at {offset}, which are not aligned to sectors"
        if offset + length > sizes[disk]:
            return f"has {length} bytes at {offset} of a disk of {sizes[disk]}"
        if data is not None and not len(data) == length <= DATA_MAX:
            return f"has a write of {length} bytes with {len(data)} bytes of data"
        if epoch < last:
            return f"has a write of epoch {epoch} after one of epoch {last}"
        last = epoch
    return None
