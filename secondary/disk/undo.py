"""The undo log: the previous content of every sector that a resync changes, so that the resync can be rolled back.

The log is a file of *records*, each padded to full blocks: a header, a table of extents, and their previous data. Zeros
take no data. Sectors that the resync rewrites with the same content are not logged.

The log does not describe itself. The journal's superblock has its length and a digest chained over all records, and is
written after the log is synced and before the volumes are. So a torn record is never within the valid length,
and a log that was truncated, replaced or damaged is detected.

A sector may be logged more than once. The rollback applies the records in reverse order, so the oldest content wins.
"""

from __future__ import annotations

import errno
import hashlib
import struct
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

from checkpointd.devices.block.journal_superblock import BLOCK, UndoEnd
from checkpointd.devices.block.write_set import ENTRY, RUN, Extent, WriteSet
from checkpointd.wire.frames import BytesLike

if TYPE_CHECKING:
    from checkpointd.secondary.disk.files import File, LogFile

_HEADER: Final = struct.Struct("<QQ")  # extents, bytes of the record
_DIGEST_SIZE: Final = 32  # bytes of UndoEnd.digest
_RECORD: Final = RUN  # bytes; a record is written once it has this size, which bounds the memory that save() needs
_RECORD_MAX: Final = 4 * RUN  # bytes; a record grows past _RECORD by one run of writes at most
# MiB of the disks for which the logged sectors are remembered, so that a guest's repeated writes to the same sectors do
# not fill the log. Each takes up to 500 bytes of memory. Forgetting one only costs a duplicate in the log.
LOGGED_MIB_MAX: Final = 8192


class UndoLostError(Exception):
    """The undo log cannot roll a resync back: it is full or damaged, or a volume's previous content is unreadable."""


class UndoLog:
    """The undo log of one guest. Only one thread at a time may use it."""

    def __init__(self, file: LogFile, volumes: Mapping[str, File], progressed: Callable[[], object]) -> None:
        """Start an empty log in `file` for the `volumes`, by disk. save() calls `progressed` after each MiB or less."""
        self.file = file
        self.end = UndoEnd()  # of the records that are on stable storage
        self._volumes, self._progressed = volumes, progressed
        self._disks = sorted(volumes)
        self._logged: dict[tuple[str, int], int] = {}  # by disk and MiB, a bit for each sector; least recent first

    def save(self, writes: WriteSet) -> None:
        """Append the data that `writes` will overwrite to the log, and sync it. Before applying the writes, the caller
        has to store the log's new `end` in the journal's superblock.

        Raises UndoLostError or OSError. Do not call save() again after either, except after clear().
        """
        end, previous = self.end, WriteSet()
        for disk, offset, data in writes.runs():
            for extent in self._overwritten(disk, offset, data):
                previous.add(disk, extent)
            self._progressed()
            if _size_of(previous) >= _RECORD:
                end, previous = self._append(end, previous), WriteSet()
        if previous.count:
            end = self._append(end, previous)
        if end != self.end:
            self.file.sync()
            self.end = end

    def check_length(self) -> None:
        """Raise UndoLostError if the log's file is shorter than the records written to it, as after its removal."""
        if self.file.size < self.end.length:
            raise UndoLostError(f"{self.file.name} was removed or truncated")

    def rollback(self, limit: int) -> Iterator[WriteSet]:
        """Yield the writes that restore the volumes, to be applied in this order, in sets of about `limit` bytes.

        Raises OSError, or UndoLostError before the first set if the log is damaged.
        """
        self.check_length()
        places, found = [], UndoEnd()
        while found.length < self.end.length:
            places.append(found.length)
            found = _extended(found, self._read(found.length))
        if found != self.end:
            raise UndoLostError(f"{self.file.name} is damaged")
        writes, size = WriteSet(), 0
        for at in reversed(places):
            record = self._read(at)
            writes.update(self._parse(record))
            size += len(record)
            if size >= limit or not at:
                yield writes
                writes, size = WriteSet(), 0

    def clear(self) -> None:
        """Empty the log and free its space. No superblock on stable storage may depend on it. Raises OSError."""
        self.end = UndoEnd()
        self._logged.clear()
        self.file.clear()

    def _overwritten(self, disk: str, offset: int, data: BytesLike) -> Iterator[Extent]:
        """Yield the present content of the sectors that a write changes, except those known to be logged."""
        volume = self._volumes[disk]
        try:
            old = volume.read(offset, len(data))
        except OSError as error:  # only the write can repair a bad sector
            raise UndoLostError(f"{volume.name} cannot be read ({error.strerror})") from error
        new, sector = bytes(data), volume.sector
        if old == new:
            return
        zeros = bytes(sector)
        spans: list[tuple[int, int, bool]] = []  # start and end in `old`, and whether it is all zeros
        for at in range(0, len(old), sector):
            content = old[at : at + sector]
            if content == new[at : at + sector] or not self._remember(disk, offset + at, sector):
                continue
            blank = content == zeros
            start = spans.pop()[0] if spans and spans[-1][1:] == (at, blank) else at
            spans.append((start, at + sector, blank))
        for start, end, blank in spans:
            yield Extent(offset + start, offset + end, None if blank else old[start:end])

    def _remember(self, disk: str, offset: int, sector: int) -> bool:
        """Note in memory that the log has the old content of the `sector` bytes at `offset`. Return False if known."""
        key, bit = (disk, offset // RUN), 1 << offset % RUN // sector
        logged = self._logged.pop(key, 0)
        self._logged[key] = logged | bit
        if len(self._logged) > LOGGED_MIB_MAX:
            del self._logged[next(iter(self._logged))]
        return not logged & bit

    def _append(self, end: UndoEnd, previous: WriteSet) -> UndoEnd:
        """Write one record at `end`, and return the new end."""
        length = -(-_size_of(previous) // BLOCK) * BLOCK
        if end.length + length > self.file.limit:
            raise UndoLostError("the undo log has reached its limit (disk-undo-log)")
        record = b"".join([_HEADER.pack(previous.count, length), *previous.serialize(self._disks)]).ljust(length, b"\0")
        try:
            self.file.write(end.length, record)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise UndoLostError(f"the file system of {self.file.name} is almost full") from error
            raise
        return _extended(end, record)

    def _read(self, at: int) -> bytes:
        """Return the undo log's record at the byte offset `at`, without verifying its digest."""
        _, length = _HEADER.unpack_from(self.file.read(at, BLOCK))
        if length % BLOCK or not 0 < length <= min(_RECORD_MAX, self.end.length - at):
            raise UndoLostError(f"{self.file.name} is damaged")
        return self.file.read(at, length)

    def _parse(self, record: bytes) -> WriteSet:
        count, _ = _HEADER.unpack_from(record)
        at = _HEADER.size + count * ENTRY.size
        writes = WriteSet()
        for index, has_data, start, end in ENTRY.iter_unpack(record[_HEADER.size : at]):
            writes.add(self._disks[index], Extent(start, end, record[at : at + end - start] if has_data else None))
            at += (end - start) * has_data
        return writes


def _size_of(previous: WriteSet) -> int:
    """Return the bytes that an undo log record with the `previous` data takes, without its padding."""
    return _HEADER.size + previous.count * ENTRY.size + previous.size


def _extended(end: UndoEnd, record: bytes) -> UndoEnd:
    chain = hashlib.blake2b(end.digest, digest_size=_DIGEST_SIZE)
    chain.update(record)
    return UndoEnd(end.length + len(record), chain.digest())
