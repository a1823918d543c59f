"""The buffer that keeps the pre-copy parts of an epoch out of the replica until that epoch is committed."""

from __future__ import annotations

import errno
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from checkpointd import native
from checkpointd.hypervisor.base import PAGE_SIZE, NoSpaceError
from checkpointd.hypervisor.local_memory import LocalMemory
from checkpointd.secondary.receive.budget import Budget, Reservation
from checkpointd.secondary.receive.content import DELTAS, PAGES, UNPOPULATED, ZERO, Part
from checkpointd.secondary.replica.image import Image, patched_words, runs
from checkpointd.secondary.replica.spill import SpillFile
from checkpointd.util.errors import StateError
from checkpointd.wire.frames import BytesLike
from checkpointd.wire.stream import writer
from checkpointd.wire.stream.bodies import iter_words, page_data_head, words_of
from checkpointd.wire.stream.records import PFN_MASK, TYPE_SHIFT, TYPES_WITH_DATA, PageType, RecordType


class BufferFullError(StateError):
    """A pre-copy part does not fit beside the replica. It can be admitted once the replica's epoch is invalidated,
    because it then goes directly into the image.
    """


class SpillError(NoSpaceError):
    """The spill file has failed, so acknowledged pre-copy parts may be lost. Only a new session sends them again."""


@dataclass(frozen=True, slots=True)
class PrecopySpace:
    """The memory budget and the directory of the spill file for one guest's pre-copy buffer."""

    budget: Budget
    directory: Path  # of the spill file
    progressed: Callable[[], None]  # called after each step of its I/O


