"""The buffer that keeps the pre-copy parts of an epoch out of the replica until that epoch is committed."""

from __future__ import annotations

from collections.abc import Iterable

from checkpointd import native
from checkpointd.hypervisor.base import PAGE_SIZE, NoSpaceError
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.secondary.receive.budget import Budget, Reservation
from checkpointd.secondary.receive.content import PAGES, UNPOPULATED, ZERO, Part
from checkpointd.secondary.replica.image import runs
from checkpointd.util.errors import StateError
from checkpointd.wire.frames import BytesLike
from checkpointd.wire.stream.bodies import words_of


class BufferFullError(StateError):
    """A pre-copy part does not fit beside the replica. Without a committed epoch, it needs no buffer."""


class PrecopyBuffer:
    """The pre-copy parts of one epoch, merged in this process's memory. A zero page takes one bit."""

    def __init__(self, name: str, nr_pfns: int, budget: Budget) -> None:
        """Raises BufferFullError."""
        self._nr_pfns = nr_pfns
        self._budget = budget
        self._reserved = Reservation(budget)
        self._unpopulated: list[bytes] = []  # pfn words
        try:
            self._pages = native.Bitmap(nr_pfns)
            self._allocated = native.Bitmap(nr_pfns)  # the others are holes of the file, and so zero
            self.checksums = native.PageChecksums(nr_pfns)
            self._memory = LocalMemory(f"live-{name}", nr_pfns)
        except (NoSpaceError, MemoryError, OSError) as error:
            raise BufferFullError(f"There is no space for pre-copy parts beside the replica. {error}") from error

    def take(self, part: Part) -> None:
        """Apply a pre-copy part. Raises BufferFullError, and then changes nothing."""
        self._allocate(part)
        gone, zero = self._bitmap(part[UNPOPULATED]), self._bitmap(part[ZERO])
        for words in (zero & self._allocated).pfn_words():
            native.zero_pages(self._memory.address, self._nr_pfns, self._allocated, words)
        self._pages -= gone
        self._pages.update(zero)
        for listed in part[ZERO]:
            self.checksums.add_zeros(listed)
        for record in part[PAGES]:
            native.scatter(self._memory.address, self._nr_pfns, self._pages, record)
            self.checksums.add_record(record)
        self._unpopulated += [bytes(words) for words in part[UNPOPULATED]]

    def _allocate(self, part: Part) -> None:
        before = self._reserved.size
        new = self._bitmap(map(words_of, part[PAGES])) - self._allocated
        if not self._reserved.resize(before + new.count() * PAGE_SIZE + sum(map(len, part[UNPOPULATED]))):
            raise BufferFullError(
                f"The pages of epoch {part.epoch} do not fit beside the replica: "
                f"{self._budget.used} of {self._budget.limit} bytes of --receive-buffer are in use. If this recurs, "
                "increase --receive-buffer."
            )
        try:
            for first, count in runs(new):
                self._memory.allocate(first, count)
        except OSError as error:
            self._reserved.resize(before)
            raise BufferFullError(
                f"There is no memory for pages beside the replica: {error.strerror}. Free memory on the secondary."
            ) from error
        self._allocated.update(new)

    def _bitmap(self, lists: Iterable[BytesLike]) -> native.Bitmap:
        pfns = native.Bitmap(self._nr_pfns)
        for words in lists:
            native.mark(pfns, words)
        return pfns

    @property
    def pages(self) -> tuple[int, native.Bitmap]:
        """The address of pfn 0 in the pre-copy buffer, and which pages it has."""
        return self._memory.address, self._pages

    def merge(self, image: int, populated: native.Bitmap) -> None:
        """Apply the pre-copy buffer to the image at the address `image`, and to its bitmap `populated`."""
        # Drop first: a page that was repopulated later is in the pre-copy buffer.
        for words in self._unpopulated:
            native.drop_pages(image, self._nr_pfns, populated, words)
        for words in (self._pages - self._allocated).pfn_words():  # reading a hole would allocate it
            native.zero_pages(image, self._nr_pfns, populated, words)
        native.merge(image, self._memory.address, self._nr_pfns, self._pages & self._allocated, populated)

    def add_to(self, changed: native.Bitmap) -> None:
        """Mark the pages that merge() changes."""
        changed.update(self._pages)
        for words in self._unpopulated:
            native.mark(changed, words)

    def close(self) -> None:
        self._memory.close()
        self.checksums.close()
        self._reserved.release()
