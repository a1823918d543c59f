"""Makes frames smaller before they are sent, while the guest runs (docs/reference/wire-protocol.md, section 6).

Only the shipper's thread uses this, frame by frame, so that libzmq sends one frame while the next is made smaller.

The history holds pages as the standby has them once everything that was shipped has arrived. That is certain, because a
part is shipped only after the part before it was acked. Whatever else happens to a part, such as being abandoned or
asked for again, leads to invalidate_cache(), which empties the history. If the history is wrong all the same, the
standby sees that by the digest of the staged pages, which travels along, and asks for the part again.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.native import PageCache, body_size
from checkpointd.primary.send.compression_policy import AdaptiveCompression, AlwaysCompress
from checkpointd.wire.compression import DELTA, ZSTD, CompressedPayload, ZstdCodec
from checkpointd.wire.frames import BULK_PAYLOAD_MAX, Kind

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.primary.memory.capture import Frame
    from checkpointd.primary.send.compression_policy import CompressionPolicy
    from checkpointd.wire.frames import BytesLike

LEAST_CODED = 512  # bytes; a smaller frame is one packet, compressed or not
GAIN = 16  # a frame is reduced only if that saves at least one byte in so many, because the standby has to undo it


def create_compressor(mode: str, history: int) -> Compressor | None:
    """Return the reducer that --compression asks for; None: off. `history`: how many bytes it may keep of what the
    standby has (--delta-cache). Raises CheckpointdError if there is no memory for that.
    """
    if mode == "off":
        return None
    return Compressor(AlwaysCompress() if mode == "always" else AdaptiveCompression(), history)


class Compressor:
    """Makes the frames of each part smaller before they are sent, as far as its policy wants that."""

    def __init__(self, policy: CompressionPolicy, history: int, clock: Callable[[], int] = time.monotonic_ns) -> None:
        """`history`: how many bytes may be kept of pages as the standby has them. Memory is taken as pages come. Raises
        CheckpointdError if there is no memory.
        """
        self.policy = policy
        self._history = PageCache(history)
        self._out = bytearray(body_size(BULK_PAYLOAD_MAX))
        self._codec = ZstdCodec()
        self._clock = clock
        # Of the part under way: ns that reducing took, bytes that were staged, and bytes that went out for them.
        self._spent = self._staged = self._left = 0

    def begin(self, *, final: bool) -> None:
        """Begin a part. All of its frames have to follow. `final`: the part ends an epoch."""
        self.policy.begin(final=final)
        self._spent = self._staged = self._left = 0

    def reduce(self, frame: Frame) -> bytes | None:
        """Return the payload of a COMPRESSED frame to send instead of this frame. None: send this frame unreduced."""
        self._staged += frame.payload.nbytes
        reduced, started = None, self._clock()
        if self.policy.skip:
            pass  # the history is empty: invalidate_cache() came before, and nothing has been looked at since
        elif frame.kind is Kind.PAGES:
            reduced = self._pages(frame)
        elif frame.kind in (Kind.ZERO, Kind.UNPOPULATED):
            self._history.invalidate(frame.payload)
        self._spent += self._clock() - started
        self._left += frame.payload.nbytes if reduced is None else len(reduced)
        return reduced

    def sent(self, ns: int) -> None:
        """Note that the part has arrived, `ns` after begin()."""
        self.policy.sent(self._staged, self._left, ns - self._spent)

    def invalidate_cache(self) -> None:
        """Forget which pages the standby has, because that is no longer certain."""
        self._history.clear()

    def refused(self) -> None:
        """Reduce nothing for some time, because the standby has asked for a whole part again."""
        self.invalidate_cache()
        self.policy.refused()

    def close(self) -> None:
        self._history.close()

    def _pages(self, frame: Frame) -> bytes | None:
        policy, length = self.policy, frame.payload.nbytes
        flags, body = self._changes(frame.payload)
        content = body
        if policy.compress and len(body) >= LEAST_CODED:
            content = self._compress(body)
            flags |= ZSTD if content is not body else 0
        if not flags or policy.calibrating or len(content) > length - length // GAIN:
            return None
        return CompressedPayload(frame.digest, length, len(body), flags, content).pack()

    def _changes(self, record: memoryview) -> tuple[int, BytesLike]:
        every, started = self.policy.every, self._clock()
        result = self._history.encode(record, self._out if every == 1 else None, every=every)
        self.policy.changed(result.seen * PAGE_SIZE, result.nbytes, self._clock() - started)
        if not result.changes or not result.body:
            return 0, record
        return DELTA, memoryview(self._out)[: result.body]

    def _compress(self, body: BytesLike) -> BytesLike:
        started = self._clock()
        packed = self._codec.compress(body)
        shorter = len(packed) < len(body)
        self.policy.compressed(len(body), min(len(packed), len(body)), self._clock() - started)
        return packed if shorter else body
