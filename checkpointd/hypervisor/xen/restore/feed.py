"""Keeps a domain of the guest ready on the standby: a thread sends xl the replica's image, epoch after epoch.

The thread reads the image while commits change it, as a live migration reads a running guest. It sends pages that have
changed behind it once more, and ends an epoch (*seals* it) only at a moment when no page is out of date.
"""

from __future__ import annotations

import os
import threading
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from checkpointd import native
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.xen.restore.receiver import InterruptedFeedError, XlReceiver, XlTimeouts
from checkpointd.hypervisor.xen.toolstack.adjust_config import with_memory_for, with_name
from checkpointd.hypervisor.xen.toolstack.permissions import require_allowed
from checkpointd.stream.records import TYPE_SHIFT, PageType
from checkpointd.stream.remus import RemusStream, seal
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError, HypervisorError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from checkpointd.hypervisor.base import DomainInfo, Replica
    from checkpointd.hypervisor.xen.restore.orphans import UuidReservation
    from checkpointd.stream.records import BytesLike

CHUNK_PAGES = 256  # in one record: 1 MiB, which is all the memory that a feed takes in this process
# How large one epoch may grow, in multiples of the guest's memory. It grows because commits change pages that were sent
# already. Xl keeps an epoch in memory until it is whole, so a feed that never catches up has to end.
MOST_ROUNDS = 2
# Bytes/s at which any Xen host applies an epoch. A host that QEMU emulates in software does 300 MB/s.
APPLY_RATE = 50_000_000


