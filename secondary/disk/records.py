"""Decodes the payloads of WRITES and UNCHANGED frames (docs/reference/wire-protocol.md, section 7). Pure."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final, NamedTuple

from checkpointd.wire.frames import UNCHANGED_ENTRY

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from checkpointd.wire.frames import BytesLike

ZEROS: Final = 1  # CK_WRITE_ZEROS; this and the following constants are from csrc/write_log.h
DATA_MAX: Final = 512 << 10  # bytes of data in one record
SECTOR: Final = 512  # bytes; the unit of a guest's writes
_RECORD: Final = struct.Struct("<IIQQQ")  # disk, flags, offset, length, epoch


class WriteRecord(NamedTuple):
    disk: int  # index in DomainInfo.disks
    flags: int
    offset: int  # bytes, as is `length`
    length: int
    epoch: int  # in the write log's numbering
    data: BytesLike | None  # None: zeros


class UnchangedRegion(NamedTuple):
    """A region that the primary omits from a resync."""

    disk: int  # index in DomainInfo.disks
    region: int
    digest: bytes  # of the primary's content


def split_unchanged(payload: BytesLike) -> list[UnchangedRegion]:
    """Return the entries of an UNCHANGED payload."""
    return [UnchangedRegion(*entry) for entry in UNCHANGED_ENTRY.iter_unpack(payload)]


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
        yield WriteRecord(disk, flags, offset, length, epoch, data)


def fault(payload: BytesLike, disks: Mapping[str, int]) -> str | None:
    """Return the `problem` of a FrameError if a WRITES payload is malformed. `disks`: the size of each disk."""
    sizes = [*disks.values()]
    last = 0
    for record in split(payload):
        if record.flags & ~ZEROS:
            return f"has flags {record.flags:#x}"
        if record.disk >= len(sizes):
            return f"names disk {record.disk} of {len(sizes)}"
        if record.offset % SECTOR or record.length % SECTOR or not record.length:
            return f"has {record.length} bytes at {record.offset}, which are not aligned to sectors"
        if record.offset + record.length > sizes[record.disk]:
            return f"has {record.length} bytes at {record.offset} of a disk of {sizes[record.disk]}"
        if record.data is not None and not len(record.data) == record.length <= DATA_MAX:
            return f"has a write of {record.length} bytes with {len(record.data)} bytes of data"
        if record.epoch < last:
            return f"has a write of epoch {record.epoch} after one of epoch {last}"
        last = record.epoch
    return None
