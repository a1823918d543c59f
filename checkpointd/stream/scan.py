"""Finds where the whole epochs of a recorded stream end.

A recording may be cut off anywhere, because its writer or the writer's host has died. Only the headers of records are
read here, and their bodies are skipped, so that memory is bounded and a file of many GiB takes seconds.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import TYPE_CHECKING, BinaryIO

from checkpointd.stream.libxl import XL_MAGIC, LibxlHeader, LibxlType
from checkpointd.stream.reader import Reader
from checkpointd.stream.records import RECORD_HEADER, RECORD_MAX, DomainHeader, RecordType, padding_of
from checkpointd.util.errors import StreamError

if TYPE_CHECKING:
    from collections.abc import Iterator

_HEADERS_READ = 4096  # bytes of one read; the headers are a few KiB
_EMULATOR = (LibxlType.EMULATOR_XENSTORE_DATA, LibxlType.EMULATOR_CONTEXT)


@dataclass(frozen=True, slots=True)
class Survey:
    """What survey() has found in a file."""

    octets: int  # size of the file in bytes
    epochs: int  # how many whole epochs it has
    end: int  # position behind the last whole epoch; 0: there is none
    plain: bool  # the file has no epochs, but one image closed by END, as `xl save` makes it


def survey(file: BinaryIO) -> Survey:
    """Count the whole epochs in a file. Raises StreamError if it is no stream of xl, libxl or libxc, or is several."""
    walk = _Walk(file)
    epochs = end = 0
    for end in walk.epochs():  # noqa: B007 - the last one is kept
        epochs += 1
    if (at := walk.next_file()) is not None:
        raise StreamError(
            f"another recording or image begins at byte {at}. Take the one that you want: `head -c {at}` gives the "
            f"first, `tail -c +{at + 1}` what follows it"
        )
    return Survey(walk.size, epochs, end, plain=walk.closed and not epochs)


def whole_epochs(file: BinaryIO) -> Iterator[int]:
    """Yield the position behind each whole epoch: behind its CHECKPOINT_END, or behind CHECKPOINT if no libxl stream is
    around the libxc stream. Raises StreamError if the file is no stream of xl, libxl or libxc.
    """
    return _Walk(file).epochs()


class _CutError(Exception):
    """The records end here; whatever follows is no record."""


class _Walk:
    """Walks from record to record. Anything that is no record counts as the end of the file: a power failure may leave
    a tail of zeros, which read as END records of no epoch.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.size = file.seek(0, os.SEEK_END)
        self.closed = False  # by the outermost END, which is the last record of the file
        self._at = 0

    def epochs(self) -> Iterator[int]:
        try:
            framed = self._headers()
            while self._libxc_records() == RecordType.CHECKPOINT:
                if framed and self._libxl_records() != LibxlType.CHECKPOINT_END:
                    return
                yield self._at
            self.closed = not framed or self._libxl_records() == LibxlType.END
            self.closed &= self._at == self.size
        except _CutError:
            return

    def next_file(self) -> int | None:
        """Return the position where another file was appended to this one; None: none can be seen. Call this once
        epochs() has ended.
        """
        self._file.seek(self._at)
        return self._at if self._at and self._file.read(len(XL_MAGIC)) == XL_MAGIC else None

    def _headers(self) -> bool:
        """Skip all headers up to the domain header, and return whether a libxl stream is around the libxc stream."""
        reader, framed = Reader(), False
        self._file.seek(0)
        while piece := self._file.read(_HEADERS_READ):
            for event in reader.feed(piece):
                framed |= isinstance(event.content, LibxlHeader)
                if isinstance(event.content, DomainHeader):
                    self._at = event.position.offset + DomainHeader.FORMAT.size
                    return framed
        raise _CutError

    def _libxc_records(self) -> int:
        """Skip libxc's records up to the next CHECKPOINT or END, that one included, and return its type."""
        while (kind := self._record()) not in (RecordType.CHECKPOINT, RecordType.END):
            if kind not in tuple(RecordType):
                raise _CutError
        return kind

    def _libxl_records(self) -> int:
        """Skip libxl's records between two epochs, or at the end, and return the type of the last one."""
        while (kind := self._record()) in _EMULATOR:
            pass
        return kind

    def _record(self) -> int:
        """Skip the next record, and return its type. Raises _CutError if the record is not whole."""
        self._file.seek(self._at)
        head = self._file.read(RECORD_HEADER.size)
        if len(head) < RECORD_HEADER.size:
            raise _CutError
        kind, length = RECORD_HEADER.unpack(head)
        end = self._at + RECORD_HEADER.size + length + padding_of(length)
        if length > RECORD_MAX or end > self.size:
            raise _CutError
        self._at = end
        return int(kind)
