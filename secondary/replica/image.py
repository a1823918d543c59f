"""The pages of a replica: a memfd, or a file that outlives the process (--replica-dir)."""

from __future__ import annotations

import errno
import logging
import mmap
import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd import native
from checkpointd.daemon.background import BackgroundCall
from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE
from checkpointd.secondary.receive.budget import Budget, Reservation
from checkpointd.secondary.receive.content import PAGES, UNPOPULATED, ZERO, Part
from checkpointd.util.errors import StateError
from checkpointd.util.problem import Problem
from checkpointd.wire.frames import BytesLike
from checkpointd.wire.stream.bodies import page_data_head, words_of
from checkpointd.wire.stream.records import RecordType
from checkpointd.wire.stream.writer import record_header

if TYPE_CHECKING:
    from checkpointd.secondary.replica.digests import PageDigester

log = logging.getLogger(__name__)


EXTENT_BYTES = EXTENT_PAGES * PAGE_SIZE
# Bytes that images leave free on their file system, for the failover records of all guests.
DISK_RESERVE = 64 << 20
# Extents (128 MiB) that an image in memory may have in addition to twice the guest's memory limit: for special pages,
# grant tables and video RAM, which lie outside the guest's RAM.
SPARE_EXTENTS = 64


class NoSpaceError(StateError):
    """There is not enough memory or disk space for a part."""


class ImageFiles:
    """The files of a replica on disk, which a later process may reuse."""

    def __init__(self, directory: Path, uuid: str) -> None:
        self.image = directory / f"{uuid}.image"
        self.manifest = directory / f"{uuid}.manifest"

    def remove(self) -> None:
        """Remove both files, the image first, which voids the manifest. Idempotent. Logs errors."""
        try:
            for path in (self.image, self.manifest):
                path.unlink(missing_ok=True)
        except OSError as error:
            log.error("Cannot remove the obsolete image %s: %s. Remove it manually.", self.image, error)


class SparseMemory:
    """A sparse mapping of the guest's size: pfn p is at byte p * 4096 of the file `fd`."""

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
        """Populate the page tables for these bytes, so that a commit causes no page faults. Best effort."""
        native.prefault(self.address + offset, length)

    def close(self) -> None:
        native.unmap_in_steps(self.address, len(self.map))
        self.map.close()
        os.close(self.fd)


