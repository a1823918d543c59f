"""The overlay log: the disk writes of a secondary VM whose output was acknowledged, on stable storage
(docs/design/disks.md).

The log is a series of records. Each has the VM's writes to all disks since the previous one, so each prefix of the log
is a crash-consistent state of the VM's disks. A record consists of a header, a table of extents, their data, padding
to a block, and a digest.

The records apply to one *version* of the volumes (Superblock.version). The journal write that makes the next checkpoint
durable begins another version, and thereby discards the log atomically. The next log starts at offset 0 again.

The digests form a chain that starts with the version and the journal's random name. So the log ends at a torn record,
and neither the remains of an earlier log nor data that the guest has written can continue it.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from checkpointd.devices.block.journal_superblock import BLOCK
from checkpointd.devices.block.write_set import ENTRY, Extent, WriteSet

if TYPE_CHECKING:
    from checkpointd.secondary.disk.files import LogFile

_DIGEST: Final = hashlib.sha256().digest_size
# The previous record's digest, the record's length in bytes, its number of extents, and its time in s since 1970.
_HEAD: Final = struct.Struct(f"<{_DIGEST}sQQd")


class OverlayLog:
    """The overlay log of one journal. Only one thread at a time may call the methods. Any may read the attributes."""

    def __init__(self, file: LogFile | None, store: str, version: int) -> None:
        """Start an empty log in `file`; with None, nothing is logged. Its records are valid only for the journal named
        `store` (DiskStore.name), and for the disk content that this journal's superblock numbers `version`.
        """
        self.file = file
        self._store = store
        self.begin(version)

    def begin(self, version: int) -> None:
        """Discard the logged writes without I/O, and start an empty log for `version` of the volumes: the number in the
        journal's superblock that identifies the disk content on top of which the log's writes apply.
        """
        self.version = version
        self.length = 0  # bytes that append() has written
        self.in_use = False  # the file may have records of this version, also from an earlier process
        self.error = ""  # why an append() has failed
        self._origin = self._last = hashlib.sha256(f"{self._store} {version}".encode()).digest()

    def detect_records(self) -> None:
        """Set `in_use` if the log file has records that apply to the volumes' current content, and otherwise free its
        space. Call this once the journal is recovered.
        """
        if (file := self.file) is None or file.size < BLOCK:
            return
        self.in_use = True
        with suppress(OSError):  # read() reports it, and the next checkpoint needs no log
            self.in_use = file.read(0, BLOCK).startswith(self._origin)
            if not self.in_use:
                file.clear()

    def append(self, writes: WriteSet, disks: Iterable[str], when: float) -> None:
        """Durably add a record, or set `error`. After an error nothing is added, because the log must have no gap.
        `disks` names all disks of the guest. `when` is the time at which the VM's disks had this state, in s since
        1970.
        """
        if self.file is None or self.error or not writes.count:
            return
        length = -(-(_HEAD.size + writes.count * ENTRY.size + writes.size + _DIGEST) // BLOCK) * BLOCK
        record = bytearray(_HEAD.pack(self._last, length, writes.count, when))
        for piece in writes.serialize(sorted(disks)):
            record += piece
        record += bytes(length - _DIGEST - len(record))
        record += (digest := hashlib.sha256(record).digest())
        self.in_use = True
        try:
            self.file.write(self.length, memoryview(record))
            self.file.sync()
        except OSError as error:
            self.error = f"Cannot write the overlay log {self.file.name}: {error.strerror}. Check its file system."
        else:
            self.length, self._last = self.length + length, digest

    def read(self, sizes: Mapping[str, int]) -> tuple[WriteSet, float]:
        """Return all logged writes, merged and cut to the disks' `sizes`, and the time of the last record (0 if there
        is none). Raises OSError.
        """
        writes, when = WriteSet(), 0.0
        for record in self._records():
            when = _parse(record, sizes, writes)
        return writes, when

    def each_record(self, sizes: Mapping[str, int]) -> Iterator[WriteSet]:
        """Yield the writes of each record in the log, oldest first, cut to the disks' `sizes`. Raises OSError."""
        for record in self._records():
            _parse(record, sizes, writes := WriteSet())
            yield writes

    def _records(self) -> Iterator[bytes]:
        file, at, last = self.file, 0, self._origin
        while file is not None and at + BLOCK <= file.size:
            previous, length, _, _ = _HEAD.unpack_from(file.read(at, BLOCK))
            if previous != last or length % BLOCK or not 0 < length <= file.size - at:
                return
            record = file.read(at, length)
            last = hashlib.sha256(memoryview(record)[:-_DIGEST]).digest()
            if not record.endswith(last):
                return
            yield record
            at += length

    def close(self) -> None:
        if self.file is not None:
            self.file.close()


def _parse(record: bytes, sizes: Mapping[str, int], writes: WriteSet) -> float:
    """Add the writes of a record to `writes`, and return its time."""
    _, _, count, when = _HEAD.unpack_from(record)
    names, at = sorted(sizes), _HEAD.size + count * ENTRY.size
    for place, has_data, start, end in ENTRY.iter_unpack(record[_HEAD.size : at]):
        extent = Extent(start, end, record[at : at + end - start] if has_data else None)
        at += len(extent.data or b"")
        if start < (size := sizes[names[place]]):  # a later session may have shrunk the disk
            writes.add(names[place], extent.cut(start, min(end, size)))
    return float(when)
