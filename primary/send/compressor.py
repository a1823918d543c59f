"""Compresses frames before they are sent, while the guest runs (docs/reference/wire-protocol.md, section 6).

The sender thread compresses one frame while libzmq sends the previous one.

The page cache holds pages as the secondary has them once all sent parts have arrived. This holds because a part is sent
only after the previous one was acked, and because a discarded or retransmitted part invalidates the cache.

If the cache or the replica is nevertheless wrong, a delta yields a page with the wrong digest, and the secondary
invalidates the replica. An unchanged page is not sent, and the audit skips it because it is dirty. So it is sent as an
empty delta once in VERIFY_PERIOD_NS.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.native import Arena, PageCache, body_size
from checkpointd.primary.memory.capture import Frame
from checkpointd.primary.send.compression_policy import AdaptiveCompression, AlwaysCompress
from checkpointd.wire.compression import FrameCodec
from checkpointd.wire.frames import BULK_PAYLOAD_MAX, Kind

if TYPE_CHECKING:
    from checkpointd.primary.send.compression_policy import CompressionPolicy

MIN_CODEC_INPUT = 512  # bytes; a smaller frame is a single packet either way
MIN_GAIN_DIVISOR = 16  # compression must save 1/16 of a frame to justify the secondary's decoding
VERIFY_PERIOD_NS = 10_000_000_000  # for the 600 unchanged pages of an idle guest, this costs as much as the audit


def create_compressor(mode: str, cache_bytes: int) -> Compressor | None:
    """Return the compressor for --compression, or None for "off". `cache_bytes`: --delta-cache. Raises CheckpointdError
    if out of memory.
    """
    if mode == "off":
        return None
    return Compressor(AlwaysCompress() if mode == "always" else AdaptiveCompression(), cache_bytes)


class Compressor:
    """Compresses the frames of each part, as its policy directs."""

    def __init__(
        self, policy: CompressionPolicy, cache_bytes: int, clock: Callable[[], int] = time.monotonic_ns
    ) -> None:
        """`cache_bytes`: the page cache's limit; it is populated on demand. Raises CheckpointdError if out of
        memory.
        """
        self.policy = policy
        self._cache = PageCache(cache_bytes)
        self._out = bytearray(body_size(BULK_PAYLOAD_MAX))
        self._codec = FrameCodec()
        self._clock = clock
        self._verify_at = clock() + VERIFY_PERIOD_NS
        # For the current part: compression time in ns, input bytes and output bytes.
        self._spent = self._staged = self._left = 0

    def begin(self, *, final: bool) -> None:
        """Start a part. All of its frames must follow. `final`: it ends an epoch."""
        self.policy.begin(final=final)
        self._spent = self._staged = self._left = 0

    def drop_unchanged(self, arena: Arena) -> int:
        """Remove the pages that the secondary already has from the part's arena, and return their size in bytes. Call
        this before the first compress() of the part.
        """
        if self.policy.every != 1:
            return 0
        started = self._clock()
        if started >= self._verify_at:
            self._verify_at = started + VERIFY_PERIOD_NS
            self._cache.expire()
        nbytes = self._cache.drop_unchanged(arena) * PAGE_SIZE
        spent = self._clock() - started
        self._spent += spent
        self.policy.delta_encoded(nbytes, 0, spent)
        return nbytes

    def compress(self, frame: Frame) -> bytes | None:
        """Return the compressed payload that replaces this frame's. None: send it uncompressed."""
        self._staged += frame.payload.nbytes
        compressed, started = None, self._clock()
        if frame.kind is Kind.PAGES:
            compressed = self._pages(frame)
        elif frame.kind is Kind.WRITES and not self.policy.calibrating:
            compressed = self._writes(frame)
        elif frame.kind in (Kind.ZERO, Kind.UNPOPULATED):
            self._cache.invalidate(frame.payload)
        self._spent += self._clock() - started
        self._left += frame.payload.nbytes if compressed is None else len(compressed)
        return compressed

    def sent(self, ns: int) -> None:
        """Record that the part has arrived, `ns` after begin()."""
        self.policy.sent(self._staged, self._left, ns - self._spent)

    def invalidate_cache(self) -> None:
        """Empty the page cache, because the secondary's pages are no longer known."""
        self._cache.clear()

    def close(self) -> None:
        self._cache.close()

    def _writes(self, frame: Frame) -> bytes | None:
        length = frame.payload.nbytes
        if length < MIN_CODEC_INPUT:
            return None
        packed = self._codec.pack(frame.kind, frame.payload)
        return packed if len(packed) <= length - length // MIN_GAIN_DIVISOR else None

    def _pages(self, frame: Frame) -> bytes | None:
        self._cache.encode(frame.payload)
        return self._writes(frame) if self.policy.compress else None
