"""COMPRESSED payloads round-trip, and hostile ones cannot allocate memory."""

from __future__ import annotations

import contextlib

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.wire.compression import LEVELS, FrameCodec
from checkpointd.wire.frames import BULK_PAYLOAD_MAX, FrameError, Kind


@given(kind=st.sampled_from(list(LEVELS)), payload=st.binary(min_size=1, max_size=5000))
def test_payload_matches_specification_and_round_trips(kind: Kind, payload: bytes) -> None:
    packed = FrameCodec().pack(kind, payload)
    assert (packed[0], zstandard.decompress(packed[1:])) == (kind, payload)
    assert FrameCodec().unpack(memoryview(packed)) == (kind, payload)


@pytest.mark.parametrize(
    ("kind", "size", "declared", "message"),
    [
        (Kind.COMPRESSED, 8, True, "a kind that may be compressed"),
        (Kind.PART_END, 16, True, "a kind that may be compressed"),
        (0, 8, True, "a kind that may be compressed"),
        (Kind.WRITES, 0, True, "is empty"),
        (Kind.PAGES, BULK_PAYLOAD_MAX + 1, True, f"decompresses to {BULK_PAYLOAD_MAX + 1} bytes"),
        (Kind.PAGES, 8, False, "and the limit is"),
    ],
)
def test_unpack_invalid_kind_or_size_raises(kind: int, size: int, declared: bool, message: str) -> None:
    body = zstandard.ZstdCompressor(write_content_size=declared).compress(bytes(size))
    with pytest.raises(FrameError, match=message):
        FrameCodec().unpack(bytes([kind]) + body)


@given(at=st.integers(0, 200), byte=st.integers(0, 255), cut=st.integers(0, 30))
def test_corrupted_payload_raises_only_frame_error(at: int, byte: int, cut: int) -> None:
    packed = bytearray(FrameCodec().pack(Kind.PAGES, bytes(range(256)) * 4))
    packed[at % len(packed)] = byte
    with contextlib.suppress(FrameError):
        assert len(FrameCodec().unpack(packed[: len(packed) - cut])[1]) == 1024
