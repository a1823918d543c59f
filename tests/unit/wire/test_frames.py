"""The layout and validation of frame headers. An invalid header raises only FrameError."""

from __future__ import annotations

import pickle
from dataclasses import replace
from hashlib import blake2b
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from checkpointd.wire.frames import (
    BULK_PAYLOAD_MAX,
    HEADER_BYTES,
    MESSAGE_FRAMES_MAX,
    Channel,
    FrameError,
    Header,
    Kind,
    PartEnd,
    check_digest,
    pack,
    pack_frames,
    pack_message,
    seal,
    unpack,
    unpack_frames,
    unpack_message,
)

PAGES = Header(Kind.PAGES, session=7, term=1, epoch=3, part=2, sequence=5, length=16)


class Blake:
    """Replaces the session's digest key; any 16-byte hash is sufficient."""

    def digest(self, data: bytes | bytearray | memoryview, /) -> bytes:
        return blake2b(data, digest_size=16).digest()


def test_header_layout_matches_specification() -> None:
    header = Header(
        Kind.ACK,
        session=0x1112131415161718,
        term=0x2122232425262728,
        epoch=0x3132333435363738,
        part=0x41424344,
        flags=1,
    )
    assert pack(header).hex() == (
        "43484b311200440001000000444342411817161514131211282726252423222138373635343332310000000000000000" + 16 * "00"
    )
    pages = replace(PAGES, digest=bytes(range(16)))
    assert pack(pages)[40:].hex() == "05000000" + "10000000" + bytes(range(16)).hex()


def test_kind_values_match_specification() -> None:
    assert {kind.name: kind.value for kind in Kind} == {
        "HELLO": 0x01,
        "HEARTBEAT": 0x02,
        "QUERY": 0x03,
        "INVALIDATE": 0x04,
        "END": 0x05,
        "ENGINE_LOST": 0x06,
        "REGIONS_REQUEST": 0x07,
        "SWITCHOVER_REQUEST": 0x08,
        "HANDOVER": 0x09,
        "LEARNER_HELLO": 0x0E,
        "SYNC_POINT": 0x0F,
        "LEARNER_ACK": 0x52,
        "MEMORY_REQUEST": 0x10,
        "MEMORY_REPORT": 0x53,
        "SWITCHOVER_REPLY": 0x4C,
        "HANDOVER_REPLY": 0x4D,
        "CONTENT_REPLY": 0x0B,
        "CHECK_REQUEST": 0x20,
        "CONTENT_REQUEST": 0x4F,
        "CHECK_REPLY": 0x60,
        "START_REQUEST": 0x21,
        "START_REPLY": 0x61,
        "HELLO_ACK": 0x41,
        "REFUSED": 0x42,
        "HEARTBEAT_ACK": 0x43,
        "ACK": 0x44,
        "MISSING": 0x45,
        "RESYNC_REQUEST": 0x47,
        "INVALIDATED": 0x48,
        "ENGINE_LOST_ACK": 0x49,
        "SHUTDOWN_REQUEST": 0x4A,
        "REGIONS_REPLY": 0x4B,
        "HOLES_REQUEST": 0x1F,
        "HOLES_REPLY": 0x5F,
        "HOLES": 0x9F,
        "PAGES": 0x81,
        "ZERO": 0x82,
        "UNPOPULATED": 0x83,
        "CONTEXT": 0x84,
        "AUDIT": 0x85,
        "PART_END": 0x86,
        "DIGESTS_REQUEST": 0x87,
        "COMPRESSED": 0x88,
        "WRITES": 0x89,
        "DEVICES": 0x8A,
        "DEVICES_DELTA": 0x92,
        "UNCHANGED": 0x8B,
        "PROGRESS": 0x8C,
        "RESYNC": 0x8E,
        "DELTAS": 0x90,
        "BITMAPS": 0x91,
        "DIGESTS": 0xC1,
        "BULK_ACK": 0xC2,
        "COLO_REQUEST": 0x0A,
        "SETTINGS": 0x0C,
        "SYNC_REQUEST": 0x0D,
        "SYNC_GRANT": 0x50,
        "NO_REPLICA": 0x51,
        "COLO_REPORT": 0x4E,
        "FEED": 0x8D,
        "OUTPUT_ACK": 0xC3,
    }


