"""Writes Xen's stream: puts the framing of xl and libxl around libxc records that were staged.

    stream = RemusStream(write)
    stream.begin(config, static_records)
    stream.pages(record); stream.zero(words); stream.unpopulated(words)   # any number, in any order
    stream.end_epoch(context, devices)    # the next epoch's pages may follow
    ...
    stream.end(context, devices)          # or, instead of any epoch: a plain, closed image

    xl header with the configuration, libxl header, LIBXC_CONTEXT,
      static records, { PAGE_DATA ..., context, CHECKPOINT } devices CHECKPOINT_END ...      checkpointed
      static records, PAGE_DATA ..., context, END, devices, libxl's END                      plain

*context* stands for the tail records of an epoch. *devices* is the state of the guest's device model, a complete
EMULATOR_CONTEXT record, which only some guests have.

`xl restore` reads the plain form from a file. `xl migrate-receive -r` reads the checkpointed form from a pipe, and
commits an epoch at its CHECKPOINT_END. This module does no I/O and copies no page: it passes chunks to `write` in
order. Sources: those of writer.py and libxl.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from checkpointd.util.errors import StreamError
from checkpointd.wire.stream.bodies import page_data_head
from checkpointd.wire.stream.libxl import LibxlHeader, LibxlType, XlHeader
from checkpointd.wire.stream.records import BATCH_MAX, PAGE_SIZE, RECORD_HEADER, BytesLike, RecordType
from checkpointd.wire.stream.writer import check_static, check_tail, record, record_header

WORD = 8  # bytes of a pfn word
ZERO_PAGES = 256  # pages of zeros in one record: 1 MiB, as large as a record of an arena
ZEROS = memoryview(bytes(ZERO_PAGES * PAGE_SIZE))

CHECKPOINT = record(RecordType.CHECKPOINT)
CHECKPOINT_END = record(LibxlType.CHECKPOINT_END)


def seal(devices: BytesLike) -> bytes:
    """Return the records that end an epoch: CHECKPOINT, `devices` (the device model's record, if any), CHECKPOINT_END.
    A pipe to xl must get all of them or none: xl loops forever if its input ends between them (Xen 4.17 to 4.20).
    """
    return b"".join((CHECKPOINT, devices, CHECKPOINT_END))


class RemusStream:
    """Writes one domain's stream, framed as xl reads it.

    The receiver commits only complete epochs (invariant 2), at their CHECKPOINT_END. PAGE_DATA records have at most
    BATCH_MAX entries. No record is optional, because a receiver that buffers an epoch fails on optional ones.
    """

    def __init__(self, write: Callable[[BytesLike], object]) -> None:
        """`write` is called with each chunk of the stream's bytes, in order, and must not keep a reference to it."""
        self._write = write

    def begin(self, config: str, static_records: BytesLike) -> None:
        """Write the headers. `config`: the domain's configuration, as JSON; `static_records`: image and domain header,
        static records, STATIC_DATA_END. Raises StreamError, before anything is written, if the static records are
        invalid.
        """
        check_static(static_records)
        xl = XlHeader.with_config(config).pack()
        libxl = LibxlHeader().pack() + record(LibxlType.LIBXC_CONTEXT)
        self._write(b"".join((xl, libxl, static_records)))

    def pages(self, page_data: BytesLike) -> None:
        """Write a complete PAGE_DATA record unchanged. Raises StreamError unless it has 1 to BATCH_MAX entries."""
        kind, _ = RECORD_HEADER.unpack_from(page_data)
        count, _ = RECORD_HEADER.unpack_from(page_data, RECORD_HEADER.size)
        if kind != RecordType.PAGE_DATA or not 0 < count <= BATCH_MAX:
            raise StreamError(f"not a PAGE_DATA record of 1 to {BATCH_MAX} entries: {kind}, {count}")
        self._write(page_data)

    def zero(self, words: BytesLike) -> None:
        """Write PAGE_DATA records with a page of zeros for each pfn word (u64) in `words`.

        The stream has no short form for such a page, so all its zeros are written.
        """
        for batch in _batches(words, ZERO_PAGES):
            nbytes = len(batch) // WORD * PAGE_SIZE
            self._write(_head(batch, nbytes))
            self._write(ZEROS[:nbytes])

    def unpopulated(self, words: BytesLike) -> None:
        """Write PAGE_DATA records for pfns that have no memory. `words` has a u64 for each, of the type XTAB or BROKEN.
        If Xen's receiver already has a page for such a pfn, it keeps it, but the guest cannot reach it.
        """
        for batch in _batches(words, BATCH_MAX):
            self._write(_head(batch, 0))

    def end_epoch(self, context: BytesLike, devices: BytesLike = b"") -> None:
        """Complete an epoch: write `context`, the records that follow its pages (such as the CPU state), and then
        `devices`, the device model's record if there is one, between CHECKPOINT and CHECKPOINT_END.
        """
        check_tail(context)
        self._write(b"".join((context, seal(devices))))

    def end(self, context: BytesLike, devices: BytesLike = b"") -> None:
        """End the stream as a plain image: write `context`, the records that follow the pages (such as the CPU state),
        libxc's END, `devices` (the device model's record, if any), and libxl's END.
        """
        check_tail(context)
        self._write(b"".join((context, record(RecordType.END), devices, record(LibxlType.END))))


def _head(words: memoryview, page_bytes: int) -> bytes:
    """Return a PAGE_DATA record for the pfn `words`, without the `page_bytes` of pages that must follow it."""
    body = page_data_head(words)
    return record_header(RecordType.PAGE_DATA, len(body) + page_bytes) + body


def _batches(words: BytesLike, entries: int) -> Iterator[memoryview]:
    view = memoryview(words).cast("B")
    size = entries * WORD
    return (view[at : at + size] for at in range(0, len(view), size))