class Feed:
    """One xl, and the thread that sends it the replica, from the first page to the end of xl's input.

    Whole epochs (invariant 2): the thread seals an epoch only at a moment when no commit is under way and no page has
    changed since it was read. Then xl has got exactly the replica's committed epoch.
    """

    def __init__(
        self,
        make_receive: Callable[[int], XlReceiver],
        claim: UuidReservation,
        info: DomainInfo,
        static_records: bytes,
        replica: Replica,
        limits: XlTimeouts,
        allowed: Sequence[str] = (),
    ) -> None:
        """Start the thread. `make_receive` makes the receiver that runs xl, and gets the descriptor that will interrupt
        it. `allowed`: see permissions.require_allowed(). Raises OSError or RuntimeError if
        the system has no descriptor or no thread left.
        """
        self.epoch: int | None = None  # the last epoch that was sealed
        self.applied: int | None = None  # the last epoch that xl has applied
        self.sent = 0  # bytes of pages, in all
        self.error: CheckpointdError | OSError | None = None  # why the thread has failed; None: it has not
        self._claim = claim
        self._info = info
        self._static = static_records
        self._replica = replica
        self._limits = limits
        self._allowed = allowed
        self._last = False  # set by catch_up(): the thread ends once xl has the replica's epoch
        self._parts: list[BytesLike] = []
        self._there = native.Bitmap(replica.nr_pfns)  # pages that were sent, for which xl has taken memory
        with ExitStack() as undo:
            self._stop = os.eventfd(0, os.EFD_CLOEXEC)
            undo.callback(os.close, self._stop)
            self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            undo.callback(os.close, self._wake)
            self.receive = make_receive(self._stop)
            self._thread = threading.Thread(target=self._run, name=f"xl-feed-{info.uuid[:8]}")
            self._thread.start()
            undo.pop_all()

    @property
    def alive(self) -> bool:
        return self._thread.is_alive()

    @property
    def claimed(self) -> bool:
        """Whether the guest's UUID was free here, so that a domain that xl makes with it is ours."""
        return self._claim.made

    def committed(self) -> None:
        """Tell the thread that the replica has a new epoch."""
        os.eventfd_write(self._wake, 1)

    def catch_up(self, limit: float) -> None:
        """Wait until xl has applied the replica's epoch, `limit` seconds at most. The thread ends then. The caller
        makes sure that no commit comes meanwhile. Raises HypervisorError.
        """
        self._last = True
        self.committed()
        self._thread.join(limit)
        if self._thread.is_alive():
            raise HypervisorError(f"xl has not taken in epoch {self._replica.epoch} within {limit:.1f} s")
        if self.error is not None:
            raise HypervisorError(str(self.error)) from self.error
        if self.applied != self._replica.epoch:
            raise HypervisorError(f"xl has epoch {self.applied} and not {self._replica.epoch}")

    def finish(self) -> int:
        """Let xl finish the domain once catch_up() has returned, and return the domid. Also takes back the memory that
        the guest has given up. Raises HypervisorError.
        """
        domid = self.receive.finish()
        left = self._replica.populated
        gone = native.Bitmap.from_bytes(self._replica.nr_pfns, _without(bytes(self._there), bytes(left)))
        self.receive.shrink(_chunks(gone, CHUNK_PAGES), left.count())
        return domid

    def close(self) -> None:
        """End the thread, whatever it is doing, and stop following the replica. Does not end xl."""
        os.eventfd_write(self._stop, 1)
        self._thread.join()
        with self._replica.lock:
            self._replica.changed = None
        for descriptor in (self._stop, self._wake):
            os.close(descriptor)

    # ------------------------------------------------------------ the thread

    def _run(self) -> None:
        """Free the guest's UUID and feed xl. If that fails, note the error and end xl. Runs on the thread, so that no
        commit waits for the toolstack.
        """
        try:
            self._claim.make_way()
            self._feed()
        except InterruptedFeedError:
            pass
        except (CheckpointdError, OSError) as error:
            self.error = error
            try:
                self.receive.abort()
            except (CheckpointdError, OSError) as left:
                self.error = HypervisorError(f"{error}; and its domain is left behind: {left}")

    def _feed(self) -> None:
        """Start xl and send it one epoch after another. Returns once xl has applied the last one that catch_up() waits
        for.
        """
        with self._replica.lock:
            behind = native.Bitmap.from_bytes(self._replica.nr_pfns, bytes(self._replica.populated))
            self._replica.changed = native.Bitmap(self._replica.nr_pfns)
        config = with_name(
            with_memory_for(str(self._info.config["xl"]), behind.count()), self._claim.name(self._info.name)
        )
        # Admission has checked this too, but not for a replica that an earlier process has left on disk.
        require_allowed(config, self._allowed, self._info.disks)
        self.receive.start()
        self._claim.started(self.receive.identity)
        stream = RemusStream(self._parts.append)
        stream.begin(config, self._static)
        self._flush()
        self.receive.hold()
        self._claim.started(self.receive.identity, self.receive.domid)
        while True:
            size = self._epoch(stream, behind)
            self.receive.wait_applied(self._limits.stall + size / APPLY_RATE)
            self.applied = self.epoch
            while self.epoch == self._replica.epoch and not self._last:
                self.receive.wait(self._wake)
                with suppress(BlockingIOError):
                    os.eventfd_read(self._wake)
            if self.epoch == self._replica.epoch:
                return
            behind = self._changed()

    def _epoch(self, stream: RemusStream, behind: native.Bitmap) -> int:
        """Send one committed epoch: the pages in `behind`, which xl lacks, and those that change meanwhile. Returns how
        many bytes of pages were sent.
        """
        replica = self._replica
        most = MOST_ROUNDS * self._info.ram_pages * PAGE_SIZE
        size = 0
        while True:
            for pages in _chunks(behind, CHUNK_PAGES):
                size += self._pages(stream, pages)
            with replica.lock:
                assert replica.changed is not None, "set by this thread"
                if not replica.changed and replica.is_complete:
                    context, devices, epoch = replica.context, replica.devices, replica.epoch
                    break
                behind, replica.changed = replica.changed, native.Bitmap(replica.nr_pfns)
            if self.epoch is not None and size > most:
                raise HypervisorError(
                    f"the guest changes faster than xl takes it in: an epoch would need {size >> 20} MiB there"
                )
        self.receive.feed(context)
        failpoints.point("xl.before-seal")
        self.receive.seal(seal(devices), context)
        self.epoch = epoch
        failpoints.point("xl.after-seal")
        return size

    def _pages(self, stream: RemusStream, pages: list[int]) -> int:
        """Send these pages, and name those that the guest has given up. Returns how many bytes of pages were sent."""
        here = [pfn for pfn in pages if pfn in self._replica.populated]
        if here:
            stream.pages(self._replica.page_data(here))
            for pfn in here:
                self._there.add(pfn)
        if len(here) < len(pages):
            gone = set(pages).difference(here)
            stream.gone(_words(PageType.XTAB << TYPE_SHIFT | pfn for pfn in sorted(gone)))
        self._flush()
        self.sent += len(here) * PAGE_SIZE
        failpoints.point("xl.pages")
        return len(here) * PAGE_SIZE

    def _changed(self) -> native.Bitmap:
        """Return the pages that commits have changed since the last call, and begin to collect anew."""
        with self._replica.lock:
            behind = self._replica.changed
            assert behind is not None, "set by this thread"
            self._replica.changed = native.Bitmap(self._replica.nr_pfns)
            return behind

    def _flush(self) -> None:
        for part in self._parts:
            self.receive.feed(part)
        self._parts.clear()


def _without(bits: bytes, others: bytes) -> bytes:
    """Return the bits that are set in `bits` and not in `others`."""
    left = int.from_bytes(bits, "little") & ~int.from_bytes(others, "little")
    return left.to_bytes(len(bits), "little")


def _words(words: Iterable[int]) -> bytes:
    return b"".join(word.to_bytes(8, "little") for word in words)


def _chunks(pfns: Iterable[int], size: int) -> Iterator[list[int]]:
    chunk: list[int] = []
    for pfn in pfns:
        chunk.append(pfn)
        if len(chunk) == size:
            yield chunk
            chunk = []
    if chunk:
        yield chunk
