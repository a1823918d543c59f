"""Page digests of a replica: the reply to DIGESTS_REQUEST, and the audit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.native import Bitmap
from checkpointd.wire.frames import AUDIT_ENTRY, FLAG, Digester, Header, Kind, seal
from checkpointd.wire.server import SendResult

# 64 MiB of pages, a multiple of 64. A primary waits 30 s for each frame, and after a restart of the secondary all
# primaries request digests at the same time, of images that must first be read from disk.
PAGES_PER_FRAME = 16384


class DigestSender:
    """Sends the digests of all pages. Each frame is computed once the previous one is queued, which bounds memory."""

    def __init__(
        self,
        session: int,
        term: int,
        nr_pfns: int,
        key: Digester,
        make: DigestSource,
        send: Callable[[Header, bytes], SendResult],
    ) -> None:
        self._session = session
        self._term = term
        self._nr_pfns = nr_pfns
        self._key = key
        self._make = make
        self._send = send
        self._first = 0  # first pfn of the current frame
        self._waiting: tuple[Header, bytes] | None = None  # a frame that found the send queue full
        self._done = False  # everything is sent, or the request is obsolete
        self._next()

    def cancel(self) -> None:
        self._done = True

    def tick(self) -> None:
        """Retry the frame that found the send queue full."""
        if self._waiting and not self._done:
            self._offer(*self._waiting)

    def _next(self) -> None:
        count = min(PAGES_PER_FRAME, self._nr_pfns - self._first)
        self._make(self._first, count, self._made)

    def _made(self, digests: bytes) -> None:
        if self._done:
            return
        payload = self._first.to_bytes(8, "little") + digests
        last = self._first + PAGES_PER_FRAME >= self._nr_pfns
        header = Header(
            Kind.DIGESTS, self._session, self._term, sequence=self._first // PAGES_PER_FRAME, flags=FLAG if last else 0
        )
        self._offer(seal(header, payload, self._key), payload)

    def _offer(self, header: Header, payload: bytes) -> None:
        self._waiting = None
        match self._send(header, payload):
            case SendResult.FULL:
                self._waiting = (header, payload)
            case SendResult.DISCONNECTED:
                self._done = True  # the primary repeats the request on its next connection
            case SendResult.QUEUED:
                self._done = bool(header.flags)
                if not self._done:
                    self._first += PAGES_PER_FRAME
                    self._next()


class DigestSource(Protocol):
    def __call__(self, first: int, count: int, then: Callable[[bytes], None], /) -> None:
        """Call `then` on the server thread with the digests of `count` pages from pfn `first`. They end at the last
        populated page, because a small guest may have a million pfns.
        """
        ...


class PageDigester(Protocol):
    def digest_pages(self, address: int, nr: int) -> bytes:
        """Return the digests of `nr` pages at `address`, 16 bytes each."""
        ...


def audit(entries: bytes, image: int, populated: Bitmap, key: PageDigester) -> tuple[int, tuple[int, ...]]:
    """Compare the replica's pages with the primary's digests (invariant 10). Return the number of pages compared, and
    the pfns that differ.

    Each epoch carries digests, from earlier checkpoints, of a rotating sample of pages that should be clean since then.
    A difference means that the primary missed a write. `entries`: the verified content of AUDIT frames. `image`: the
    address of the image. An unpopulated page always differs.
    """
    compared = 0
    differing = []
    for pfn, digest in AUDIT_ENTRY.iter_unpack(entries):
        compared += 1
        if pfn not in populated or key.digest_pages(image + pfn * PAGE_SIZE, 1) != digest:
            differing.append(pfn)
    return compared, tuple(differing)
