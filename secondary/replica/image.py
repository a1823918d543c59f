"""The pages of a replica: a memfd, or a file that outlives the process (--replica-storage disk)."""

from __future__ import annotations

import errno
import logging
import mmap
import os
from contextlib import suppress
from typing import TYPE_CHECKING

from checkpointd import native
from checkpointd.daemon.background import BackgroundCall
from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE
from checkpointd.secondary.receive.budget import Reservation
from checkpointd.secondary.receive.content import GONE, PAGES, ZERO
from checkpointd.stream.bodies import page_data_head, words_of
from checkpointd.stream.records import RecordType
from checkpointd.stream.writer import record_header
from checkpointd.util.errors import StateError

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from pathlib import Path

    from checkpointd.secondary.receive.budget import Budget
    from checkpointd.secondary.receive.content import Part
    from checkpointd.secondary.replica.digests import PageDigester
    from checkpointd.wire.frames import BytesLike

log = logging.getLogger(__name__)


EXTENT_BYTES = EXTENT_PAGES * PAGE_SIZE
# Bytes of a disk that no image takes: the notes of activations must find room there, this guest's and all others'.
DISK_RESERVE = 64 << 20
# Extents (128 MiB) that an image in memory may have in addition to twice the guest's memory limit: for special pages,
# grant tables and video RAM, which lie outside the guest's RAM.
SPARE_EXTENTS = 64


class NoSpaceError(StateError):
    """The memory or disk that a part needs is not there."""


class ImageFiles:
    """The files of a replica on disk, which a later process may take up."""

    def __init__(self, directory: Path, uuid: str) -> None:
        self.image = directory / f"{uuid}.image"
        self.manifest = directory / f"{uuid}.remainder"  # named so by earlier releases, whose files count, too

    def remove(self) -> None:
        """Remove both files, the image first: without it the manifest means nothing. Idempotent. Logs errors."""
        try:
            for path in (self.image, self.manifest):
                path.unlink(missing_ok=True)
        except OSError as error:
            log.error("%s is not needed any more, and cannot be removed: %s", self.image, error)


class SparseMemory:
    """Sparse memory of the guest's size, mapped here: pfn p is at byte p * 4096 of the file `fd`."""

    def __init__(self, fd: int, nr_pfns: int) -> None:
        """`fd` is closed with the memory, or if this fails."""
        self.fd = fd
        try:
            os.ftruncate(fd, nr_pfns * PAGE_SIZE)
            self.map = mmap.mmap(fd, nr_pfns * PAGE_SIZE)
        except BaseException:
            os.close(fd)
            raise
        self.address = native.address_of(self.map)

    def reserve(self, offset: int, length: int) -> None:
        """Allocate memory or disk for these bytes. Raises OSError if there is none."""
        os.posix_fallocate(self.fd, offset, length)

    def prefault(self, offset: int, length: int) -> None:
        """Fill our page tables for these bytes, so that a commit writes without page faults. Where that fails, the
        faults come later.
        """
        native.prefault(self.address + offset, length)

    def close(self) -> None:
        native.unmap_in_steps(self.address, len(self.map))
        self.map.close()
        os.close(self.fd)


