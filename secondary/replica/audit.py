"""The audit: compares pages of the replica with what the primary says they are (invariant 10).

With epochs the primary sends digests, taken in earlier pauses, of a rotating sample of pages that it believes to be
clean since. After the commit the replica's pages must have those digests. If a page differs, the guest has written to
it and the primary has missed that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.wire.frames import AUDIT_ENTRY

if TYPE_CHECKING:
    from checkpointd.native import Bitmap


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
