"""COMPRESSED payloads round-trip, and hostile ones cannot allocate memory."""

from __future__ import annotations

import contextlib
import struct

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.wire.compression import DELTA, ZSTD, CompressedPayload, ZstdCodec, unpack
from checkpointd.wire.frames import BULK_PAYLOAD_MAX, FrameError

DIGEST = bytes(range(1, 17))


def payload(
    digest: bytes = DIGEST,
    length: int = 4096,
    body_length: int = 4,
    flags: int = DELTA,
    reserved: int = 0,
    body: bytes = b"body",
) -> bytes:
    return struct.pack("<16sIIII", digest, length, body_length, flags, reserved) + body


def test_payload_layout_matches_specification() -> None:
    reduced = CompressedPayload(DIGEST, 4120, 4, DELTA, b"body")
    assert reduced.pack() == DIGEST + b"\x18\x10\0\0\x04\0\0\0\x01\0\0\0\0\0\0\0body"
    assert unpack(reduced.pack()) == reduced


@given(body=st.binary(min_size=1, max_size=5000), coded=st.booleans())
def test_body_round_trips(body: bytes, coded: bool) -> None:
    codec = ZstdCodec()
    content = codec.compress(body) if coded else body
    sent = CompressedPayload(DIGEST, 4120, len(body), DELTA | (ZSTD if coded else 0), content)
    assert codec.body(unpack(sent.pack())) == body


@pytest.mark.parametrize(
    ("bad", "message"),
    [
        (payload()[:32], "only 32 bytes"),
        (b"", "only 0 bytes"),
        (payload(digest=bytes(16)), "no digest"),
        (payload(flags=0), "flags 0x0"),
        (payload(flags=5), "flags 0x5"),
        (payload(reserved=1), "flags 0x1 and 0x1"),
        (payload(length=0), "uncompressed length of 0"),
        (payload(length=4095), "uncompressed length of 4095"),
        (payload(length=BULK_PAYLOAD_MAX + 8), "uncompressed length of"),
        (payload(body_length=0, flags=DELTA | ZSTD), "a body of 0"),
        (payload(body_length=BULK_PAYLOAD_MAX + 1, flags=DELTA | ZSTD), "a body of"),
        (payload(body_length=5), "declares a body of 5"),
        (payload(flags=ZSTD), "a body of 4 bytes instead of 4096"),
    ],
)
def test_unpack_invalid_header_raises_frame_error(bad: bytes, message: str) -> None:
    with pytest.raises(FrameError, match=message):
        unpack(bad)


def test_decompression_bomb_is_rejected_by_declared_size() -> None:
    """A bomb holds megabytes of zeros in a few bytes. No more than the announced length is decompressed."""
    codec = ZstdCodec()
    packed = codec.compress(bytes(64 << 20))
    bomb = unpack(payload(flags=DELTA | ZSTD, body_length=100, body=packed))
    with pytest.raises(FrameError, match="decompresses to 67108864 bytes, and the limit is 100"):
        codec.body(bomb)


def test_body_without_declared_size_is_rejected() -> None:
    packed = zstandard.ZstdCompressor(write_content_size=False).compress(bytes(100))
    unsized = unpack(payload(flags=DELTA | ZSTD, body_length=100, body=packed))
    with pytest.raises(FrameError, match="bytes, and the limit is 100"):
        ZstdCodec().body(unsized)


@given(at=st.integers(0, 200), byte=st.integers(0, 255), cut=st.integers(0, 30))
def test_corrupted_body_raises_only_frame_error(at: int, byte: int, cut: int) -> None:
    codec = ZstdCodec()
    packed = bytearray(codec.compress(bytes(range(256)) * 4))
    packed[at % len(packed)] = byte
    content = bytes(packed[: len(packed) - cut % len(packed)])
    reduced = unpack(payload(flags=DELTA | ZSTD, body_length=1024, body=content or b"\0"))
    with contextlib.suppress(FrameError):
        assert len(codec.body(reduced)) == 1024
