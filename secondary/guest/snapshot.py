"""Reads the memory and the disks of one committed epoch while later epochs are committed (docs/design/drill.md)."""

from __future__ import annotations

import ctypes
import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, DomainInfo
from checkpointd.hypervisor.drill import EpochState
from checkpointd.native import Bitmap
from checkpointd.secondary.disk.snapshot import DiskSnapshot
from checkpointd.secondary.disk.store import DiskStore
from checkpointd.secondary.replica.image import runs
from checkpointd.secondary.replica.replica import Replica
from checkpointd.util.errors import StateError
from checkpointd.util.problem import Problem

LOCKED_PAGES: Final = 2048  # 8 MiB; a last round of this size delays a commit by a few milliseconds
MAX_ROUNDS: Final = 10  # later rounds shrink no further, because the guest's working set remains


class ReplicaSnapshot:
    """Lets one reader, such as a drill, copy one epoch of a replica while commits continue. The replica thread grants
    the access with attach(), and revokes it with detach().

    Pages are read only under the replica's lock, and never after end(). The lock is never held while the reader's code
    runs, so no commit or failover waits for that.
    """

    info: DomainInfo  # these three are valid after wait_attached()
    static_records: bytes
    pages: int  # that were populated at attach()

    def __init__(self, limit: int) -> None:
        """Create a snapshot that is not attached to a replica yet. It may buffer `limit` bytes of memory pages, and
        another `limit` bytes of disk sectors that later epochs overwrite.
        """
        self.ended = ""  # why it can no longer be read, as a sentence
        self.disks: DiskSnapshot | None = None  # None: the guest has none
        self.disk_epoch: int | None = None  # set if the snapshot has only disks
        self._limit = limit
        self._decided = threading.Event()  # attached or ended
        self._replica: Replica | None = None
        self._store: DiskStore | None = None

    # ------------------------------------------------------------ on the replica thread

    def attach(self, info: DomainInfo, static_records: bytes, replica: Replica, store: DiskStore | None) -> None:
        """Connect the snapshot to a complete `replica` and its disks (`store`), and wake the thread in wait_attached(),
        such as a drill's, which may then call copy().
        """
        self.info, self.static_records, self.pages = info, static_records, replica.populated.count()
        self._replica, self._store = replica, store
        self.disks = store.new_snapshot(self._limit) if store else None
        self._decided.set()

    def attach_disks(self, info: DomainInfo, epoch: int, store: DiskStore) -> None:
        """Take the snapshot of a mirrored guest, whose `store` has committed `epoch`, and wake the thread in
        wait_attached(). There are no pages to copy.
        """
        self.info, self.static_records, self.pages, self.disk_epoch = info, b"", 0, epoch
        self.disks = store.new_snapshot(self._limit)
        store.take_snapshot(self.disks)
        if self.ended:  # end() may have found no disks to close
            self.disks.close()
        self._decided.set()

    def detach(self, reason: str) -> None:
        """End the snapshot for `reason`, and wait until no page is being read. That takes at most one copy of 2 MiB."""
        self.end(reason)
        if self._replica is not None:
            with self._replica.lock:
                self._replica.changed_for_snapshot = None

    # ------------------------------------------------------------ on any thread

    def end(self, reason: str) -> None:
        """End the snapshot: further reads fail with `reason`, and disk sectors are no longer saved before commits
        overwrite them. A repeated call keeps the first reason. Never blocks.
        """
        self.ended = self.ended or reason
        if self.disks:
            self.disks.close()
        self._decided.set()

    # ------------------------------------------------------------ on the reader's thread

    def wait_attached(self) -> None:
        """Block until attach() has connected the snapshot to a replica. Raises StateError if the snapshot has ended."""
        self._decided.wait()
        self._require_open()

    def copy(self, write: Callable[[Sequence[int], bytes], None]) -> EpochState:
        """Pass all of the replica's pages to `write(pfns, data)`, and then, in rounds, the pages that commits have
        changed meanwhile. Return the epoch to which the written pages, and the disk snapshot `self.disks`, belong.

        Raises what `write` raises. Raises StateError if the snapshot has ended, or a page of the replica is corrupt.
        """
        replica = self._replica
        assert replica is not None, "wait_attached() has returned"
        try:
            state, last_round = self._converge(replica, write)
        finally:
            with replica.lock:
                replica.changed_for_snapshot = None
        while last_round:
            write(*last_round.popleft())
        return state

    def _converge(
        self, replica: Replica, write: Callable[[Sequence[int], bytes], None]
    ) -> tuple[EpochState, deque[tuple[list[int], bytes]]]:
        changed, previous = replica.populated, 2 * replica.nr_pfns
        for remaining in reversed(range(MAX_ROUNDS)):
            with replica.lock:
                stale = changed & replica.populated
                count = stale.count()
                is_last = count <= LOCKED_PAGES or 2 * count > previous or not remaining
                if is_last and count * PAGE_SIZE <= self._limit:
                    pages = deque(self._read(replica, batch) for batch in stale.batches(EXTENT_PAGES))
                    return self._take(replica), pages
                changed = replica.changed_for_snapshot = Bitmap(replica.nr_pfns)
            for batch in stale.batches(EXTENT_PAGES) if remaining else ():
                with replica.lock:
                    pfns, data = self._read(replica, batch)
                if pfns:
                    write(pfns, data)
            previous = count
        self.end(f"The guest changes {count * PAGE_SIZE >> 20} MiB of memory while that is copied. Increase --buffer.")
        raise StateError(self.ended)

    def _read(self, replica: Replica, batch: Iterable[int]) -> tuple[list[int], bytes]:
        """Return the pfns of `batch` that are still populated, and their content. The caller holds the replica's lock.
        Raises StateError if a page does not match its checksum, or the snapshot has ended.
        """
        self._require_open()
        pfns = [pfn for pfn in batch if pfn in replica.populated]
        pieces = (ctypes.string_at(replica.address + first * PAGE_SIZE, nr * PAGE_SIZE) for first, nr in runs(pfns))
        data = b"".join(pieces)
        if damaged := replica.checksums.mismatches(pfns, data):
            replica.damage = Problem(
                "replica-memory-changed",
                f"Page {damaged[0]:#x} of the replica has changed since it was received, so a full sync replaces it.",
                "Check the standby for memory errors (`xl dmesg`), and for programs that write to domains.",
            )
            raise StateError(f"The replica is damaged. {replica.damage}")
        return pfns, data

    def _take(self, replica: Replica) -> EpochState:
        """Take the snapshot of the disks, and return the state of the replica's current epoch. The caller holds the
        replica's lock, under which a commit also advances the disks, so both have the same epoch.
        """
        if not replica.is_complete:
            self.end("The replica has no complete checkpoint.")
        self._require_open()
        assert replica.epoch is not None, "it is complete"
        if self._store and self.disks:
            self._store.take_snapshot(self.disks)
        populated = Bitmap.from_bytes(replica.nr_pfns, bytes(replica.populated))
        return EpochState(replica.epoch, replica.context, replica.devices, populated)

    def _require_open(self) -> None:
        if self.ended:
            raise StateError(self.ended)