@given(
    st.integers(1, 2**64 - 1),
    st.integers(0, 2**64 - 1),
    st.integers(0, 2**63 - 1),
    st.integers(0, 2**32 - 1),
    st.integers(0, 2**32 - 1),
    st.integers(2, BULK_PAYLOAD_MAX // 8),
    st.binary(min_size=16, max_size=16),
)
def test_header_round_trips(
    session: int, term: int, epoch: int, part: int, sequence: int, words: int, digest: bytes
) -> None:
    header = Header(Kind.PAGES, session, term, epoch, part, sequence, 0, words * 8, digest)
    assert unpack(pack(header)) == header


@pytest.mark.parametrize(
    ("field", "offset", "raw"),
    [
        ("magic", 0, b"CHK2"),
        ("version", 4, b"\x06\x00"),
        ("version", 4, b"\x04\x00"),
        ("kind", 6, b"\x00\x00"),
        ("kind", 6, b"\x81\x01"),
        ("flags", 8, b"\x02\x00\x00\x00"),
        ("flags", 8, b"\x00\x00\x00\x80"),
        ("session", 16, bytes(8)),
        ("length", 44, b"\x00\x00\x00\x00"),
        ("length", 44, b"\x11\x00\x00\x00"),  # not a multiple of 8
        ("length", 44, b"\xff\xff\xff\xff"),
    ],
)
def test_unpack_invalid_field_names_it(field: str, offset: int, raw: bytes) -> None:
    data = bytearray(pack(PAGES))
    data[offset : offset + len(raw)] = raw
    with pytest.raises(FrameError) as caught:
        unpack(bytes(data))
    assert caught.value.field == field
    assert field in str(caught.value)


@pytest.mark.parametrize(
    ("field", "header"),
    [
        ("epoch", Header(Kind.INVALIDATED, 1, 1, epoch=1)),
        ("part", Header(Kind.OUTPUT_ACK, 1, 1, epoch=1, part=1, length=16)),
        ("sequence", Header(Kind.ACK, 1, 1, epoch=1, sequence=1)),
        ("digest", Header(Kind.ACK, 1, 1, epoch=1, digest=b"x" * 16)),
        ("digest", replace(PAGES, digest=b"short")),
        ("term", replace(PAGES, term=-1)),
        ("sequence", replace(PAGES, sequence=1 << 32)),
        ("length", Header(Kind.DIGESTS, 1, 1, length=20)),
        ("length", Header(Kind.AUDIT, 1, 1, length=32)),
    ],
)
def test_pack_invalid_header_names_field(field: str, header: Header) -> None:
    with pytest.raises(FrameError) as caught:
        pack(header)
    assert caught.value.field == field


@given(st.binary(max_size=2 * HEADER_BYTES))
def test_unpack_garbage_raises_frame_error(data: bytes) -> None:
    with pytest.raises(FrameError):
        unpack(data)


@given(st.integers(0, HEADER_BYTES - 1), st.integers(1, 255), st.sampled_from(list(Kind)))
def test_unpack_changed_byte_yields_other_header_or_frame_error(at: int, change: int, kind: Kind) -> None:
    lengths = {Kind.HELLO: 2, Kind.HEARTBEAT: 32, Kind.AUDIT: 24, Kind.DIGESTS: 24}
    for length in (lengths.get(kind, 16), 0):
        try:
            good = pack(Header(kind, 1, 1, length=length))
        except FrameError:
            continue
        data = bytearray(good)
        data[at] ^= change
        try:
            changed = unpack(data)
        except FrameError:
            return
        assert pack(changed) == bytes(data)
        assert changed != unpack(good)


@pytest.mark.parametrize(
    ("field", "parts"),
    [
        ("message", []),
        ("message", [pack(PAGES), bytes(16), b""]),
        ("header", [b""]),
        ("length", [pack(PAGES)]),
        ("length", [pack(PAGES), bytes(8)]),
        ("message", [pack(Header(Kind.DIGESTS_REQUEST, 1, 1)), b""]),
        ("kind", [pack(Header(Kind.ACK, 1, 1))]),
    ],
)
def test_unpack_message_invalid_parts_names_field(field: str, parts: list[bytes]) -> None:
    with pytest.raises(FrameError) as caught:
        unpack_message(parts, Channel.BULK_TO_SECONDARY)
    assert caught.value.field == field


@pytest.mark.parametrize("length", [0, 16, BULK_PAYLOAD_MAX])
def test_message_round_trips(length: int) -> None:
    header = replace(PAGES, length=length) if length else Header(Kind.DIGESTS_REQUEST, 1, 1)
    payload = bytes(range(256)) * (length // 256) + bytes(length % 256)
    parts = pack_message(header, memoryview(payload))
    back, body = unpack_message(parts, Channel.BULK_TO_SECONDARY)
    assert (back, bytes(body)) == (header, payload)


def test_pack_message_wrong_length_raises_frame_error() -> None:
    with pytest.raises(FrameError, match="length"):
        pack_message(PAGES, bytes(8))


def test_check_digest_payload_changed_after_seal_raises_frame_error() -> None:
    memory = bytearray(4096)
    header = seal(replace(PAGES, length=0), memory, Blake())
    assert header.length == 4096
    check_digest(header, memory, Blake())
    memory[100] ^= 1
    with pytest.raises(FrameError, match="sequence 5"):
        check_digest(header, memory, Blake())


def test_seal_empty_payload_has_no_digest() -> None:
    header = seal(Header(Kind.DIGESTS_REQUEST, 1, 1), b"", Blake())
    assert header.digest == bytes(16)
    check_digest(header, b"", Blake())


@pytest.mark.parametrize("flags", [{}, {"stripped": True}, {"trial": True}])
@pytest.mark.parametrize("final", [True, False])
def test_part_end_round_trips(final: bool, flags: dict[str, bool]) -> None:
    end = PartEnd(frames=5, final=final, nbytes=4096, **flags)
    header = Header(Kind.PART_END, 1, 1, 1, 0, 5, length=16)
    assert PartEnd.unpack(header, end.pack()) == end


@pytest.mark.parametrize(
    ("field", "payload"),
    [
        ("frames", PartEnd(4, True, 0).pack()),
        ("nbytes", PartEnd(5, True, 5 * BULK_PAYLOAD_MAX + 1).pack()),
        ("flags of PART_END", b"\x05\0\0\0\x08\0\0\0" + bytes(8)),
        ("length", b""),
    ],
)
def test_part_end_invalid_payload_names_field(field: str, payload: bytes) -> None:
    header = Header(Kind.PART_END, 1, 1, 1, 0, 5, length=16)
    with pytest.raises(FrameError) as caught:
        PartEnd.unpack(header, payload)
    assert caught.value.field == field


def test_frame_error_survives_pickling() -> None:
    error = pickle.loads(pickle.dumps(FrameError("term", "is wrong")))
    assert (error.field, str(error)) == (
        "term",
        "Malformed message: term is wrong. Check that both hosts run the same or adjacent releases; if they do, "
        "report this as a bug.",
    )


ZERO = Header(Kind.ZERO, 1, 1, 5, length=8)


def test_frames_of_one_part_share_two_zeromq_parts() -> None:
    sent = [(replace(ZERO, sequence=n), bytes([n]) * 8) for n in range(MESSAGE_FRAMES_MAX)]
    headers, payloads = pack_frames(sent)
    assert unpack_frames([headers, payloads]) == sent
    for wrong in (
        [headers],
        [headers[:-1], payloads],
        [headers, payloads[:-1]],
        [headers[:-64], payloads],
        [headers, payloads, payloads],
        pack_frames([*sent, sent[0]]),
    ):
        with pytest.raises(FrameError):
            unpack_frames(wrong)


@pytest.mark.parametrize(
    "change",
    [{"session": 2}, {"term": 2}, {"epoch": 6}, {"part": 1}, {"flags": 2}, {"kind": Kind.DIGESTS}, {"kind": Kind.FEED}],
)
def test_foreign_frame_in_a_message_is_rejected(change: dict[str, Any]) -> None:
    first = replace(ZERO, epoch=0, length=24)
    with pytest.raises(FrameError):
        unpack_frames(pack_frames([(first, bytes(24)), (replace(first, **change), bytes(24))]))
