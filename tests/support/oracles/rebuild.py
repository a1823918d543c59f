"""Builds a guest's memory from its stream, as a receiver does, without a hypervisor."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from checkpointd import native
from checkpointd.util.errors import StreamError
from checkpointd.wire.stream.libxl import LibxlType
from checkpointd.wire.stream.reader import Record, StreamEvent, StreamReader
from checkpointd.wire.stream.records import BytesLike, Layer, RecordType
from checkpointd.wire.stream.verify import Verifier
from checkpointd.wire.stream.writer import encode

_STATIC = (RecordType.X86_CPUID_POLICY, RecordType.X86_MSR_POLICY, RecordType.STATIC_DATA_END)


@dataclass(frozen=True, slots=True)
class Rebuilt:
    populated: bytes  # bitmap in little endian u64 words: bit p is set if the guest has memory at pfn p
    context: bytes  # the records after the pages of the last epoch, or of a plain image
    devices: bytes  # the state of the device model in that epoch, an EMULATOR_CONTEXT record; b"": it has none


def checked(chunks: Iterable[BytesLike]) -> Iterator[StreamEvent]:
    """Yield the events of a stream, and raise StreamError at the first error. The stream may end within an epoch."""
    reader, verifier = StreamReader(), Verifier()
    for chunk in chunks:
        for event in reader.feed(chunk):
            verifier.event(event)
            if not verifier.report.ok:
                raise StreamError(str(verifier.report.findings[-1]))
            yield event


def rebuild(chunks: Iterable[BytesLike], image: int, nr_pfns: int) -> Rebuilt:
    """Write the stream's pages into the memory at address `image`, pfn p at byte p * 4096. Raises StreamError.

    The memory must be all zero before. The chunks must end with a complete epoch, or with the END of a plain image.
    """
    populated = native.Bitmap(nr_pfns)
    tail = bytearray()
    context = devices = b""
    for event in checked(chunks):
        content = event.content
        if not isinstance(content, Record):
            continue
        data = b"".join(encode(content))
        if content.layer is Layer.LIBXL:
            if content.type == LibxlType.EMULATOR_CONTEXT:
                devices = data
            continue
        if content.type == RecordType.PAGE_DATA:
            try:
                native.scatter(image, nr_pfns, populated, data)
            except ValueError as error:
                raise StreamError(f"{event.position}: {error}") from error
        elif content.type in (RecordType.CHECKPOINT, RecordType.END):
            context = bytes(tail) or context  # END after CHECKPOINT brings nothing new
            tail.clear()
        elif content.type not in _STATIC:
            tail += data
    return Rebuilt(bytes(populated), context, devices)