class PrecopyBuffer:
    """The pre-copy parts of one epoch, merged. A part goes to this process's memory if the budget allows, and otherwise
    to a spill file. A zero page takes one bit. A delta is applied to a copy of its page, so that any number of parts
    takes at most the size of the guest.
    """

    def __init__(self, name: str, image: Image, space: PrecopySpace) -> None:
        """Create an empty buffer for the epoch after the one that `image` has. Raises BufferFullError."""
        self._image = image
        self._nr_pfns = nr_pfns = image.nr_pfns
        self._space = space
        self._reserved = Reservation(space.budget)
        self._spill: SpillFile | None = None
        try:
            self._listed = native.Bitmap(nr_pfns)  # in any part
            self._pages = native.Bitmap(nr_pfns)  # those of them that are populated
            self._spilled = native.Bitmap(nr_pfns)  # those of them whose latest content is in the spill file
            self._allocated = native.Bitmap(nr_pfns)  # in `_memory`; the others are holes there, and so zero
            self._checksums = native.PageChecksums(nr_pfns)
            self._memory = LocalMemory(f"live-{name}", nr_pfns)
        except (NoSpaceError, MemoryError, OSError) as error:
            raise BufferFullError(f"There is no space for pre-copy parts beside the replica. {error}") from error

    def verify_bases(self, part: Part, key: native.DigestKey) -> None:
        """Verify that each delta of `part` was computed against this host's latest content of its page, which is in
        this buffer or else in the replica. Raises DeltaBaseError and SpillError.
        """
        for bases, words, deltas in self._batches(part):
            with self._loaded(words), self._image.lock:
                bases.verify(deltas, key)

    def take(self, part: Part) -> None:
        """Add a pre-copy part to the buffer, after verify_bases(). Raises BufferFullError, and then changes nothing.
        Raises SpillError and DeltaBaseError, after which the part's pages are undefined.
        """
        data = self._bitmap([*map(words_of, part[PAGES]), *patched_words(part)])
        spill = None if self._allocate_memory(data) else self._allocate_spill(data)
        for bases, words, deltas in self._batches(part):
            with self._loaded(words), self._image.lock:
                pages = bases.patched(words, deltas)
            self._store(_record(array("Q", words), pages), spill)
        gone, zero = self._bitmap(part[UNPOPULATED]), self._bitmap(part[ZERO])
        for pfns in (gone, zero):
            self._listed.update(pfns)
            self._spilled -= pfns
        for words in (zero & self._allocated).pfn_words():
            native.zero_pages(self._memory.address, self._nr_pfns, self._allocated, words)
        self._pages -= gone
        self._pages.update(zero)
        for listed in part[ZERO]:
            self._checksums.add_zeros(listed)
        for record in part[PAGES]:
            self._store(record, spill)
        self._listed.update(data)
        if spill:
            with self._spill_errors():
                spill.flush()  # before the ack
        else:
            self._spilled -= data

    def merge(self) -> None:
        """Apply this buffer to the image, whose lock the caller holds. Raises SpillError, after which the image has
        only some of the pages.
        """
        image, populated, checksums = self._image.address, self._image.populated, self._image.checksums
        if self._spill:  # first, because later parts may have replaced some of its pages
            with self._spill_errors():
                for pfns in self._spill.batches():
                    native.scatter(image, self._nr_pfns, populated, self._read(self._spill, pfns), checksums)
        for words in (self._listed - self._pages).pfn_words():
            absent = array("Q", [PageType.XTAB << TYPE_SHIFT | pfn for pfn in iter_words(words)])
            native.drop_pages(image, self._nr_pfns, populated, absent.tobytes())
        in_memory = self._pages - self._spilled
        for words in (in_memory - self._allocated).pfn_words():  # reading a hole would allocate it
            native.zero_pages(image, self._nr_pfns, populated, words)
            self._space.progressed()  # no budget limits the number of zero pages
        native.merge(image, self._memory.address, self._nr_pfns, in_memory & self._allocated, populated)
        checksums.update(self._checksums, in_memory)

    def add_to(self, changed: native.Bitmap) -> None:
        """Add the pages that merge() changes to the bitmap `changed`."""
        changed.update(self._listed)

    def close(self) -> None:
        self._memory.close()
        self._checksums.close()
        self._reserved.release()
        if self._spill:
            self._spill.close()

    def _batches(self, part: Part) -> Iterator[tuple[native.BasePages, bytes, memoryview]]:
        """Yield the part's deltas in batches: the pages to which they apply, their pfn words, and the deltas. To read
        those pages, the caller needs _loaded() and the image's lock.
        """
        if not part[DELTAS]:
            return
        holes = self._pages - self._allocated - self._spilled  # reading one would allocate it
        bases = native.BasePages(
            (0, holes, self._checksums),
            (self._memory.address, self._pages, self._checksums),
            (self._image.address, self._image.populated - self._listed, self._image.checksums),
        )
        for payload in part[DELTAS]:
            for words, deltas in native.split_deltas(payload):
                yield bases, words, deltas

    def _store(self, record: BytesLike, spill: SpillFile | None) -> None:
        if spill:
            self._write(spill, record)
        else:
            native.scatter(self._memory.address, self._nr_pfns, self._pages, record, self._checksums)

    def _bitmap(self, lists: Iterable[BytesLike]) -> native.Bitmap:
        pfns = native.Bitmap(self._nr_pfns)
        for words in lists:
            native.mark(pfns, words)
        return pfns

    def _allocate_memory(self, pfns: native.Bitmap) -> bool:
        """Allocate the buffer's memory for these pages. Return False if the budget or the host does not have enough."""
        before, new = self._reserved.size, pfns - self._allocated
        if not self._reserved.resize(before + new.count() * PAGE_SIZE):
            return False
        try:
            for first, count in runs(new):
                self._memory.allocate(first, count)
        except OSError:
            for first, count in runs(new):
                self._memory.free(first, count)
            self._reserved.resize(before)
            return False
        self._allocated.update(new)
        return True

    # ------------------------------------------------------------ the spill file

    def _allocate_spill(self, pfns: native.Bitmap) -> SpillFile:
        directory = self._space.directory
        try:
            self._spill = self._spill or SpillFile(directory, self._nr_pfns, self._space.progressed)
            self._spill.allocate(iter(pfns))
        except OSError as error:
            raise BufferFullError(
                f"Cannot store a large epoch in {directory}: {error.strerror}. It can need as much space as the "
                f"guest has memory. See `df {directory}` on the secondary."
            ) from error
        return self._spill

    def _write(self, spill: SpillFile, record: BytesLike) -> None:
        pfns = array("Q")
        for word in iter_words(words_of(record)):
            if word >> TYPE_SHIFT in TYPES_WITH_DATA:
                pfns.append(word & PFN_MASK)
            else:
                self._pages.discard(word & PFN_MASK)
                self._spilled.discard(word & PFN_MASK)
        native.mark(self._pages, pfns)
        native.mark(self._spilled, pfns)
        self._checksums.add_record(record)
        with self._spill_errors():
            spill.write(pfns, memoryview(record)[len(record) - len(pfns) * PAGE_SIZE :])

    @contextmanager
    def _loaded(self, words: bytes) -> Iterator[None]:
        """Load the pages of `words` (pfn words) that are in the spill file, for a `with` block. Raises SpillError."""
        pfns = [pfn for pfn in iter_words(words) if pfn in self._spilled] if self._spill else []
        try:
            if self._spill and pfns:
                with self._spill_errors():
                    for first, count in runs(pfns):
                        self._memory.allocate(first, count)
                    native.scatter(self._memory.address, self._nr_pfns, self._pages, self._read(self._spill, pfns))
            yield
        finally:
            for first, count in runs(pfn for pfn in pfns if pfn not in self._allocated):
                self._memory.free(first, count)

    def _read(self, spill: SpillFile, pfns: Sequence[int]) -> bytes:
        """Read these pages from `spill` as a PAGE_DATA record. Raises OSError, also for a wrong checksum of a page
        whose current content is in that file.
        """
        pages = spill.read(pfns)
        if any(pfn in self._spilled for pfn in self._checksums.mismatches(pfns, pages)):
            raise OSError(errno.EIO, "A page has a wrong checksum")
        return _record(pfns, pages)

    @contextmanager
    def _spill_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise SpillError(
                f"The spill file of a large epoch in {self._space.directory} has failed: {error.strerror}. Check that "
                "file system on the secondary with `df` and `dmesg`."
            ) from error


def _record(pfns: Sequence[int], pages: bytes | bytearray) -> bytes:
    return writer.record(RecordType.PAGE_DATA, page_data_head(pfns) + pages)
