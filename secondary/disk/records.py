"""Reads what a primary has recorded of its guest's writes to disks (docs/reference/wire-protocol.md, section 7).
Pure.
"""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING, Final, NamedTuple

from checkpointd.wire.frames import UNCHANGED_ENTRY

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from checkpointd.wire.frames import BytesLike

ZEROS: Final = 1  # CK_WRITE_ZEROS, as all that follows from csrc/write_log.h
DATA_MAX: Final = 512 << 10  # bytes of data in one record
SECTOR: Final = 512  # bytes; a guest writes whole sectors
_RECORD: Final = struct.Struct("<IIQQQ")  # disk, flags, offset, length, epoch


class WriteRecord(NamedTuple):
    disk: int  # its place in DomainInfo.disks
    flags: int
    offset: int  # bytes, as is `length`
    length: int
    epoch: int  # in the recorder's own count
    data: BytesLike | None  # None: zeros


class UnchangedRegion(NamedTuple):
    """A region that the engine leaves out of a copy."""

    disk: int  # its place in DomainInfo.disks
    region: int
    digest: bytes  # of what the engine has there


def split_unchanged(payload: BytesLike) -> list[UnchangedRegion]:
    """Return the entries of an UNCHANGED payload."""
    return [UnchangedRegion(*entry) for entry in UNCHANGED_ENTRY.iter_unpack(payload)]


def split(payload: BytesLike) -> Iterator[WriteRecord]:
    """Yield the records of a WRITES payload. The last one may be cut short: fault() finds that."""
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
    """Say what is wrong with a WRITES payload; None: nothing. `disks`: the guest's, with the size of each."""
    sizes = [*disks.values()]
    last = 0
    for record in split(payload):
        if record.flags & ~ZEROS:
            return f"has flags {record.flags:#x}"
        if record.disk >= len(sizes):
            return f"names disk {record.disk} of {len(sizes)}"
        if record.offset % SECTOR or record.length % SECTOR or not record.length:
            return f"has {record.length} octets at {record.offset}, which are no whole sectors"
        if record.offset + record.length > sizes[record.disk]:
            return f"has {record.length} octets at {record.offset} of a disk of {sizes[record.disk]}"
        if record.data is not None and not len(record.data) == record.length <= DATA_MAX:
            return f"has a write of {record.length} octets, and {len(record.data)} came"
        if record.epoch < last:
            return f"has a write of epoch {record.epoch} after one of epoch {last}"
        last = record.epoch
    return None
