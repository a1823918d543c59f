"""The push parser: slices, positions, layers, limits of memory; and the fuzz target's seeded run."""

from __future__ import annotations

import gzip
import itertools
import random
import re
import time
import tracemalloc
from typing import Any

import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from checkpointd.wire.stream import writer
from checkpointd.wire.stream.reader import BrokenStreamError, StreamEvent, StreamReader
from checkpointd.wire.stream.records import RECORD_HEADER, RECORD_MAX, Layer, RecordType
from checkpointd.wire.stream.verify import verify
from tests.fuzz import fuzz_stream as fuzz

SAMPLES = fuzz.samples()

# Reproducible examples, and no deadline, because the machine may be busy.
repeatable = settings(derandomize=True, deadline=None)


def read(data: bytes) -> list[StreamEvent]:
    reader = StreamReader()
    events = list(reader.feed(data))
    reader.finish()
    return events


@pytest.mark.parametrize("name", SAMPLES)
def test_reader_reports_position_of_every_item(name: str) -> None:
    offset = 0
    for event, (label, raw) in zip(read(fuzz.join(SAMPLES[name])), SAMPLES[name], strict=True):
        position = event.position
        assert position.offset == offset
        assert label.split()[-1] == position.name.split()[-1]
        assert label.startswith("libxl") == (position.layer is Layer.LIBXL)
        assert b"".join(bytes(part) for part in writer.encode(event.content)) == raw
        offset += len(raw)


@pytest.mark.parametrize("name", SAMPLES)
def test_reader_byte_by_byte_gives_same_events(name: str) -> None:
    data = fuzz.join(SAMPLES[name])
    assert fuzz.read(data[at : at + 1] for at in range(len(data))) == (read(data), None)


@repeatable
@given(st.sampled_from(sorted(SAMPLES)), st.data())
def test_reader_any_slicing_gives_same_events(name: str, data: st.DataObject) -> None:
    stream = fuzz.join(SAMPLES[name])
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=20)))
    edges = [0, *cuts, len(stream)]
    pieces = [stream[first:last] for first, last in itertools.pairwise(edges)]
    assert fuzz.read(pieces) == (read(stream), None)


def test_reader_numbers_epochs_and_records_per_layer() -> None:
    events = read(fuzz.join(SAMPLES["libxl colo"]))
    found = [
        (str(event.position.layer), event.position.record, event.position.epoch)
        for event in events
        if event.position.name in ("CHECKPOINT", "CHECKPOINT_END", "CHECKPOINT_STATE")
    ]
    assert found == [
        ("libxc", 8, 1),
        ("libxl", 4, 1),
        ("libxc", 13, 2),
        ("libxl", 7, 2),
        ("libxl", 8, 3),
        ("libxc", 18, 3),
        ("libxl", 11, 3),
    ]


def test_event_outlives_input_buffer() -> None:
    slice_ = bytearray(fuzz.join(SAMPLES["hvm"]))
    events = list(StreamReader().feed(slice_))
    slice_[:] = bytes(len(slice_))
    assert events == read(fuzz.join(SAMPLES["hvm"]))


def test_reader_counts_trailing_bytes() -> None:
    reader = StreamReader()
    list(reader.feed(fuzz.join(SAMPLES["hvm"]) + b"abc"))
    list(reader.feed(bytes(100)))
    reader.finish()
    assert reader.ended
    assert reader.trailing == 103


# -- parse errors ---------------------------------------------------------------------------------

HVM = fuzz.join(fuzz.hvm_start())  # 40 bytes of headers, then records
LIBXL = fuzz.join(fuzz.LIBXL_START)


