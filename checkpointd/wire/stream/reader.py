"""Parses libxc, libxl and xl streams without I/O: feed it bytes, and it yields events.

    reader = StreamReader()
    for chunk in chunks:
        for event in reader.feed(chunk): ...
    reader.finish()

The first bytes identify the format. Under libxl the layers alternate, and only the order of records determines a
record's layer:

    libxl header, LIBXC_CONTEXT,
      libxc headers, libxc records ... CHECKPOINT          epoch 1
    [EMULATOR_XENSTORE_DATA] [EMULATOR_CONTEXT] CHECKPOINT_END
      libxc records ... CHECKPOINT                         epoch 2: no header, no LIBXC_CONTEXT
    [EMULATOR_XENSTORE_DATA] [EMULATOR_CONTEXT] CHECKPOINT_END ...

A closed stream has libxc's END in place of the last CHECKPOINT, followed by libxl's END.

The reader checks only what it needs to find the next record; verify.py checks validity. It buffers at most one record,
allocates memory only for bytes that have arrived, and rejects a length above RECORD_MAX before reading further.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import dataclass
from typing import TypeAlias

from checkpointd.util.errors import StreamError
from checkpointd.wire.stream.libxl import (
    LIBXL_IDENT,
    LIBXL_OPTION_BE,
    LIBXL_VERSION,
    XL_BYTEORDER,
    XL_BYTEORDER_FOREIGN,
    XL_CONFIG_MAX,
    XL_MAGIC,
    LibxlHeader,
    LibxlType,
    XlHeader,
    libxl_type_name,
)
from checkpointd.wire.stream.records import (
    IMAGE_ID,
    IMAGE_MARKER,
    IMAGE_OPTION_BE,
    RECORD_HEADER,
    RECORD_MAX,
    BytesLike,
    DomainHeader,
    ImageHeader,
    Layer,
    RecordType,
    padding_of,
    type_name,
)

# COLO may put a CHECKPOINT_STATE where the next epoch's first libxc record is expected. This is unambiguous: a libxc
# record of type 5 (X86_PV_VCPU_EXTENDED) has at least 8 bytes.
_COLO_STATE = RECORD_HEADER.pack(LibxlType.CHECKPOINT_STATE, 4)

# The magic numbers of files that are commonly mistaken for a stream.
FOREIGN_FORMATS = {
    b"libvirt-": "this file was written by `virsh save`. Use `virsh restore`",
    b"LibvirtQ": "this file was written by `virsh save` for a QEMU guest. Use `virsh restore`",
    b"\x28\xb5\x2f\xfd": "this file is compressed with zstd. Unpack it with `zstd -d`",
    b"\x1f\x8b": "this file is compressed with gzip. Unpack it with `gunzip`",
}


@dataclass(frozen=True, slots=True)
class Position:
    """Where a header or record begins in the stream of a saved guest."""

    offset: int  # bytes from the beginning of the (uncompressed) stream
    layer: Layer | None  # None: the format is not known yet
    record: int  # number within its layer, from 1; 0: a header
    epoch: int  # from 1; grows after CHECKPOINT, under libxl after CHECKPOINT_END
    name: str  # of the header or record, for messages

    def __str__(self) -> str:
        if self.layer is None:
            return f"byte {self.offset} ({self.name})"
        what = f"record {self.record} ({self.name})" if self.record else self.name
        return f"byte {self.offset}, {self.layer} {what}, epoch {self.epoch}"


@dataclass(frozen=True, slots=True)
class Record:
    layer: Layer  # LIBXC or LIBXL
    type: int
    body: memoryview  # read-only, without padding
    padding: bytes = b""


Content: TypeAlias = XlHeader | LibxlHeader | ImageHeader | DomainHeader | Record


@dataclass(frozen=True, slots=True)
class StreamEvent:
    """One header or record of the stream, and where it begins. Its bytes stay valid as long as the event is kept."""

    position: Position
    content: Content


class BrokenStreamError(StreamError):
    """Parsing cannot continue. `what` describes the error at `position`."""

    def __init__(self, position: Position, what: str) -> None:
        super().__init__(f"{position}: {what}")
        self.position = position
        self.what = what


# A generator that parses the stream: it yields how many bytes it needs next, and is sent exactly those.
Grammar: TypeAlias = "Generator[int, bytearray, None]"


class StreamReader:
    def __init__(self) -> None:
        self.ended = False  # the outermost END has been read
        self.trailing = 0  # bytes that came after that END
        self._consumed = 0  # bytes given to the grammar
        self._records = {Layer.LIBXL: 0, Layer.LIBXC: 0}
        self._epoch = 1
        self._events: list[StreamEvent] = []
        self._error: BrokenStreamError | None = None
        self._buffer = bytearray()
        self._mark(None, "its first bytes")
        self._grammar = self._stream()
        self._need = next(self._grammar)

    @property
    def position(self) -> Position:
        """The position of the header or record that is being read, or would come next."""
        return self._position

    @property
    def offset(self) -> int:
        """How many bytes feed() has taken so far, without those after the stream's end."""
        return self._consumed + len(self._buffer)

    @property
    def between_records(self) -> bool:
        return self.offset == self._position.offset

    def feed(self, data: BytesLike) -> Iterator[StreamEvent]:
        """Parse the next bytes of the stream, and yield each header and record that they complete.

        Run the iterator to its end before the next call. Raises BrokenStreamError where the stream cannot be read any
        further; so does every later call.
        """
        if self._error is not None:
            raise self._error
        view = memoryview(data)
        while view and not self.ended:
            # Append instead of preallocating: an 8-byte header must not cost 128 MiB.
            take = view[: self._need - len(self._buffer)]
            self._buffer += take
            view = view[len(take) :]
            if len(self._buffer) == self._need:
                self._step()
                yield from self._events
                self._events.clear()
        self.trailing += len(view)

    def finish(self) -> None:
        """Signal the end of input. Raises BrokenStreamError if the stream is empty or truncated."""
        if self._error is not None:
            raise self._error
        if self.ended or (self.between_records and self._consumed):
            return
        if not self.offset:
            raise self._broken("the stream is empty")
        missing = self._need - len(self._buffer)
        raise self._broken(
            f"the stream is truncated: it ends at byte {self.offset}, with at least {missing} bytes missing"
        )

    def _step(self) -> None:
        buffer, self._buffer = self._buffer, bytearray()
        self._consumed += len(buffer)
        try:
            self._need = self._grammar.send(buffer)
        except StopIteration:
            self.ended = True
        except BrokenStreamError as error:
            self._error = error
            raise

    # -- the grammar ------------------------------------------------------------------------------

    def _stream(self) -> Grammar:
        ident = yield 8
        if ident == XL_MAGIC[:8]:
            yield from self._xl_header(ident)
            self._mark(None, "what follows the xl header")
            ident = yield 8
        if ident == LIBXL_IDENT:
            yield from self._libxl_stream(ident)
        elif ident == IMAGE_MARKER:
            yield from self._libxc_headers(ident)
            while (yield from self._libxc_records()):
                self._epoch += 1
        elif foreign := next((text for start, text in FOREIGN_FORMATS.items() if ident.startswith(start)), None):
            raise self._broken(foreign)
        else:
            raise self._broken(
                f"not an xl, libxl or libxc stream of version 2 or 3 (it starts with {bytes(ident).hex()}). "
                "Convert legacy streams with Xen's convert-legacy-stream"
            )

    def _xl_header(self, start: bytearray) -> Grammar:
        self._mark(Layer.XL, "file header", back=len(start))
        magic = start + (yield len(XL_MAGIC) - len(start))
        if magic != XL_MAGIC:
            raise self._broken("the file header of xl is damaged")
        byteorder, mandatory, optional, length = XlHeader.FORMAT.unpack((yield XlHeader.FORMAT.size))
        if byteorder == XL_BYTEORDER_FOREIGN:
            raise self._broken("the file was saved on a big-endian machine, which is not supported")
        if byteorder != XL_BYTEORDER:
            raise self._broken(f"byte order mark {byteorder:#010x} instead of {XL_BYTEORDER:#010x}")
        if length > XL_CONFIG_MAX:
            raise self._broken(f"{length} bytes of configuration; the limit is {XL_CONFIG_MAX}")
        data = bytes((yield length)) if length else b""
        self._emit(XlHeader(mandatory, optional, data))

    def _libxl_stream(self, start: bytearray) -> Grammar:
        self._mark(Layer.LIBXL, "header", back=len(start))
        header = LibxlHeader.unpack(start + (yield LibxlHeader.FORMAT.size - len(start)))
        if header.version != LIBXL_VERSION:
            raise self._broken(f"version {header.version} is unknown; only version 2 is supported")
        if header.options & LIBXL_OPTION_BE:
            raise self._broken("option bit 0 (big endian) is set, which no receiver accepts")
        self._emit(header)

        libxc_open = False  # the libxc stream has not ended, and continues after CHECKPOINT_END
        while True:
            head = yield from self._record_head(Layer.LIBXL)
            record = yield from self._record(Layer.LIBXL, head)
            if record.type == LibxlType.END:
                return
            if record.type == LibxlType.LIBXC_CONTEXT:
                self._mark(Layer.LIBXC, "image header")
                yield from self._libxc_headers((yield 8))
                libxc_open = yield from self._libxc_records()
            elif record.type == LibxlType.CHECKPOINT_END:
                self._epoch += 1
                if libxc_open:
                    libxc_open = yield from self._libxc_records(colo=True)

    def _libxc_headers(self, start: bytearray) -> Grammar:
        self._mark(Layer.LIBXC, "image header", back=len(start))
        image = ImageHeader.unpack(start + (yield ImageHeader.FORMAT.size - len(start)))
        if image.marker != IMAGE_MARKER or image.ident != IMAGE_ID:
            raise self._broken("no image header: expected 8 bytes of 0xff and 'XENF'")
        if image.version not in (2, 3):
            raise self._broken(f"version {image.version} is unknown; versions 2 and 3 are supported")
        if image.options & IMAGE_OPTION_BE:
            raise self._broken("option bit 0 (big endian) is set, which no receiver accepts")
        self._emit(image)
        self._mark(Layer.LIBXC, "domain header")
        self._emit(DomainHeader.unpack((yield DomainHeader.FORMAT.size)))

    def _libxc_records(self, *, colo: bool = False) -> Generator[int, bytearray, bool]:
        """Read records up to the next CHECKPOINT or END. Returns True for CHECKPOINT, after which more may come."""
        head = yield from self._record_head(Layer.LIBXC)
        while colo and head == _COLO_STATE:
            self._mark_record(Layer.LIBXL, "CHECKPOINT_STATE", back=len(head))
            yield from self._record(Layer.LIBXL, head)
            head = yield from self._record_head(Layer.LIBXC)
        while True:
            record = yield from self._record(Layer.LIBXC, head)
            if record.type in (RecordType.CHECKPOINT, RecordType.END):
                return record.type == RecordType.CHECKPOINT
            head = yield from self._record_head(Layer.LIBXC)

    def _record_head(self, layer: Layer) -> Generator[int, bytearray, bytearray]:
        self._mark_record(layer, "next record")
        return (yield RECORD_HEADER.size)

    def _record(self, layer: Layer, head: bytearray) -> Generator[int, bytearray, Record]:
        record_type, length = RECORD_HEADER.unpack(head)
        name = type_name(record_type) if layer is Layer.LIBXC else libxl_type_name(record_type)
        self._mark_record(layer, name, back=len(head))
        if head == IMAGE_MARKER:
            raise self._broken("an image header where a record should begin: headers occur once, not in every epoch")
        if head == XL_MAGIC[:8]:
            raise self._broken("another xl file starts here: two files were concatenated")
        if length > RECORD_MAX:
            raise self._broken(f"declares {length} bytes; the limit is {RECORD_MAX}")
        padded = length + padding_of(length)
        buffer = memoryview((yield padded) if padded else b"").toreadonly()
        record = Record(layer, record_type, buffer[:length], bytes(buffer[length:]))
        self._emit(record)
        self._records[layer] += 1
        return record

    # -- position -----------------------------------------------------------------------------------

    def _mark(self, layer: Layer | None, name: str, record: int = 0, back: int = 0) -> None:
        """Set `position`, which events and errors report, to the header or record that began `back` bytes ago."""
        self._position = Position(self._consumed - back, layer, record, self._epoch, name)

    def _mark_record(self, layer: Layer, name: str, back: int = 0) -> None:
        self._mark(layer, name, self._records[layer] + 1, back)

    def _emit(self, content: Content) -> None:
        self._events.append(StreamEvent(self._position, content))

    def _broken(self, what: str) -> BrokenStreamError:
        return BrokenStreamError(self._position, what)