class Image:
    """The pages of a replica, indexed by pfn. Space is reserved extent by extent before they are written."""

    def __init__(self, uuid: str, nr_pfns: int, directory: Path | None) -> None:
        """Create the image as a file in `directory`, or in memory if that is None. An earlier process's file is reused,
        but only as the base of a resync. Raises NoSpaceError.
        """
        self.nr_pfns = nr_pfns
        self.max_pages = nr_pfns  # the guest's memory limit (DomainInfo.max_pages); the owner of the image sets it
        self.files = None if directory is None else ImageFiles(directory, uuid)
        self._uuid = uuid
        self._syncing = BackgroundCall("image-sync")
        self._write_error: Problem | None = None  # the file has lost data
        self._nr_extents = -(-nr_pfns // EXTENT_PAGES)
        self._reserved = native.Bitmap(self._nr_extents)  # allocated extents
        self._mapped = native.Bitmap(self._nr_extents)  # prefaulted extents
        try:
            self.populated = native.Bitmap(nr_pfns)
            fd = self._open(self.files) if self.files else os.memfd_create(f"checkpointd-{uuid}", os.MFD_CLOEXEC)
            self._memory = SparseMemory(fd, nr_pfns)
        except (OSError, ValueError, OverflowError, MemoryError) as error:
            raise NoSpaceError(
                f"There is no space for a replica of {nr_pfns * PAGE_SIZE} bytes: {error}. Free memory on the "
                "secondary, or disk space with --replica-dir."
            ) from error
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
        """Return a PAGE_DATA record of these pages. During a commit they may be inconsistent."""
        head = page_data_head(pfns)
        length = len(head) + len(pfns) * PAGE_SIZE
        with memoryview(self._memory.map) as image:
            pages = [image[pfn * PAGE_SIZE : (pfn + 1) * PAGE_SIZE] for pfn in pfns]
            data = b"".join((record_header(RecordType.PAGE_DATA, length), head, *pages))
            for page in pages:
                page.release()
        return data

    def digests(self, key: PageDigester, first: int, count: int) -> bytes:
        """Return the digests of `count` pages, 16 bytes each, from pfn `first`, a multiple of 64. They end at the last
        populated page. Unpopulated pages before it have zeros.
        """
        here = [(first + at, length) for at, length in runs(self.populated.window(first, first + count))]
        found = bytearray((sum(here[-1]) - first if here else 0) * native.DIGEST_SIZE)
        for start, length in here:
            at = (start - first) * native.DIGEST_SIZE
            digests = key.digest_pages(self.address + start * PAGE_SIZE, length)
            found[at : at + length * native.DIGEST_SIZE] = digests
        return bytes(found)

    # ------------------------------------------------------------ allocation

    def reserve(self, lists: Iterable[BytesLike]) -> None:
        """Allocate the pages in these lists of pfn words, before a commit writes them. Raises NoSpaceError, also if the
        guest's pages are so scattered that each could cost an entire extent.
        """
        missing = list(self._missing(self._reserved, lists))
        limit = 2 * self.max_pages // EXTENT_PAGES + SPARE_EXTENTS
        if missing and self._reserved.count() + len(missing) > limit:
            raise NoSpaceError(
                f"The guest has scattered its {self.max_pages * PAGE_SIZE >> 20} MiB of memory over its address space. "
                f"Its replica would exceed {limit * EXTENT_BYTES >> 20} MiB, the limit for a guest of that size. "
                "Restart the guest to compact its memory."
            )
        for extent, offset, length in missing:
            try:
                self._memory.reserve(offset, length)
            except OSError as error:
                raise NoSpaceError(
                    f"There is no space for {length} more bytes of the replica: {error.strerror}. Free memory on the "
                    "secondary, or disk space with --replica-dir."
                ) from error
            self._reserved.add(extent)

    def prefault(self, lists: Iterable[BytesLike]) -> None:
        """Prefault the extents of the pages in `lists`. Only for pages with data: zero pages are neither cleared nor
        mapped before they change.
        """
        for extent, offset, length in self._missing(self._mapped, lists):
            self._memory.prefault(offset, length)
            self._mapped.add(extent)

    def _missing(self, done: native.Bitmap, lists: Iterable[BytesLike]) -> Iterator[tuple[int, int, int]]:
        """Yield the number, byte offset and byte length of each extent that has a page in `lists` and is not `done`."""
        missing = native.Bitmap(self._nr_extents)
        for words in lists:
            native.mark_extents(missing, done, words)
        for extent in missing:
            offset = extent * EXTENT_BYTES
            yield extent, offset, min(EXTENT_BYTES, self.nr_pfns * PAGE_SIZE - offset)

    # ------------------------------------------------------------ file

    def _open(self, files: ImageFiles) -> int:
        fd = os.open(files.image, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        size = self.nr_pfns * PAGE_SIZE
        reused = os.fstat(fd).st_size == size
        try:
            if reused:
                # The primary compares the digest of every page, so all may count as populated.
                self.populated.fill()
            else:
                os.ftruncate(fd, 0)
                disk = os.fstatvfs(fd)
                if disk.f_bavail * disk.f_frsize < size + DISK_RESERVE:
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            # Allocate everything, including holes, so that a full disk fails now and not in a commit.
            os.posix_fallocate(fd, 0, size)
            self._reserved.fill()
            self._mapped.fill()  # a file's pages are faulted in on demand
        except OSError:
            if not reused:
                os.ftruncate(fd, 0)
                files.image.unlink()
            os.close(fd)
            raise
        return fd

    def sync(self) -> Problem | None:
        """Start writing an image file back, unless that is in progress. Return the failure of an earlier call. The file
        is then corrupt: the kernel drops the dirty pages, reports the error once, and later reads old data.
        """
        problem = self._write_error
        if self.files is not None and not problem and not self._syncing.running:
            with suppress(OSError):  # no descriptor is free: the next call tries again
                fd = os.dup(self.fd)  # self.fd may be closed meanwhile
                if not self._syncing.start(lambda: self._write_out(fd)):
                    os.close(fd)
        return problem

    def _write_out(self, fd: int) -> None:
        try:
            os.fdatasync(fd)
        except OSError as error:
            self._write_error = _write_failed(error)
            log.error("%s: %s", self._uuid, self._write_error)
        finally:
            os.close(fd)

    def close(self, *, remove: bool = False) -> None:
        """Close the image. A file is kept for the next resync unless `remove`. Idempotent. I/O errors are logged."""
        if self._memory.map.closed:
            return
        try:
            if self.files and not remove:
                self._syncing.wait()  # the kernel reports an error only once, and that thread may receive it
                self._memory.map.flush()
        except OSError as error:
            self._write_error = _write_failed(error)
        # With a manifest, the file may be the only copy of the guest.
        if self.files and self._write_error and not remove and not self.files.manifest.exists():
            log.error("%s: %s The image is removed. A full sync follows.", self._uuid, self._write_error)
            remove = True
        self._memory.close()
        if self.files and remove:
            self.files.remove()


def _write_failed(error: OSError) -> Problem:
    return Problem(
        "image-write-failed",
        f"The replica's image could not be written to disk: {error.strerror}.",
        "Check the free space of its file system, and the kernel log.",
    )


def apply_part(part: Part, address: int, nr_pfns: int, populated: native.Bitmap) -> None:
    """Write a part to the image or pre-copy buffer at `address`: unpopulated pages first, then zero pages, then data. A
    page that is listed twice therefore ends up with its data.
    """
    for words in part[UNPOPULATED]:
        native.drop_pages(address, nr_pfns, populated, words)
    for words in part[ZERO]:
        native.zero_pages(address, nr_pfns, populated, words)
    for record in part[PAGES]:
        native.scatter(address, nr_pfns, populated, record)


def words_with_memory(part: Part) -> Iterator[BytesLike]:
    """Yield the pfn words of the part's pages that need memory. Zero pages count, because they may be written next."""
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


WORD = 8  # bytes of a pfn word


class PrecopyBuffer:
    """The pre-copy parts of one epoch, merged in separate memory until that epoch is committed."""

    def __init__(self, name: str, nr_pfns: int, budget: Budget) -> None:
        """Raises OSError or MemoryError if there is no memory."""
        self._nr_pfns = nr_pfns
        self._budget = budget
        self._reserved = Reservation(budget)
        self._pages = native.Bitmap(nr_pfns)
        self._unpopulated: list[bytes] = []  # pfn words
        self._memory = SparseMemory(os.memfd_create(f"checkpointd-live-{name}", os.MFD_CLOEXEC), nr_pfns)

    def take(self, part: Part) -> None:
        """Apply a pre-copy part. Raises NoSpaceError, and then changes nothing."""
        before = self._reserved.size
        new = sum(memoryview(words).nbytes // WORD for words in words_with_memory(part))
        if not self._reserved.resize(before + new * PAGE_SIZE + sum(map(len, part[UNPOPULATED]))):
            raise NoSpaceError(
                f"The pages of epoch {part.epoch} do not fit beside the replica: "
                f"{self._budget.used} of {self._budget.limit} bytes of --receive-buffer are in use. If this recurs, "
                "increase --receive-buffer."
            )
        try:
            self._allocate(part)
        except OSError as error:
            self._reserved.resize(before)
            raise NoSpaceError(
                f"There is no memory for pages beside the replica: {error.strerror}. Free memory on the secondary."
            ) from error
        apply_part(part, self._memory.address, self._nr_pfns, self._pages)
        self._unpopulated += [bytes(words) for words in part[UNPOPULATED]]
        # A page that was sent before is counted once.
        self._reserved.resize(self._pages.count() * PAGE_SIZE + sum(map(len, self._unpopulated)))

    def _allocate(self, part: Part) -> None:
        """Allocate the part's pages, including zero pages, because reading them in merge() would allocate them."""
        pages = native.Bitmap(self._nr_pfns)
        for words in words_with_memory(part):
            native.mark(pages, words)
        for first, length in runs(pages):
            self._memory.reserve(first * PAGE_SIZE, length * PAGE_SIZE)

    @property
    def pages(self) -> tuple[int, native.Bitmap]:
        """The address of pfn 0 in the pre-copy buffer, and which pages it has."""
        return self._memory.address, self._pages

    def merge(self, image: int, populated: native.Bitmap) -> None:
        """Apply the pre-copy buffer to the image at the address `image`, and to its bitmap `populated`."""
        # Drop first: a page that was repopulated later is in the pre-copy buffer.
        for words in self._unpopulated:
            native.drop_pages(image, self._nr_pfns, populated, words)
        native.merge(image, self._memory.address, self._nr_pfns, self._pages, populated)

    def add_to(self, changed: native.Bitmap) -> None:
        """Mark the pages that merge() changes."""
        changed.update(self._pages)
        for words in self._unpopulated:
            native.mark(changed, words)

    def close(self) -> None:
        self._memory.close()
        self._reserved.release()