@pytest.mark.parametrize(
    ("data", "complaint"),
    [
        (b"", r"byte 0 .*the stream is empty"),
        (b"\xff\xff", r"byte 0 .*ends at byte 2, with at least 6 bytes"),
        (b"not a stream at all", r"byte 0 .*not an xl, libxl or libxc stream"),
        (fuzz.join(SAMPLES["hvm remus"]) + b"Xen saved domain", "another xl file starts here"),
        (b"libvirt-xml\n \0 \r" + bytes(48), "Use `virsh restore`"),
        (zstandard.compress(b"Xen saved domain"), "Unpack it with `zstd -d`"),
        (gzip.compress(b"Xen saved domain", mtime=0), "Unpack it with `gunzip`"),
        (b"Xen saved domain, XL format\n \0 \r", "file header of xl is damaged"),
        (fuzz.XL_HEADER[1][:32] + bytes.fromhex("01020304") + bytes(12), "big-endian"),
        (fuzz.XL_HEADER[1][:32] + bytes(16), "byte order mark 0x00000000"),
        (fuzz.XL_HEADER[1][:44] + b"\1\0\x10\0", "1048577 bytes of configuration"),
        (fuzz.XL_HEADER[1] + b"trailing", "byte 83 .what follows the xl header"),
        (b"LibxlFmt\0\0\0\3\0\0\0\0", "libxl header, epoch 1: version 3 is unknown"),
        (b"LibxlFmt\0\0\0\2\0\0\0\1", "big endian"),
        (HVM[:12] + b"\0\0\0\4" + HVM[16:], "libxc image header, epoch 1: version 4"),
        (HVM[:8] + b"XENG" + HVM[12:], "no image header"),
        (HVM[:16] + b"\0\1" + HVM[18:], "big endian"),
        (LIBXL + bytes(24), "byte 24, libxc image header, epoch 1: no image header"),
        (HVM[:47], "byte 40, libxc record 1 .*ends at byte 47, with at least 1 bytes"),
        (HVM[:50], r"byte 40, libxc record 1 \(X86_CPUID_POLICY\).*ends at byte 50"),
        (HVM + b"\1\0\0\0\1\0\0\x08", r"record 4 \(PAGE_DATA\).*134217729 bytes; the limit"),
        (
            fuzz.join(SAMPLES["libxl remus"]) + fuzz.join([*fuzz.LIBXL_START[1:]]) + HVM,
            "an image header where a record should begin",
        ),
    ],
)
def test_reader_error_names_position_and_cause(data: bytes, complaint: str) -> None:
    _, error = fuzz.read([data])
    assert error is not None
    assert re.search(complaint, error), error


def test_reader_after_error_raises_same_error() -> None:
    reader = StreamReader()
    with pytest.raises(BrokenStreamError) as first:
        list(reader.feed(b"nonsense"))
    for again in (lambda: list(reader.feed(HVM)), reader.finish):
        with pytest.raises(BrokenStreamError) as later:
            again()
        assert later.value is first.value


# -- bounds ----------------------------------------------------------------------------------------


def peak_of(reader: StreamReader, data: bytes) -> int:
    """Return the peak of additional memory, in bytes, while feeding `data`."""
    tracemalloc.start()
    try:
        for _ in reader.feed(data):
            pass
    finally:
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    return peak


@pytest.mark.parametrize("length", [RECORD_MAX + 1, 0xFFFFFFFF])
def test_reader_rejects_excessive_length_before_allocating(length: int) -> None:
    reader = StreamReader()
    list(reader.feed(HVM))
    tracemalloc.start()
    with pytest.raises(BrokenStreamError, match="the limit is 134217728"):
        list(reader.feed(RECORD_HEADER.pack(RecordType.HVM_CONTEXT, length)))
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 64 << 10


def test_reader_allocates_for_received_not_declared_bytes() -> None:
    reader = StreamReader()
    list(reader.feed(HVM))
    assert peak_of(reader, RECORD_HEADER.pack(RecordType.HVM_CONTEXT, RECORD_MAX)) < 64 << 10
    assert peak_of(reader, bytes(1 << 20)) < 4 << 20


def test_reader_buffers_at_most_one_record() -> None:
    body = bytes(1 << 20)
    record = writer.record(RecordType.HVM_CONTEXT, body)
    reader = StreamReader()
    list(reader.feed(HVM))
    # The record being assembled, the one the caller holds, and the slack of a growing bytearray.
    assert peak_of(reader, record * 10) < 3 * len(body)


def seconds_byte_by_byte(size: int) -> float:
    reader = StreamReader()
    record = writer.record(RecordType.HVM_CONTEXT, bytes(size))
    list(reader.feed(HVM))
    started = time.process_time()
    events = [event for at in range(len(record)) for event in reader.feed(record[at : at + 1])]
    assert len(events) == 1
    return time.process_time() - started


def test_reader_byte_by_byte_takes_linear_time() -> None:
    # Eight times the bytes: eight times the time if linear, 64 times if each byte copied all.
    assert seconds_byte_by_byte(1 << 19) < 24 * seconds_byte_by_byte(1 << 16)


# -- fuzzing ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_fuzzed_streams_cause_no_crash() -> None:
    fuzz.run(2000, seed=2026)


def test_fuzzed_streams_take_bounded_memory() -> None:
    tracemalloc.start()
    try:
        fuzz.run(100, seed=2027)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak < 16 << 20  # no mutant is longer than 100 KiB


def test_mutants_include_valid_and_invalid_streams() -> None:
    corpus = list(SAMPLES.values())
    rng = random.Random(1)
    verdicts = [verify([fuzz.mutate(rng.choice(corpus), corpus, rng)]).ok for _ in range(200)]
    assert 20 < verdicts.count(True) < 150


def test_fuzz_target_detects_slice_dependent_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    feed = StreamReader.feed

    def forgetful(self: StreamReader, data: bytes) -> Any:
        return feed(self, data if len(data) != 9 else data[:8])

    monkeypatch.setattr(StreamReader, "feed", forgetful)
    with pytest.raises(AssertionError, match="slices"):
        fuzz.run(200, seed=1)
