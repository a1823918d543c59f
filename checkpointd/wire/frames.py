"""The frame header, and the limits of each kind of message (docs/reference/wire-protocol.md, sections 2 and 3).

Pure. Whatever the input, the functions raise only FrameError, which names the invalid field.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from enum import IntEnum
from operator import attrgetter, gt
from typing import Final, Protocol, TypeAlias

from checkpointd.devices.block import regions
from checkpointd.util.errors import WireError
from checkpointd.wire import versions

BytesLike: TypeAlias = bytes | bytearray | memoryview

HEADER_BYTES: Final = 64
FLAG: Final = 1  # the only flag; section 3 of the specification defines its meaning for each kind
NO_DIGEST: Final = bytes(16)

# Bytes of payload. Control: the largest JSON document. Bulk: one PAGE_DATA record of 256 pages (1 050 640), or a
# context of 1 MiB with the headers of its records.
CONTROL_PAYLOAD_MAX: Final = 256 << 10
BULK_PAYLOAD_MAX: Final = (1 << 20) + (64 << 10)
# Frames in one bulk message. That holds all of a small epoch, and bounds how long a message delays heartbeats.
MESSAGE_FRAMES_MAX: Final = 16
LEARNER_WINDOW: Final = 16  # frames that a learner has not acknowledged; they arrive while it syncs the previous ones

U32_MAX: Final = (1 << 32) - 1
I64_MAX: Final = (1 << 63) - 1
U64_MAX: Final = (1 << 64) - 1

_HEADER: Final = struct.Struct("<IHHIIQQQII16s")
_PART_END: Final = struct.Struct("<IIQ")
DISKS_ONLY: Final = 2  # a further flag in the header of ACK
_STRIPPED: Final = 2  # further flags in the payload of PART_END
_TRIAL: Final = 4
_OUTPUT_ACK: Final = struct.Struct("<QQ")
AUDIT_ENTRY: Final = struct.Struct("<Q16s")  # pfn, digest of its page under the session's key
UNCHANGED_ENTRY: Final = struct.Struct("<II16s")  # disk, region, digest of the region under the session's key
REGIONS_MAX: Final = 64  # in one REGIONS_REQUEST; reading this many takes a second on a slow disk
DIGESTS_KEPT: Final = 4096  # regions whose last reported digest the secondary keeps, to verify UNCHANGED


class FrameError(WireError):
    """The peer sent a malformed message, which ends its session."""

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(
            f"Malformed message: {field} {problem}. Check that both hosts run the same or adjacent releases; if they "
            "do, report this as a bug."
        )
        self.field = field
        self.problem = problem

    def __reduce__(self) -> tuple[type[FrameError], tuple[str, str]]:
        return FrameError, (self.field, self.problem)


class Channel(IntEnum):
    """The connection that a kind of message uses, and its direction: bits 7-6 of the kind."""

    CONTROL_TO_SECONDARY = 0
    CONTROL_TO_PRIMARY = 1
    BULK_TO_SECONDARY = 2
    BULK_TO_PRIMARY = 3


class Kind(IntEnum):
    HELLO = 0x01
    HEARTBEAT = 0x02
    QUERY = 0x03
    INVALIDATE = 0x04
    END = 0x05
    ENGINE_LOST = 0x06
    REGIONS_REQUEST = 0x07
    SWITCHOVER_REQUEST = 0x08
    HANDOVER = 0x09
    COLO_REQUEST = 0x0A
    CONTENT_REPLY = 0x0B
    SETTINGS = 0x0C
    SYNC_REQUEST = 0x0D
    LEARNER_HELLO = 0x0E
    SYNC_POINT = 0x0F
    MEMORY_REQUEST = 0x10
    HOLES_REQUEST = 0x1F
    CHECK_REQUEST = 0x20
    START_REQUEST = 0x21

    HELLO_ACK = 0x41
    REFUSED = 0x42
    HEARTBEAT_ACK = 0x43
    ACK = 0x44
    MISSING = 0x45
    RESYNC_REQUEST = 0x47
    INVALIDATED = 0x48
    ENGINE_LOST_ACK = 0x49
    SHUTDOWN_REQUEST = 0x4A
    REGIONS_REPLY = 0x4B
    SWITCHOVER_REPLY = 0x4C
    HANDOVER_REPLY = 0x4D
    COLO_REPORT = 0x4E
    CONTENT_REQUEST = 0x4F
    SYNC_GRANT = 0x50
    NO_REPLICA = 0x51
    LEARNER_ACK = 0x52
    MEMORY_REPORT = 0x53
    HOLES_REPLY = 0x5F
    CHECK_REPLY = 0x60
    START_REPLY = 0x61

    PAGES = 0x81
    ZERO = 0x82
    UNPOPULATED = 0x83
    CONTEXT = 0x84
    AUDIT = 0x85
    PART_END = 0x86
    DIGESTS_REQUEST = 0x87
    COMPRESSED = 0x88
    WRITES = 0x89
    DEVICES = 0x8A
    UNCHANGED = 0x8B
    PROGRESS = 0x8C
    FEED = 0x8D
    RESYNC = 0x8E
    DELTAS = 0x90
    BITMAPS = 0x91
    DEVICES_DELTA = 0x92
    HOLES = 0x9F

    DIGESTS = 0xC1
    BULK_ACK = 0xC2
    OUTPUT_ACK = 0xC3

    @property
    def channel(self) -> Channel:
        return Channel(self >> 6)


@dataclass(slots=True)  # a frozen one takes four times as long to create
class Header:
    """The header of a message, decoded. A field that this kind of message does not use is 0."""

    kind: Kind
    session: int
    term: int
    epoch: int = 0
    part: int = 0
    sequence: int = 0
    flags: int = 0
    length: int = 0  # bytes of payload
    digest: bytes = NO_DIGEST  # of the payload, 16 bytes
    version: int = field(default=0, compare=False)  # protocol version as received; 0: not received. pack() ignores it


# The content of one bulk message: a single frame, or up to MESSAGE_FRAMES_MAX frames of one part.
BulkFrames: TypeAlias = Sequence[tuple[Header, BytesLike]]


@dataclass(frozen=True, slots=True)
class _Shape:
    """The header fields and the payload length (`low` to `high` bytes) that one kind of message may have.

    The payload's length is `offset` plus a multiple of `unit`.
    """

    limits: tuple[int, ...]  # for the fields of _LIMITS; 0: this kind does not use the field
    has_digest: bool
    low: int = 0
    high: int = 0
    unit: int = 1
    offset: int = 0


# The largest value of each number in a header. That of `epoch` is the limit of JSON payloads.
_LIMITS: Final = {
    "flags": FLAG,
    "part": U32_MAX,
    "session": U64_MAX,
    "term": U64_MAX,
    "epoch": I64_MAX,
    "sequence": U32_MAX,
}
_numbers: Final = attrgetter(*_LIMITS)
_KINDS: Final = {kind.value: kind for kind in Kind}
_IN_PART = "flags epoch part sequence digest"


def _shape(uses: str = "", *, low: int = 0, high: int = 0, unit: int = 1, offset: int = 0, flags: int = FLAG) -> _Shape:
    used = ["session", "term", *uses.split()]
    limits = tuple(limit if name in used else 0 for name, limit in (_LIMITS | {"flags": flags}).items())
    return _Shape(limits, "digest" in used, low, high, unit, offset)


def _json(uses: str = "") -> _Shape:
    return _shape(uses, low=len("{}"), high=CONTROL_PAYLOAD_MAX)


_SHAPES: Final = {
    Kind.HELLO: _json(),
    Kind.HEARTBEAT: _shape("epoch flags", low=32, high=CONTROL_PAYLOAD_MAX),
    Kind.QUERY: _shape("epoch part"),
    Kind.INVALIDATE: _json(),
    Kind.END: _json("flags"),
    Kind.ENGINE_LOST: _json(),
    Kind.REGIONS_REQUEST: _shape(low=24, high=24),
    Kind.HOLES_REQUEST: _json(),
    Kind.SWITCHOVER_REQUEST: _shape(),
    Kind.HANDOVER: _json("epoch"),
    Kind.COLO_REQUEST: _json(),
    Kind.CONTENT_REPLY: _json(),
    Kind.MEMORY_REQUEST: _json(),
    Kind.SETTINGS: _json(),
    Kind.SYNC_REQUEST: _json(),
    Kind.LEARNER_HELLO: _json(),
    Kind.SYNC_POINT: _shape("epoch"),
    Kind.HELLO_ACK: _json(),
    Kind.REFUSED: _json(),
    Kind.HEARTBEAT_ACK: _shape("epoch flags", low=56, high=CONTROL_PAYLOAD_MAX),
    Kind.ACK: _shape("epoch part flags", flags=FLAG | DISKS_ONLY),
    Kind.MISSING: _json("epoch part"),
    Kind.RESYNC_REQUEST: _json(),
    Kind.INVALIDATED: _shape(),
    Kind.ENGINE_LOST_ACK: _shape(),
    Kind.SHUTDOWN_REQUEST: _shape(),
    Kind.REGIONS_REPLY: _shape("epoch", low=24, high=8 + 16 * REGIONS_MAX, unit=16, offset=8),
    Kind.HOLES_REPLY: _json(),
    Kind.SWITCHOVER_REPLY: _json(),
    Kind.HANDOVER_REPLY: _json(),
    Kind.COLO_REPORT: _json(),
    Kind.MEMORY_REPORT: _json(),
    Kind.SYNC_GRANT: _json(),
    Kind.NO_REPLICA: _shape(),
    Kind.LEARNER_ACK: _json(),
    Kind.CONTENT_REQUEST: _json(),
    Kind.CHECK_REQUEST: _json(),
    Kind.CHECK_REPLY: _json(),
    Kind.START_REQUEST: _json(),
    Kind.START_REPLY: _json(),
    Kind.PAGES: _shape(_IN_PART, low=16, high=BULK_PAYLOAD_MAX, unit=8),
    Kind.DELTAS: _shape(_IN_PART, low=29, high=BULK_PAYLOAD_MAX),
    Kind.ZERO: _shape(_IN_PART, low=8, high=BULK_PAYLOAD_MAX, unit=8),
    Kind.UNPOPULATED: _shape(_IN_PART, low=8, high=BULK_PAYLOAD_MAX, unit=8),
    Kind.CONTEXT: _shape(_IN_PART, low=8, high=BULK_PAYLOAD_MAX, unit=8),
    Kind.AUDIT: _shape(_IN_PART, low=24, high=BULK_PAYLOAD_MAX, unit=24),
    Kind.PART_END: _shape(_IN_PART, low=16, high=16),
    Kind.DIGESTS_REQUEST: _shape("flags"),
    Kind.COMPRESSED: _shape(_IN_PART, low=2, high=BULK_PAYLOAD_MAX),
    Kind.WRITES: _shape(_IN_PART, low=32, high=BULK_PAYLOAD_MAX, unit=32),
    Kind.DEVICES: _shape(_IN_PART, low=1, high=BULK_PAYLOAD_MAX),
    Kind.DEVICES_DELTA: _shape(_IN_PART, low=1, high=BULK_PAYLOAD_MAX),
    Kind.UNCHANGED: _shape(_IN_PART, low=24, high=BULK_PAYLOAD_MAX, unit=24),
    Kind.RESYNC: _shape(_IN_PART, low=regions.PACKED_MIN, high=regions.PACKED_MAX),
    Kind.HOLES: _shape(_IN_PART, low=regions.PACKED_MIN, high=regions.PACKED_MAX),
    Kind.PROGRESS: _shape(_IN_PART, low=24, high=72, unit=16, offset=8),
    Kind.BITMAPS: _shape(_IN_PART, low=1, high=BULK_PAYLOAD_MAX),
    Kind.FEED: _shape("flags sequence", low=24, high=BULK_PAYLOAD_MAX),
    Kind.DIGESTS: _shape("sequence flags digest", low=8, high=BULK_PAYLOAD_MAX, unit=16, offset=8),
    Kind.BULK_ACK: _shape("epoch part sequence"),
    Kind.OUTPUT_ACK: _shape("epoch", low=16, high=16),
}


def pack(header: Header, version: int | None = None) -> bytes:
    """Encode the header in a protocol `version`; None: the newest. Raises FrameError if unpack() would reject it."""
    version = version or versions.SUPPORTED.newest
    _check(header, version)
    return _pack(header, version)


def _pack(header: Header, version: int) -> bytes:
    return _HEADER.pack(
        versions.MAGIC,
        version,
        header.kind,
        header.flags,
        header.part,
        header.session,
        header.term,
        header.epoch,
        header.sequence,
        header.length,
        header.digest,
    )


def unpack(data: BytesLike) -> Header:
    """Decode a header. Raises FrameError if it is invalid."""
    size = memoryview(data).nbytes
    if size != HEADER_BYTES:
        raise FrameError("header", f"has {size} bytes, not {HEADER_BYTES}")
    magic, version, kind, flags, part, session, term, epoch, sequence, length, digest = _HEADER.unpack(data)
    if magic != versions.MAGIC:
        raise FrameError("magic", f"is {magic:#010x}, not {versions.MAGIC:#010x}: this is not checkpointd's protocol")
    if kind not in _KINDS:
        raise FrameError("kind", f"{kind:#x} is unknown")
    header = Header(
        _KINDS[kind],
        session,
        term=term,
        epoch=epoch,
        part=part,
        sequence=sequence,
        flags=flags,
        length=length,
        digest=digest,
        version=version,
    )
    _check(header, version)
    return header


def _check(header: Header, version: int) -> None:
    """Raise FrameError unless the header is valid in this protocol `version`. Keep it fast: each frame needs it."""
    kind, shape, numbers = header.kind, _SHAPES[header.kind], _numbers(header)
    if version != versions.SUPPORTED.newest:
        if not versions.SUPPORTED.includes(version):
            raise FrameError("version", f"is {version}, but this host supports {versions.SUPPORTED}")
        if not versions.has_kind(kind.name, version):
            raise FrameError("kind", f"{kind.name} does not exist in version {version}")
    if min(numbers) < 0 or any(map(gt, numbers, shape.limits)):
        for name, value, limit in zip(_LIMITS, numbers, shape.limits, strict=True):
            if not 0 <= value <= limit:
                raise FrameError(name, f"is {value}, but must be {f'in 0..{limit}' if limit else 0} in {kind.name}")
    if header.session == 0:
        raise FrameError("session", "is 0")
    if not shape.low <= header.length <= shape.high:
        raise FrameError("length", f"is {header.length}, but {kind.name} has {shape.low} to {shape.high} bytes")
    if (header.length - shape.offset) % shape.unit:
        raise FrameError("length", f"is {header.length}, but {kind.name} has {shape.offset} + n * {shape.unit} bytes")
    if len(header.digest) != len(NO_DIGEST):
        raise FrameError("digest", f"has {len(header.digest)} bytes, not {len(NO_DIGEST)}")
    if header.digest != NO_DIGEST and not shape.has_digest:
        raise FrameError("digest", f"is not 0, but {kind.name} has none")


def pack_message(header: Header, payload: BytesLike, version: int | None = None) -> list[BytesLike]:
    """Return the ZeroMQ parts of a message: the header, and the payload if there is one. `version`: see pack(). Raises
    FrameError if the header is invalid or does not match the payload.
    """
    size = memoryview(payload).nbytes
    if size != header.length:
        raise FrameError("length", f"is {header.length}, but the payload has {size} bytes")
    return [pack(header, version), payload] if size else [pack(header, version)]


def unpack_message(parts: Sequence[BytesLike], channel: Channel) -> tuple[Header, memoryview]:
    """Return the header and the payload of a message received on `channel`. Raises FrameError if the header is invalid
    or does not match the payload's length. The payload's content is not checked.
    """
    if not 1 <= len(parts) <= 2:
        raise FrameError("message", f"has {len(parts)} parts, not 1 or 2")
    header = unpack(parts[0])
    # ACK is first sent on the bulk connection, and repeated on the control connection.
    if header.kind >> 6 != channel and (header.kind, channel) != (Kind.ACK, Channel.BULK_TO_PRIMARY):
        raise FrameError("kind", f"{header.kind.name} does not belong on {channel.name}")
    payload = memoryview(parts[1] if len(parts) == 2 else b"")
    if payload.nbytes != header.length:
        raise FrameError("length", f"is {header.length}, but {payload.nbytes} bytes were received")
    if len(parts) == 2 and not payload.nbytes:
        raise FrameError("message", "has an empty second part")
    return header, payload


def pack_frames(frames: BulkFrames, version: int | None = None) -> list[BytesLike]:
    """Encode `frames` as one bulk message to the secondary, in a protocol `version` (None: the newest). Return its
    ZeroMQ parts: the joined headers, and the joined payloads, if any. Only the receiver validates the frames, and
    checks that the payloads have at most BULK_PAYLOAD_MAX bytes in total.
    """
    version = version or versions.SUPPORTED.newest
    headers = b"".join([_pack(header, version) for header, _ in frames])
    payloads = frames[0][1] if len(frames) == 1 else b"".join([payload for _, payload in frames])
    return [headers, payloads] if payloads else [headers]


def unpack_frames(parts: Sequence[BytesLike]) -> BulkFrames:
    """Split the ZeroMQ `parts` of a bulk message to the secondary into (header, payload) frames. Raises FrameError if a
    header or a length is invalid, or if the frames belong to different parts of an epoch.
    """
    if len(parts) != 2 or len(parts[0]) <= HEADER_BYTES:
        return [unpack_message(parts, Channel.BULK_TO_SECONDARY)]
    headers, payloads = parts
    if len(headers) > MESSAGE_FRAMES_MAX * HEADER_BYTES:
        raise FrameError("message", f"has more than {MESSAGE_FRAMES_MAX} frames")
    frames, positions, end = [], set(), 0
    for at in range(0, len(headers), HEADER_BYTES):
        header = unpack(headers[at : at + HEADER_BYTES])
        if header.kind >> 6 != Channel.BULK_TO_SECONDARY or not _SHAPES[header.kind].has_digest:
            raise FrameError("kind", f"{header.kind.name} does not belong in a part")
        positions.add((header.session, header.term, header.epoch, header.part))
        start, end = end, end + header.length
        # A view would keep the entire message in memory, of which the receive buffer counts only this frame.
        frames.append((header, bytes(payloads[start:end])))
    if len(positions) > 1:
        raise FrameError("message", "has frames of several parts")
    if end != len(payloads):
        raise FrameError("length", f"is {end} in total, but {len(payloads)} bytes were received")
    return frames


class Digester(Protocol):
    """The interface of a session's secret key, with which both hosts compute the 16-byte digests of payloads."""

    def digest(self, data: BytesLike, /) -> bytes: ...


