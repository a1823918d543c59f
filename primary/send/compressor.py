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


class Compressor:
    """Compresses each frame independently, so `mode`, the value of --compression, may change at any time."""

    def __init__(self, mode: str, clock: Clock) -> None:
        self.mode = mode
        self.policy = CompressionPolicy()  # decides in the mode "auto"
        self._codec = FrameCodec()
        self._clock = clock

    def compress(self, frame: Frame) -> tuple[Kind, BytesLike]:
        """Return the kind and the payload to send for this frame."""
        kind, payload = frame.kind, frame.payload
        if self.mode == "off" or kind not in LEVELS or len(payload) < MIN_CODEC_INPUT:
            return kind, payload
        if kind is Kind.WRITES:  # their level costs less than the encryption that it saves, on any link
            packed = self._codec.pack(kind, payload)
        elif self.mode == "always" or self.policy.compress:
            started = self._clock()
            packed = self._codec.pack(kind, payload)
            self.policy.compressed(len(payload), len(packed), self._clock() - started)
        else:
            return kind, payload
        is_shorter = len(packed) <= len(payload) - len(payload) // MIN_GAIN_DIVISOR
        return (Kind.COMPRESSED, packed) if is_shorter else (kind, payload)
