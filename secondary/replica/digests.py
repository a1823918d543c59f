"""Answers DIGESTS_REQUEST with the digests of all pages of the replica, one frame after another."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.wire.frames import AUDIT_ENTRY, FLAG, Header, Kind, seal
from checkpointd.wire.server import SendResult

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.native import Bitmap
    from checkpointd.wire.frames import Digester


# Pages to a frame, a multiple of 64: 64 MiB. Primaries wait 30 s for a frame, and after a restart of the secondary all
# of them ask at once, for images that have to be read from disk first.
PAGES_A_FRAME = 16384


class DigestSender:
    """Makes and sends the frames of one answer. The next frame is made once the link has taken the one before, so that
    few are in memory at a time, whatever the guest's size.
    """

    def __init__(
        self,
        session: int,
        term: int,
        nr_pfns: int,
        key: Digester,
        make: MakeDigests,
        send: Callable[[Header, bytes], SendResult],
    ) -> None:
        self._session = session
        self._term = term
        self._nr_pfns = nr_pfns
        self._key = key
        self._make = make
        self._send = send
        self._first = 0  # first pfn of the frame that is being made, or waits
        self._waiting: tuple[Header, bytes] | None = None  # a frame that the link had no room for
        self._over = False  # all is sent, or nobody waits for it any more
        self._next()

    def cancel(self) -> None:
        """Stop, because the session is over, or the digests are asked for again."""
        self._over = True

    def tick(self) -> None:
        """Offer the frame that waits again, because the link may have room by now."""
        if self._waiting and not self._over:
            self._offer(*self._waiting)

    def _next(self) -> None:
        count = min(PAGES_A_FRAME, self._nr_pfns - self._first)
        self._make(self._first, count, self._made)

    def _made(self, digests: bytes) -> None:
        if self._over:
            return
        payload = self._first.to_bytes(8, "little") + digests
        last = self._first + PAGES_A_FRAME >= self._nr_pfns
        header = Header(
            Kind.DIGESTS, self._session, self._term, sequence=self._first // PAGES_A_FRAME, flags=FLAG if last else 0
        )
        self._offer(seal(header, payload, self._key), payload)

    def _offer(self, header: Header, payload: bytes) -> None:
        self._waiting = None
        match self._send(header, payload):
            case SendResult.FULL:
                self._waiting = (header, payload)
            case SendResult.DISCONNECTED:
                self._over = True  # the primary will ask again by its next connection
            case SendResult.QUEUED:
                self._over = bool(header.flags)
                if not self._over:
                    self._first += PAGES_A_FRAME
                    self._next()


class MakeDigests(Protocol):
    def __call__(self, first: int, count: int, then: Callable[[bytes], None], /) -> None:
        """Have `then` called, on the acceptor's thread, with the digests of `count` pages from pfn `first` on. They end
        with the last page that the replica has, because a small guest may have a million pfns and few pages.
        """
        ...


# -------------------------------------------------------------------- audit
# The audit: compares pages of the replica with what the primary says they are (invariant 10).
#
# With epochs the primary sends digests, taken in earlier pauses, of a rotating sample of pages that it believes to be
# clean since. After the commit the replica's pages must have those digests. If a page differs, the guest has written to
# it and the primary has missed that.


class PageDigester(Protocol):
    def digest_pages(self, address: int, nr: int) -> bytes:
        """Return the digests of `nr` pages from `address` on, 16 bytes for each."""
        ...


def compare(entries: bytes, image: int, populated: Bitmap, key: PageDigester) -> tuple[int, tuple[int, ...]]:
    """Compare the replica's pages with the primary's digests. Return how many pages were compared, and the pfns that
    differ, in the order they came.

    `entries`: the checked content of AUDIT frames; `image`: the address of the image, which holds every pfn named. A
    page that has no memory here differs, whatever the image holds there.
    """
    compared = 0
    differing = []
    for pfn, digest in AUDIT_ENTRY.iter_unpack(entries):
        compared += 1
        if pfn not in populated or key.digest_pages(image + pfn * PAGE_SIZE, 1) != digest:
            differing.append(pfn)
    return compared, tuple(differing)