def seal(header: Header, payload: BytesLike, key: Digester) -> Header:
    """Return the header with the length and the digest of this bulk payload filled in."""
    length = memoryview(payload).nbytes
    return replace(header, length=length, digest=key.digest(payload) if length else NO_DIGEST)


def check_digest(header: Header, payload: BytesLike, key: Digester) -> None:
    """Raise FrameError if the payload does not match the digest that seal() has put into the header."""
    if header.length and key.digest(payload) != header.digest:
        raise FrameError(
            "digest",
            f"does not match the payload ({header.kind.name}, epoch {header.epoch},"
            f" part {header.part}, sequence {header.sequence}): the sender's memory changed"
            " while it was sent",
        )


@dataclass(frozen=True, slots=True)
class PartEnd:
    """The payload of PART_END, by which the secondary checks that the part is complete."""

    frames: int  # how many frames the part has before PART_END
    final: bool  # this part ends the epoch
    nbytes: int  # total payload of those frames; a compressed one counts with its uncompressed length
    _: KW_ONLY  # only in a session with disk epochs:
    stripped: bool = False  # the part has lost its memory, which was in the frames from `frames` on
    trial: bool = False  # output does not wait for this disk epoch, so the guest must not be booted from it

    def pack(self) -> bytes:
        flags = FLAG * self.final | _STRIPPED * self.stripped | _TRIAL * self.trial
        return _PART_END.pack(self.frames, flags, self.nbytes)

    @classmethod
    def unpack(cls, header: Header, payload: BytesLike) -> PartEnd:
        """Decode the payload of a PART_END. Raises FrameError if it contradicts its header or itself."""
        if memoryview(payload).nbytes != _PART_END.size:
            raise FrameError("length", f"of PART_END is not {_PART_END.size}")
        frames, flags, nbytes = _PART_END.unpack(payload)
        if flags > FLAG | _STRIPPED | _TRIAL:
            raise FrameError("flags of PART_END", f"is {flags:#x}: bits 31-3 must be 0")
        if frames != header.sequence:
            raise FrameError("frames", f"is {frames}, but PART_END has sequence {header.sequence}")
        if nbytes > frames * BULK_PAYLOAD_MAX:
            raise FrameError("nbytes", f"is {nbytes}, more than {frames} frames can hold")
        return cls(frames, bool(flags & FLAG), nbytes, stripped=bool(flags & _STRIPPED), trial=bool(flags & _TRIAL))


@dataclass(frozen=True, slots=True)
class OutputAck:
    """An output ack: the secondary VM has produced the same output as the primary VM, so that output may leave."""

    base: int  # the epoch from which the secondary VM runs
    output_epoch: int  # the epoch of the output buffer that the checkpoint of `base` has opened
    count: int  # cumulative: it covers the frames 1 to `count` of that output epoch

    def frame(self, session: int, term: int) -> tuple[Header, bytes]:
        """Return the header and the payload of the OUTPUT_ACK frame for this ack."""
        return Header(Kind.OUTPUT_ACK, session, term, self.base, length=_OUTPUT_ACK.size), _OUTPUT_ACK.pack(
            self.output_epoch, self.count
        )

    @classmethod
    def unpack(cls, header: Header, payload: BytesLike) -> OutputAck:
        """Decode an OUTPUT_ACK that unpack_message() has returned."""
        return cls(header.epoch, *_OUTPUT_ACK.unpack(payload))
