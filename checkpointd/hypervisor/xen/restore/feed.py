"""The thread that keeps a warm domain up to date, by streaming the replica image to xl epoch by epoch.

The thread reads the image while commits change it, as a live migration reads a running guest. It resends the pages that
have changed, copies the last ones between two commits, and then ends (*seals*) the epoch.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress

from checkpointd import native
from checkpointd.hypervisor.base import PAGE_SIZE, DomainInfo, ReplicaView
from checkpointd.hypervisor.xen.restore.orphans import UuidReservation
from checkpointd.hypervisor.xen.restore.receiver import InterruptedFeedError, XlReceiver, XlTimeouts
from checkpointd.hypervisor.xen.toolstack.adjust_config import with_memory_for, with_name
from checkpointd.hypervisor.xen.toolstack.permissions import require_allowed
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError, HypervisorError
from checkpointd.wire.stream.records import TYPE_SHIFT, BytesLike, PageType
from checkpointd.wire.stream.remus import RemusStream, seal

CHUNK_PAGES = 256  # per record: 1 MiB
# Up to this many changed pages (16 MiB) are copied while commits wait, which takes milliseconds. Epochs that follow
# each other without a gap would otherwise never let the feed catch up.
FINAL_PAGES = 4096
# s from one epoch for xl to the next; just below an interval of 100 ms. More frequent epochs mostly repeat the same
# pages, and feeding each would take CPU time from the acks.
MIN_PERIOD = 0.09
# Size limit of one epoch, in multiples of the guest's memory. An epoch grows when commits change pages that were
# already sent. xl buffers an epoch until it is complete, so a feed that never catches up must be aborted.
MAX_EPOCH_GROWTH = 2
# Bytes/s; a lower bound for applying an epoch. Even a Xen host emulated by QEMU reaches 300 MB/s.
APPLY_RATE = 50_000_000


class Feed:
    """One xl process and the thread that streams the replica to it.

    Complete epochs only (invariant 2): the thread seals an epoch only after it has read the context, and all pages that
    have changed since they were sent, between two commits. xl then has exactly that committed epoch.
    """

    def __init__(
        self,
        make_receiver: Callable[[int], XlReceiver],
        reservation: UuidReservation,
        info: DomainInfo,
        static_records: bytes,
        replica: ReplicaView,
        limits: XlTimeouts,
        allowed: Sequence[str] = (),
    ) -> None:
        """Start the thread. `make_receiver` creates the receiver from its interrupt descriptor. `allowed`: see
        permissions.require_allowed(). Raises OSError or RuntimeError when out of descriptors or threads.
        """
        self.epoch: int | None = None  # the last epoch that was sealed
        self.applied: int | None = None  # the last epoch that xl has applied
        self.sent = 0  # total bytes of pages
        self.error: Exception | None = None  # why the thread has failed
        self._reservation = reservation
        self._info = info
        self._static = static_records
        self._replica = replica
        self._limits = limits
        self._allowed = allowed
        self._last = threading.Event()  # set by catch_up(): the thread exits when xl has the replica's epoch
        self._parts: list[BytesLike] = []
        self._allocated = native.Bitmap(replica.nr_pfns)  # pages that were sent, and that xl has allocated
        with ExitStack() as undo:
            self._stop = os.eventfd(0, os.EFD_CLOEXEC)
            undo.callback(os.close, self._stop)
            self._wake = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            undo.callback(os.close, self._wake)
            self.receiver = make_receiver(self._stop)
            self._thread = threading.Thread(target=self._run, name=f"xl-feed-{info.uuid[:8]}")
            self._thread.start()
            undo.pop_all()

    @property
    def alive(self) -> bool:
        return self._thread.is_alive()

    @property
    def reserved(self) -> bool:
        """Whether the guest's UUID was reserved, so that a new domain with that UUID belongs to this feed."""
        return self._reservation.made

    def committed(self) -> None:
        """Notify the thread that the replica has a new epoch."""
        os.eventfd_write(self._wake, 1)

    def catch_up(self, limit: float) -> None:
        """Wait at most `limit` seconds until xl has applied the replica's epoch; the thread then exits. The caller must
        prevent concurrent commits. Raises HypervisorError.
        """
        self._last.set()
        self.committed()
        self._thread.join(limit)
        if self._thread.is_alive():
            raise HypervisorError(
                f"xl did not apply epoch {self._replica.epoch} within {limit:.1f} s. Check the load of this host's "
                "dom0, and the logs in /var/log/xen."
            )
        if self.error is not None:
            raise HypervisorError(str(self.error)) from self.error
        if self.applied != self._replica.epoch:
            raise HypervisorError(
                f"xl has applied epoch {self.applied} instead of {self._replica.epoch}. That domain is not started. "
                "Report this as a bug, with the archive from `checkpointd diagnose`."
            )

    def finish(self) -> int:
        """After catch_up(), let xl finish the domain, and return the domid. Also frees the pages that the guest has
        ballooned out. Raises HypervisorError.
        """
        domid = self.receiver.finish()
        left = self._replica.populated
        gone = self._allocated - left
        self.receiver.shrink(_chunks(gone, CHUNK_PAGES), left.count())
        return domid

    def close(self) -> None:
        """Stop the thread, and stop tracking the replica's changes. Does not terminate xl."""
        os.eventfd_write(self._stop, 1)
        self._thread.join()
        with self._replica.lock:
            self._replica.changed = None
        for descriptor in (self._stop, self._wake):
            os.close(descriptor)

    # ------------------------------------------------------------ the thread

    def _run(self) -> None:
        """Reserve the guest's UUID and feed xl. On failure, store the error and abort xl. The reservation is made on
        this thread, so that no commit waits for the toolstack.
        """
        try:
            self._reservation.acquire()
            self._feed()
        except InterruptedFeedError:
            pass
        except Exception as error:  # noqa: BLE001 - the restorer reports it, also if it is a bug
            self.error = error
            try:
                self.receiver.abort()
            except (CheckpointdError, OSError) as left:
                self.error = HypervisorError(
                    f"{error} The incoming domain could not be destroyed, and may still occupy memory. Check `xl "
                    f"list`. {left}"
                )

    def _feed(self) -> None:
        """Start xl and send it one epoch after another, until catch_up() is satisfied."""
        with self._replica.lock:
            behind = native.Bitmap.from_bytes(self._replica.nr_pfns, bytes(self._replica.populated))
            self._replica.changed = native.Bitmap(self._replica.nr_pfns)
        config = with_name(
            with_memory_for(str(self._info.config["xl"]), behind.count()), self._reservation.name(self._info.name)
        )
        # Admission has checked this too, but not for a replica that an earlier process has left on disk.
        require_allowed(config, self._allowed, self._info.disks)
        self.receiver.start()
        self._reservation.started(self.receiver.identity)
        stream = RemusStream(self._parts.append)
        stream.begin(config, self._static)
        self._flush()
        self.receiver.hold()
        self._reservation.started(self.receiver.identity, self.receiver.domid)
        while True:
            started = time.monotonic()
            size = self._epoch(stream, behind)
            self.receiver.wait_applied(self._limits.stall + size / APPLY_RATE)
            self.applied = self.epoch
            self._last.wait(started + MIN_PERIOD - time.monotonic())
            while self.epoch == self._replica.epoch and not self._last.is_set():
                self.receiver.wait(self._wake)
                with suppress(BlockingIOError):
                    os.eventfd_read(self._wake)
            if self.epoch == self._replica.epoch:
                return
            behind = self._changed()

    def _epoch(self, stream: RemusStream, behind: native.Bitmap) -> int:
        """Send the pages in `behind` and those that change meanwhile, and seal the epoch. Returns the bytes sent."""
        replica = self._replica
        most = MAX_EPOCH_GROWTH * self._info.ram_pages * PAGE_SIZE
        size = 0
        while True:
            for pages in _chunks(behind, CHUNK_PAGES):
                size += self._pages(stream, pages)
                self._flush()
                failpoints.point("xl.pages")
            with replica.lock:
                assert replica.changed is not None, "set by this thread"
                behind, replica.changed = replica.changed, native.Bitmap(replica.nr_pfns)
                if behind.count() <= FINAL_PAGES and replica.is_complete:
                    size += sum(self._pages(stream, pages) for pages in _chunks(behind, CHUNK_PAGES))
                    context, devices, epoch = replica.context, replica.devices, replica.epoch
                    break
            if self.epoch is not None and size > most:
                raise HypervisorError(
                    f"The guest's memory changes faster than xl receives it: one epoch has grown to {size >> 20} MiB. "
                    "If this recurs, give this host's dom0 more CPU time, or set a longer --interval on the primary."
                )
        self._flush()
        self.receiver.feed(context)
        failpoints.point("xl.before-seal")
        self.receiver.seal(seal(devices), context)
        self.epoch = epoch
        failpoints.point("xl.after-seal")
        return size

    def _pages(self, stream: RemusStream, pages: list[int]) -> int:
        """Copy these pages for the next _flush(), with unpopulated ones as XTAB. Returns the bytes of page data."""
        here = [pfn for pfn in pages if pfn in self._replica.populated]
        if here:
            stream.pages(self._replica.page_data(here))
            for pfn in here:
                self._allocated.add(pfn)
        if len(here) < len(pages):
            gone = set(pages).difference(here)
            stream.unpopulated(_words(PageType.XTAB << TYPE_SHIFT | pfn for pfn in sorted(gone)))
        self.sent += len(here) * PAGE_SIZE
        return len(here) * PAGE_SIZE

    def _changed(self) -> native.Bitmap:
        """Return and reset the set of pages that commits have changed."""
        with self._replica.lock:
            behind = self._replica.changed
            assert behind is not None, "set by this thread"
            self._replica.changed = native.Bitmap(self._replica.nr_pfns)
            return behind

    def _flush(self) -> None:
        for part in self._parts:
            self.receiver.feed(part)
        self._parts.clear()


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
