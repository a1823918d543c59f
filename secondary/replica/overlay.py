"""Live parts of the epoch in the making, kept beside a committed replica until that epoch is whole."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from checkpointd import native
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.secondary.receive.budget import Reservation
from checkpointd.secondary.receive.content import GONE
from checkpointd.secondary.replica.image import Memory, NoRoomError, lay, runs, words_with_memory

if TYPE_CHECKING:
    from checkpointd.secondary.receive.budget import Budget
    from checkpointd.secondary.receive.content import Part

WORD = 8  # bytes of a pfn word


class Overlay:
    """The live parts of one epoch, laid over each other in memory of their own."""

    def __init__(self, name: str, nr_pfns: int, budget: Budget) -> None:
        """Raises OSError or MemoryError if there is no memory."""
        self._nr_pfns = nr_pfns
        self._budget = budget
        self._reserved = Reservation(budget)
        self._pages = native.Bitmap(nr_pfns)
        self._gone: list[bytes] = []  # pfn words
        self._memory = Memory(os.memfd_create(f"checkpointd-live-{name}", os.MFD_CLOEXEC), nr_pfns)

    def take(self, part: Part) -> None:
        """Add a live part, over those before it. Raises NoRoomError; nothing is changed then."""
        before = self._reserved.size
        new = sum(memoryview(words).nbytes // WORD for words in words_with_memory(part))
        if not self._reserved.resize(before + new * PAGE_SIZE + sum(map(len, part[GONE]))):
            raise NoRoomError(
                f"the pages of epoch {part.epoch} do not fit beside the replica: "
                f"{self._budget.used} of {self._budget.limit} bytes of --epoch-memory are in use"
            )
        try:
            self._allocate(part)
        except OSError as error:
            self._reserved.resize(before)
            raise NoRoomError(f"no memory for pages beside the replica: {error.strerror}") from error
        lay(part, self._memory.address, self._nr_pfns, self._pages)
        self._gone += [bytes(words) for words in part[GONE]]
        # A page that came before is counted once.
        self._reserved.resize(self._pages.count() * PAGE_SIZE + sum(map(len, self._gone)))

    def _allocate(self, part: Part) -> None:
        """Allocate memory for the part's pages, zero ones too: merge() reads them, which takes memory where there is
        none.
        """
        pages = native.Bitmap(self._nr_pfns)
        for words in words_with_memory(part):
            native.mark(pages, words)
        for first, length in runs(pages):
            self._memory.reserve(first * PAGE_SIZE, length * PAGE_SIZE)

    @property
    def pages(self) -> tuple[int, native.Bitmap]:
        """The address of pfn 0 in the overlay, and which pages the overlay has."""
        return self._memory.address, self._pages

    def merge(self, image: int, populated: native.Bitmap) -> None:
        """Apply all live parts to the image at the address `image`, and to `populated`, the bitmap of its pages."""
        # A page that went and came back is in the overlay, so first what went.
        for words in self._gone:
            native.drop_pages(image, self._nr_pfns, populated, words)
        native.merge(image, self._memory.address, self._nr_pfns, self._pages, populated)

    def add_to(self, changed: native.Bitmap) -> None:
        """Mark the pages that merge() changes."""
        changed.update(self._pages)
        for words in self._gone:
            native.mark(changed, words)

    def close(self) -> None:
        self._memory.close()
        self._reserved.release()