class Image:
    """The pages of a replica, each at the place of its pfn. Memory or disk for them is reserved before they are
    written, extent by extent.
    """

    def __init__(self, uuid: str, nr_pfns: int, directory: Path | None) -> None:
        """Make the image as a file in `directory`, or in memory if that is None. The file of an earlier process is
        taken up, but only for the digests of its pages. Raises NoSpaceError.
        """
        self.nr_pfns = nr_pfns
        self.max_pages = nr_pfns  # the guest's memory limit (DomainInfo.max_pages); the owner of the image sets it
        self.files = None if directory is None else ImageFiles(directory, uuid)
        self._uuid = uuid
        self._syncing = BackgroundCall("image-sync")
        self._lost = ""  # why the file is not what was written to it; "": it is
        self._nr_extents = -(-nr_pfns // EXTENT_PAGES)
        self._reserved = native.Bitmap(self._nr_extents)  # extents with memory of their own
        self._mapped = native.Bitmap(self._nr_extents)  # those of them that were written to, or are about to be
        try:
            self.populated = native.Bitmap(nr_pfns)
            fd = self._open(self.files) if self.files else os.memfd_create(f"checkpointd-{uuid}", os.MFD_CLOEXEC)
            self._memory = SparseMemory(fd, nr_pfns)
        except (OSError, ValueError, OverflowError, MemoryError) as error:
            raise NoSpaceError(f"no room for a replica of {nr_pfns * PAGE_SIZE} bytes: {error}") from error
        self.fd = self._memory.fd  # for the hypervisor: a file of nr_pfns pages
        self.address = self._memory.address  # of pfn 0, mapped here

    @property
    def size(self) -> int:
        """Bytes of memory or disk that the image takes."""
        return os.fstat(self.fd).st_blocks * 512

    # ------------------------------------------------------------ pages

    def pages(self) -> Iterator[tuple[list[int], memoryview]]:
        """Yield the populated pages in order, as pfn words and contents, at most 256 pages at a time."""
        with memoryview(self._memory.map) as image:
            for start, length in runs(self.populated):
                for at in range(start, start + length, 256):
                    end = min(at + 256, start + length)
                    with image[at * PAGE_SIZE : end * PAGE_SIZE] as contents:
                        yield list(range(at, end)), contents

    def page_data(self, pfns: Sequence[int]) -> bytes:
        """Return a PAGE_DATA record of these pages as they are now. During a commit they may be half old, half new."""
        head = page_data_head(pfns)
        length = len(head) + len(pfns) * PAGE_SIZE
        with memoryview(self._memory.map) as image:
            pages = [image[pfn * PAGE_SIZE : (pfn + 1) * PAGE_SIZE] for pfn in pfns]
            data = b"".join((record_header(RecordType.PAGE_DATA, length), head, *pages))
            for page in pages:
                page.release()
        return data

    def digests(self, key: PageDigester, first: int, count: int) -> bytes:
        """Return the digests of `count` pages, 16 bytes each, beginning with pfn `first`, a multiple of 64. They end
        with the last page that is here. A page before it that is not here has zeros.
        """
        here = [(first + at, length) for at, length in runs(self.populated.window(first, first + count))]
        found = bytearray((sum(here[-1]) - first if here else 0) * native.DIGEST_SIZE)
        for start, length in here:
            at = (start - first) * native.DIGEST_SIZE
            digests = key.digest_pages(self.address + start * PAGE_SIZE, length)
            found[at : at + length * native.DIGEST_SIZE] = digests
        return bytes(found)

    # ------------------------------------------------------------ room

    def reserve(self, lists: Iterable[BytesLike]) -> None:
        """Allocate memory for the pages that these lists of pfn words name, before a commit writes them. Raises
        NoSpaceError, also if the guest has scattered its pages: each page could then cost an entire extent.
        """
        missing = list(self._missing(self._reserved, lists))
        limit = 2 * self.max_pages // EXTENT_PAGES + SPARE_EXTENTS
        if missing and self._reserved.count() + len(missing) > limit:
            raise NoSpaceError(
                f"the guest has scattered its {self.max_pages * PAGE_SIZE >> 20} MiB of memory over its address space, "
                f"and its replica would exceed {limit * EXTENT_BYTES >> 20} MiB. Restart the guest, "
                "or use --replica-storage disk"
            )
        for extent, offset, length in missing:
            try:
                self._memory.reserve(offset, length)
            except OSError as error:
                raise NoSpaceError(f"no room for {length} more bytes of the replica: {error.strerror}") from error
            self._reserved.add(extent)

    def prefault(self, lists: Iterable[BytesLike]) -> None:
        """Map the extents of the pages that `lists` names, so that a commit writes to them without page faults. Only
        for pages with data: those that are all zero are neither cleared nor mapped before they change.
        """
        for extent, offset, length in self._missing(self._mapped, lists):
            self._memory.prefault(offset, length)
            self._mapped.add(extent)

    def _missing(self, there: native.Bitmap, lists: Iterable[BytesLike]) -> Iterator[tuple[int, int, int]]:
        """Yield each extent (EXTENT_PAGES pages) that has a page named in `lists` and is not marked in `there`.

        An extent is its number, its offset in the image and its length, both in bytes. `lists` has pfn words.
        """
        missing = native.Bitmap(self._nr_extents)
        for words in lists:
            native.mark_extents(missing, there, words)
        for extent in missing:
            offset = extent * EXTENT_BYTES
            yield extent, offset, min(EXTENT_BYTES, self.nr_pfns * PAGE_SIZE - offset)

    # ------------------------------------------------------------ file

    def _open(self, files: ImageFiles) -> int:
        fd = os.open(files.image, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        size = self.nr_pfns * PAGE_SIZE
        here = os.fstat(fd).st_size == size
        try:
            if here:
                # The primary asks for the digest of each page, so every page may count as here.
                self.populated.fill()
            else:
                os.ftruncate(fd, 0)
                disk = os.fstatvfs(fd)
                if disk.f_bavail * disk.f_frsize < size + DISK_RESERVE:
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            # All of it at once, holes too: a full disk shows now, and not in a commit.
            os.posix_fallocate(fd, 0, size)
            self._reserved.fill()
            self._mapped.fill()  # a file's pages are in memory as they are needed
        except OSError:
            if not here:  # what the file got until this failed is worth nothing
                os.ftruncate(fd, 0)
                files.image.unlink()
            os.close(fd)
            raise
        return fd

    def sync(self) -> str:
        """Begin to write an image file to its disk, unless that is under way. Returns why an earlier call has failed,
        or "". After a failure the file is worth nothing: the kernel drops the pages, reports that once, and later reads
        old ones.
        """
        lost = self._lost
        if self.files is not None and not lost and not self._syncing.running:
            with suppress(OSError):  # no descriptor is free: the next call tries again
                fd = os.dup(self.fd)  # ours may be closed meanwhile
                if not self._syncing.start(lambda: self._write_out(fd)):
                    os.close(fd)
        return lost

    def _write_out(self, fd: int) -> None:
        try:
            os.fdatasync(fd)
        except OSError as error:
            self._lost = f"its image could not be written to disk: {error.strerror}"
            log.error("%s: %s", self._uuid, self._lost)
        finally:
            os.close(fd)

    def close(self, *, remove: bool = False) -> None:
        """Let go of the image. A file stays for its digests unless `remove`. Idempotent. An error of its disk is
        logged: no guest here or elsewhere depends on it.
        """
        if self._memory.map.closed:
            return
        try:
            if self.files and not remove:
                self._syncing.wait()  # the kernel tells of an error only once, and that thread may get it
                self._memory.map.flush()
        except OSError as error:
            self._lost = str(error)
        # With a manifest the file may be all there is of the guest.
        if self.files and self._lost and not remove and not self.files.manifest.exists():
            log.error("%s: every page will be sent anew, because its image is not kept: %s", self._uuid, self._lost)
            remove = True
        self._memory.close()
        if self.files and remove:
            self.files.remove()


def lay(part: Part, address: int, nr_pfns: int, populated: native.Bitmap) -> None:
    """Write a part's pages to the image or overlay at `address`: first drop those that are gone, then clear the zero
    ones, then copy those with data. So a page that is named twice ends as any sane sender sent it last: with data.
    """
    for words in part[GONE]:
        native.drop_pages(address, nr_pfns, populated, words)
    for words in part[ZERO]:
        native.zero_pages(address, nr_pfns, populated, words)
    for record in part[PAGES]:
        native.scatter(address, nr_pfns, populated, record)


def words_with_memory(part: Part) -> Iterator[BytesLike]:
    """Yield the pfn words of the part's pages that take memory: zero ones too, because they may be written next."""
    for record in part[PAGES]:
        yield words_of(record)
    yield from part[ZERO]


def runs(pfns: native.Bitmap) -> Iterator[tuple[int, int]]:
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


# -------------------------------------------------------------------- overlay
# Live parts of the epoch in the making, kept beside a committed replica until that epoch is whole.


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
        self._memory = SparseMemory(os.memfd_create(f"checkpointd-live-{name}", os.MFD_CLOEXEC), nr_pfns)

    def take(self, part: Part) -> None:
        """Add a live part, over those before it. Raises NoSpaceError; nothing is changed then."""
        before = self._reserved.size
        new = sum(memoryview(words).nbytes // WORD for words in words_with_memory(part))
        if not self._reserved.resize(before + new * PAGE_SIZE + sum(map(len, part[GONE]))):
            raise NoSpaceError(
                f"the pages of epoch {part.epoch} do not fit beside the replica: "
                f"{self._budget.used} of {self._budget.limit} bytes of --receive-buffer are in use"
            )
        try:
            self._allocate(part)
        except OSError as error:
            self._reserved.resize(before)
            raise NoSpaceError(f"no memory for pages beside the replica: {error.strerror}") from error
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
