"""The pages of a replica, in the memory that the hypervisor backend supplies."""

from __future__ import annotations

import ctypes
import logging
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

from checkpointd import native
from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, NoSpaceError, ReplicaMemory, RetainedMemory
from checkpointd.secondary.receive.content import DELTAS, PAGES, UNPOPULATED, ZERO, Part
from checkpointd.util.errors import HypervisorError
from checkpointd.wire.frames import BytesLike

log = logging.getLogger(__name__)


EXTENT_BYTES = EXTENT_PAGES * PAGE_SIZE
# Extents (128 MiB) that an image may have in addition to twice the guest's memory limit: for special pages,
# grant tables and video RAM, which lie outside the guest's RAM.
SPARE_EXTENTS = 64
RELEASE_EXTENTS = 32  # 64 MiB; the most that one commit frees, because the next ack waits for it
READ_PAGES = 256  # 1 MiB; copied at a time by pages()


class Image:
    """The pages of a replica, indexed by pfn. Space is reserved extent by extent before they are written."""

    def __init__(self, uuid: str, nr_pfns: int, memory: ReplicaMemory) -> None:
        """Create an empty image, which takes ownership of `memory`: `nr_pfns` pages, with no extent reserved yet."""
        self.nr_pfns = nr_pfns
        self.max_pages = nr_pfns  # the guest's memory limit (DomainInfo.max_pages); the owner of the image sets it
        self.populated = native.Bitmap(nr_pfns)
        self.address = memory.address  # of pfn 0
        self.lock = memory.lock  # for every access to a page
        self.checksums = native.PageChecksums(nr_pfns)  # guarded by `lock`
        self._uuid = uuid
        self._memory = memory
        self._nr_extents = -(-nr_pfns // EXTENT_PAGES)
        self._reserved = native.Bitmap(self._nr_extents)  # allocated extents
        self._mapped = native.Bitmap(self._nr_extents)  # prefaulted extents
        self._scratch = native.Bitmap(self._nr_extents)  # empty outside _missing()
        self._may_have_unused = False  # a reserved extent may be without a populated page after the next commit

    @property
    def size(self) -> int:
        """Bytes of memory that the image takes."""
        return min(self._reserved.count() * EXTENT_PAGES, self.nr_pfns) * PAGE_SIZE

    def is_destroyed(self) -> bool:
        """Return whether an operator has destroyed the domain that has the pages. Raises HypervisorError."""
        return self._memory.is_destroyed()

    def leave(self) -> None:
        """Make close() leave the pages for the next secondary process, if possible. May block."""
        self._memory.leave()

    def close(self) -> None:
        """Free the pages' checksums and their memory. A guest that was started in that memory keeps it. May block."""
        self.checksums.close()
        self._memory.close()

    # ------------------------------------------------------------ pages

    def pages(self) -> Iterator[tuple[list[int], bytes]]:
        """Yield the populated pages in order, as pfn words and contents."""
        for start, length in runs(self.populated):
            for at in range(start, start + length, READ_PAGES):
                count = min(READ_PAGES, start + length - at)
                with self.lock:
                    contents = ctypes.string_at(self.address + at * PAGE_SIZE, count * PAGE_SIZE)
                yield list(range(at, at + count)), contents

    def _apply(self, part: Part) -> None:
        """Write a part's pages and deltas into the image. Their space must be reserved, and the deltas' bases verified.
        The caller holds the lock.
        """
        for deltas in part[DELTAS]:  # first, because an invalid part may also drop their pages
            native.patch(self.address, deltas, self.checksums)
        for words in part[UNPOPULATED]:
            native.drop_pages(self.address, self.nr_pfns, self.populated, words)
        for words in part[ZERO]:
            native.zero_pages(self.address, self.nr_pfns, self.populated, words)
            self.checksums.add_zeros(words)
        for record in part[PAGES]:
            native.scatter(self.address, self.nr_pfns, self.populated, record, self.checksums)

    # ------------------------------------------------------------ allocation

    def reserve(self, lists: Iterable[BytesLike]) -> None:
        """Allocate memory for the pages in these lists of pfn words, before a commit writes them. Memory is allocated
        in extents of 2 MiB. Raises NoSpaceError, also if scattered pages would take over twice the guest's size.
        """
        missing = self._missing(self._reserved, lists)
        limit = 2 * self.max_pages // EXTENT_PAGES + SPARE_EXTENTS
        if missing and self._reserved.count() + len(missing) > limit:
            raise NoSpaceError(
                f"The guest has scattered its {self.max_pages * PAGE_SIZE >> 20} MiB of memory over its address space. "
                f"Its replica would exceed {limit * EXTENT_BYTES >> 20} MiB, the limit for a guest of that size. "
                "Restart the guest to compact its memory."
            )
        for extent in missing:
            try:
                with self.lock:
                    self._memory.reserve(extent)
            except (HypervisorError, OSError) as error:
                raise NoSpaceError(
                    f"The replica cannot grow beyond {self.size >> 20} MiB: {str(error).rstrip('.')}. Free memory on "
                    "the secondary's host."
                ) from error
            self._reserved.add(extent)
            self._may_have_unused = True

    def fill(self, retained: RetainedMemory, cancelled: Callable[[], bool]) -> None:
        """Move the `retained` pages into this empty image, and stop early if `cancelled` returns True. Computes no
        checksums. Raises HypervisorError and OSError, after which the image must be closed.
        """
        assert not self._reserved, "it is empty"
        for step in retained.move_to(self._memory, self.nr_pfns):
            for pfns in step:
                self._reserved.add(pfns.start // EXTENT_PAGES)
                self.populated.add(pfns.start, len(pfns))
            if cancelled():
                return

    def _release_unused(self) -> None:
        """Free up to RELEASE_EXTENTS extents that have no populated page. Call this only directly after a commit,
        because at any other time an admitted part may depend on them.
        """
        if not self._may_have_unused:
            return
        bits, width = bytes(self.populated), EXTENT_PAGES // 8
        unused = (extent for extent in self._reserved if not bits[extent * width : (extent + 1) * width].strip(b"\0"))
        batch = list(islice(unused, RELEASE_EXTENTS))
        self._may_have_unused = len(batch) == RELEASE_EXTENTS
        for extent in batch:
            self._reserved.discard(extent)
            self._mapped.discard(extent)
            try:
                with self.lock:
                    self._memory.release(extent)
            except (HypervisorError, OSError) as error:  # the epoch is committed regardless
                log.debug("%s: Cannot free extent %d of the replica: %s", self._uuid, extent, error)

    def prefault(self, lists: Iterable[BytesLike]) -> None:
        """Map the memory of the pages in these `lists` of pfn words in advance, so that a commit takes no page faults.
        Pass only pages with data: zero pages are neither cleared nor mapped before they change.
        """
        for extent in self._missing(self._mapped, lists):
            offset = extent * EXTENT_BYTES
            with self.lock:  # a foreign mapping never faults, and the kernel rejects this call for it
                native.prefault(self.address + offset, min(EXTENT_BYTES, self.nr_pfns * PAGE_SIZE - offset))
            self._mapped.add(extent)

    def _missing(self, done: native.Bitmap, lists: Iterable[BytesLike]) -> list[int]:
        """Return the indexes of the 2 MiB extents that have a page in `lists` (pfn words) and are not set in `done`."""
        found = False
        for words in lists:
            found |= native.mark_extents(self._scratch, done, words)
        if not found:
            return []
        missing = list(self._scratch)
        self._scratch.clear()
        return missing


def patched_words(part: Part) -> Iterator[bytes]:
    """Yield the pfn words of the pages for which the part has deltas."""
    for deltas in part[DELTAS]:
        for words, _ in native.split_deltas(deltas):
            yield words


def runs(pfns: Iterable[int]) -> Iterator[tuple[int, int]]:
    """Yield the first pfn and the length of each run of successive pfns."""
    first = length = 0
    for pfn in pfns:
        if pfn != first + length:
            if length:
                yield first, length
            first, length = pfn, 0
        length += 1
    if length:
        yield first, length
