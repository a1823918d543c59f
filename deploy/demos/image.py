"""Reads a plain libxc image, page by page."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from checkpointd.util.errors import StreamError
from checkpointd.wire.stream.bodies import PageData
from checkpointd.wire.stream.file_io import read_chunks
from checkpointd.wire.stream.reader import Record, StreamReader
from checkpointd.wire.stream.records import Layer, RecordType
from checkpointd.wire.stream.verify import Shape, Verifier
from checkpointd.wire.stream.writer import encode


@dataclass(frozen=True, slots=True)
class ImageMetadata:
    """The parts of an image other than its pages."""

    static: bytes  # headers, static records, STATIC_DATA_END, as write_image() took them
    tail: bytes  # all other records except PAGE_DATA and END, complete and padded
    entries: int  # number of pfn words, including repeated pfns


def read_image(path: str | Path, on_page: Callable[[int, int, memoryview | None], None]) -> ImageMetadata:
    """Read an image: call on_page(pfn, type, page) for each page, in stream order, and return the rest. `page` is None
    if pages of this type have no data.

    If a pfn is repeated, its last page is valid. Raises StreamError unless the file is a complete, valid, plain libxc
    stream. The pages passed to on_page must then be discarded.
    """
    reader, verifier = StreamReader(), Verifier()
    static, tail = bytearray(), bytearray()
    part = static
    entries = 0
    for chunk in read_chunks(str(path)):
        for event in reader.feed(chunk):
            verifier.event(event)
            if not verifier.report.ok:
                raise StreamError(f"{path}: {verifier.report.findings[-1]}")
            content = event.content
            kind = content.type if isinstance(content, Record) else None
            if isinstance(content, Record) and kind == RecordType.PAGE_DATA:
                part = tail
                for pfn, page_type, page in PageData.unpack(content.body):
                    on_page(pfn, page_type, page)
                    entries += 1
            elif kind != RecordType.END:
                for data in encode(content):
                    part += data
                if kind == RecordType.STATIC_DATA_END:
                    part = tail
    reader.finish()
    report = verifier.finish(reader)
    if not report.ok:
        raise StreamError(f"{path}: {report.findings[-1]}")
    if report.formats != [Layer.LIBXC] or report.shape is not Shape.PLAIN:
        formats = " in ".join(reversed(report.formats))
        raise StreamError(f"{path}: not a plain libxc image, but a {report.shape} stream ({formats})")
    return ImageMetadata(bytes(static), bytes(tail), entries)
