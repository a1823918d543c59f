"""Writes streams: headers, padded records, and plain images.

Pages are not copied, but written in many small chunks. So the file should be buffered, as by open(path, "wb"). A caller
that writes to a raw descriptor must handle short writes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol

from checkpointd.util.errors import StreamError
from checkpointd.wire.stream.bodies import page_data_head
from checkpointd.wire.stream.reader import Content, Record
from checkpointd.wire.stream.records import (
    BATCH_MAX,
    HEADERS_SIZE,
    IMAGE_MARKER,
    OPTIONAL,
    PAGE_SIZE,
    RECORD_HEADER,
    RECORD_MAX,
    TYPE_SHIFT,
    TYPES_WITH_DATA,
    BytesLike,
    DomainHeader,
    ImageHeader,
    PageType,
    RecordType,
    padding_of,
    split_records,
)

_KNOWN_TYPES = frozenset(PageType)


class Sink(Protocol):
    def write(self, data: BytesLike, /) -> object: ...


def headers(domain_type: int, *, version: int = 3, xen: tuple[int, int] = (4, 17)) -> bytes:
    """Return the image header and domain header (40 bytes) as a sender on version `xen` of Xen writes them."""
    domain = DomainHeader(domain_type, xen_major=xen[0], xen_minor=xen[1])
    return ImageHeader(version).pack() + domain.pack()


def record_header(record_type: int, length: int) -> bytes:
    """Return the 8 bytes that begin a record. `length` is that of the body, without padding. Raises StreamError if the
    padded body would exceed RECORD_MAX bytes.
    """
    if length + padding_of(length) > RECORD_MAX:
        raise StreamError(f"a record of {length} bytes is over the limit of {RECORD_MAX}")
    return RECORD_HEADER.pack(record_type, length)


def record(record_type: int, body: BytesLike = b"") -> bytes:
    """Return a complete record, which copies its body. libxl's records have the same form."""
    return b"".join(record_parts(record_type, body))


def record_parts(record_type: int, *body: BytesLike) -> Iterator[BytesLike]:
    """Yield the chunks of a complete record, without copying its body."""
    length = sum(part.nbytes if isinstance(part, memoryview) else len(part) for part in body)
    yield record_header(record_type, length)
    yield from body
    yield b"\0" * padding_of(length)


def encode(content: Content) -> Iterator[BytesLike]:
    """Serialize a header or record that the reader has parsed, and yield its bytes in chunks. Padding is zeroed."""
    if isinstance(content, Record):
        yield from record_parts(content.type, content.body)
    else:
        yield content.pack()


def write_image(
    file: Sink, static_records: BytesLike, pages: Iterable[tuple[Sequence[int], BytesLike]], tail: BytesLike
) -> int:
    """Write a plain libxc stream of version 3, and return how many bytes it has.

    `static_records`: image header, domain header, static records, STATIC_DATA_END, as they are to appear. `pages`:
    pairs of pfn words and the pages of those words whose type has data, in order; any number of words at a time, which
    are written as PAGE_DATA records of at most BATCH_MAX entries. `tail`: the complete records that follow the pages.

    Raises StreamError, before anything is written, if the static records or the tail are invalid.
    """
    check_static(static_records)
    check_tail(tail)
    written = 0

    def put(*parts: BytesLike) -> None:
        nonlocal written
        for part in parts:
            file.write(part)
            written += len(part)

    put(static_records)
    for words, data in pages:
        view = memoryview(data).cast("B") if len(data) else memoryview(b"")
        for first in range(0, len(words), BATCH_MAX):
            batch = words[first : first + BATCH_MAX]
            size = PAGE_SIZE * sum(_has_data(word) for word in batch)
            if size > len(view):
                raise StreamError(f"{len(words)} pfn words, but too few pages: {len(data)} bytes")
            put(*record_parts(RecordType.PAGE_DATA, page_data_head(batch), view[:size]))
            view = view[size:]
        if len(view):
            raise StreamError(f"{len(words)} pfn words, but {len(view)} bytes of pages too many")
    put(tail, record(RecordType.END))
    return written


def _has_data(word: int) -> bool:
    kind = word >> TYPE_SHIFT
    if kind not in _KNOWN_TYPES:
        raise StreamError(f"pfn word {word:#x} has the reserved type {kind}")
    return kind in TYPES_WITH_DATA


def check_static(static_records: BytesLike) -> None:
    if bytes(static_records[:8]) != IMAGE_MARKER or len(static_records) < HEADERS_SIZE:
        raise StreamError("the static records do not begin with the image and domain header")
    split = split_records(memoryview(static_records)[HEADERS_SIZE:])
    if not split or split[-1][0] != RecordType.STATIC_DATA_END:
        raise StreamError("the static records do not end with STATIC_DATA_END")


def check_tail(tail: BytesLike) -> None:
    for record_type, _ in split_records(tail):
        if record_type in (RecordType.END, RecordType.CHECKPOINT) or record_type & OPTIONAL:
            raise StreamError(f"a record of type {record_type:#x} is not allowed in the tail")
