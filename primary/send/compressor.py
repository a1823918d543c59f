"""Compresses frames with Zstandard as --compression directs (docs/reference/wire-protocol.md, section 6)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from checkpointd.primary.send.compression_policy import CompressionPolicy
from checkpointd.wire.compression import LEVELS, FrameCodec
from checkpointd.wire.frames import BytesLike, Kind

if TYPE_CHECKING:
    from checkpointd.primary.memory.capture import Frame
    from checkpointd.util.clock import Clock

MIN_CODEC_INPUT = 512  # bytes; a smaller frame is a single packet either way
MIN_GAIN_DIVISOR = 16  # compression must save 1/16 of a frame to justify the secondary's decoding
# After WRITES that do not compress, a quarter as many bytes are sent without an attempt. So little is lost on a disk
# whose content alternates.
SKIP_DIVISOR = 4
MAX_SKIP = 32 << 20  # bytes; an encrypted disk then costs one attempt in 32 full frames


class Compressor:
    """Compresses each frame independently, so `mode`, the value of --compression, may change at any time."""

    def __init__(self, mode: str, clock: Clock) -> None:
        self.mode = mode
        self.policy = CompressionPolicy()  # decides in the mode "auto"
        self._codec = FrameCodec()
        self._clock = clock
        self._incompressible = 0  # bytes of WRITES since the last frame that has compressed
        self._skip_until = 0  # the mode "auto" makes no attempt until `_incompressible` exceeds this

    def compress(self, frame: Frame) -> tuple[Kind, BytesLike]:
        """Return the kind and the payload to send for a frame: COMPRESSED if that is worthwhile, else the original."""
        kind, payload = frame.kind, frame.payload
        if self.mode == "off" or kind not in LEVELS or len(payload) < MIN_CODEC_INPUT:
            return kind, payload
        if kind is Kind.WRITES:
            packed = self._pack_writes(payload)
        elif self.mode == "always" or self.policy.compress:
            started = self._clock()
            packed = self._codec.pack(kind, payload)
            self.policy.compressed(len(payload), len(packed), self._clock() - started)
        else:
            return kind, payload
        return (Kind.COMPRESSED, packed) if _is_shorter(packed, payload) else (kind, payload)

    def _pack_writes(self, payload: BytesLike) -> BytesLike:
        """Compress a payload of disk writes. With --compression auto, skip that for a while after incompressible data.

        The link's speed does not matter, because this compression costs less than the encryption that it saves.
        """
        self._incompressible += len(payload)
        if self.mode == "auto" and self._incompressible <= self._skip_until:
            return payload
        packed = self._codec.pack(Kind.WRITES, payload)
        if _is_shorter(packed, payload):
            self._incompressible = 0
        self._skip_until = self._incompressible + min(self._incompressible // SKIP_DIVISOR, MAX_SKIP)
        return packed


def _is_shorter(packed: BytesLike, payload: BytesLike) -> bool:
    return len(packed) <= len(payload) - len(payload) // MIN_GAIN_DIVISOR
