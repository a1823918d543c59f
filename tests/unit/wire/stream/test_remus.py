"""The framing of a Remus stream."""

from __future__ import annotations

import struct

import pytest

from checkpointd.util.errors import StreamError
from checkpointd.wire.stream import bodies
from checkpointd.wire.stream.libxl import Emulator, EmulatorId, LibxlType
from checkpointd.wire.stream.reader import Record, StreamReader
from checkpointd.wire.stream.records import PAGE_SIZE, BytesLike, Layer, RecordType
from checkpointd.wire.stream.remus import RemusStream, seal
from checkpointd.wire.stream.verify import Shape, verify
from checkpointd.wire.stream.writer import record
from tests.fuzz import fuzz_stream as fuzz

CONFIG = '{"c_info": {"name": "sample"}}'
STATIC = fuzz.join(fuzz.hvm_start())
XTAB = 0xF << 60


def tail(number: int) -> bytes:
    return fuzz.join(fuzz.hvm_epoch(number)[1:])


def words(*numbers: int) -> bytes:
    return struct.pack(f"<{len(numbers)}Q", *numbers)


class Output:
    """Collects the written chunks."""

    def __init__(self) -> None:
        self.pieces: list[bytes] = []
        self.stream = RemusStream(self.write)

    def write(self, raw: BytesLike) -> None:
        self.pieces.append(bytes(raw))

    @property
    def raw(self) -> bytes:
        return b"".join(self.pieces)

    def records(self) -> list[Record]:
        events = list(StreamReader().feed(self.raw))
        return [event.content for event in events if isinstance(event.content, Record)]


@pytest.fixture
def out() -> Output:
    output = Output()
    output.stream.begin(CONFIG, STATIC)
    return output


def devices(number: int) -> bytes:
    """Return a device model record for odd epochs, and nothing for even ones."""
    emulator = Emulator(EmulatorId.QEMU_UPSTREAM, 0, b"QEVM" + bytes([number]))
    return record(LibxlType.EMULATOR_CONTEXT, emulator.pack()) * (number % 2)


def end_epoch(out: Output, number: int) -> None:
    out.stream.end_epoch(tail(number), devices(number))


def test_epochs_form_valid_libxl_stream(out: Output) -> None:
    for number in (1, 2, 3):
        out.stream.pages(fuzz.pages(0, 1, seed=number)[1])
        end_epoch(out, number)
    report = verify([out.raw])
    assert report.ok, report.findings
    assert report.formats == [Layer.XL, Layer.LIBXL, Layer.LIBXC]
    assert (report.shape, report.complete_epochs, report.notes) == (Shape.CHECKPOINTED, 3, 0)


def test_end_writes_plain_closed_image(out: Output) -> None:
    out.stream.pages(fuzz.pages(0, 1)[1])
    out.stream.end(tail(1), devices(1))
    report = verify([out.raw])
    assert report.ok, report.findings
    assert (report.shape, report.closed, report.notes) == (Shape.PLAIN, True, 0)


def test_end_epoch_writes_context_devices_and_checkpoint_records() -> None:
    out = Output()
    end_epoch(out, 1)
    assert out.raw == tail(1) + record(RecordType.CHECKPOINT) + devices(1) + record(LibxlType.CHECKPOINT_END)
    assert seal(devices(1)) == out.raw[-len(seal(devices(1))) :]


@pytest.mark.parametrize("count", [0, 1, 255, 256, 257, 1025])
def test_zero_writes_zero_filled_pages(out: Output, count: int) -> None:
    begun = len(out.records())
    out.stream.zero(words(*range(count)))
    found = [bodies.PageData.unpack(one.body) for one in out.records()[begun:]]
    assert [pfn for data in found for pfn, _, _ in data] == list(range(count))
    assert all(bytes(page or b"") == bytes(PAGE_SIZE) for data in found for _, _, page in data)
    assert all(len(data.words) <= 8 * 256 for data in found)


@pytest.mark.parametrize("count", [0, 1, 1024, 1025, 3000])
def test_unpopulated_writes_no_page_data(out: Output, count: int) -> None:
    begun = len(out.records())
    out.stream.unpopulated(words(*(XTAB | pfn for pfn in range(count))))
    found = [bodies.PageData.unpack(one.body) for one in out.records()[begun:]]
    assert [(pfn, kind) for data in found for pfn, kind, _ in data] == [(pfn, 0xF) for pfn in range(count)]
    assert all(len(data.words) <= 8 * 1024 for data in found)


def test_zero_accepts_any_buffer_type(out: Output) -> None:
    before = len(out.raw)
    out.stream.zero(memoryview(words(1, 2)).cast("Q"))
    first = out.raw[before:]
    out.stream.zero(bytearray(words(1, 2)))
    assert out.raw[before + len(first) :] == first


@pytest.mark.parametrize(
    "page_data",
    [
        record(RecordType.HVM_CONTEXT, bytes(16)),
        record(RecordType.PAGE_DATA, words(0)),
        fuzz.pages(*(XTAB | pfn for pfn in range(1025)))[1],
    ],
)
def test_pages_rejects_invalid_record(out: Output, page_data: bytes) -> None:
    before = out.raw
    with pytest.raises(StreamError, match="PAGE_DATA"):
        out.stream.pages(page_data)
    assert out.raw == before


@pytest.mark.parametrize("kind", [RecordType.END, RecordType.CHECKPOINT, 1 << 31])
def test_tail_with_forbidden_record_is_rejected(out: Output, kind: int) -> None:
    before = out.raw
    for end in (out.stream.end_epoch, out.stream.end):
        with pytest.raises(StreamError, match="not allowed in the tail"):
            end(tail(1) + record(kind))
    assert out.raw == before


def test_begin_rejects_missing_static_data_end() -> None:
    output = Output()
    with pytest.raises(StreamError, match="STATIC_DATA_END"):
        output.stream.begin(CONFIG, STATIC[:-8])
    assert output.raw == b""
