"""Retains a guest's pages on a host that has no replica of it, as the initial content of its next replica.

The pages come from an invalidated replica, from the stale domain of a former owner, or from an earlier secondary
process. They are not a consistent epoch, and nothing depends on their content: a full sync compares each by its digest.
So every failure here only makes that sync longer (docs/design/secondary.md, "Retained memory").
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, TypeAlias

from checkpointd.ha.ownership import Ownership
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import Hypervisor, RetainedMemory
from checkpointd.secondary.replica.replica import Replica
from checkpointd.util.domain_info import identity_of
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.threads import JobThread

log = logging.getLogger(__name__)

RETENTION_NS: Final = 300_000_000_000  # for the next session; enough for the reboot of a switch, or for an upgrade
POLL: Final = 1.0  # s between two reads of the guest's record, whose change raises no event
CLOSE_WAIT: Final = 30.0  # s that the exit waits for a thread, which may have to destroy a domain


class RetainedReplica:
    """A replica whose epoch was invalidated, kept as retained memory. The ReplicaWorker that has created it reuses it
    for the next session, without copying a page.
    """

    def __init__(self, replica: Replica) -> None:
        self.size = replica.size
        self.is_destroyed, self.leave = replica.is_destroyed, replica.leave
        self._replica: Replica | None = replica

    def take(self) -> Replica | None:
        """Pass the replica's ownership to the caller, so that close() leaves it open. Return None if it was taken."""
        replica, self._replica = self._replica, None
        return replica

    def close(self) -> None:
        if replica := self.take():
            replica.close()


Pages: TypeAlias = RetainedMemory | RetainedReplica
# Maps the pages, until its argument returns True. May block. None: there are none. Raises CheckpointdError and OSError.
Acquire: TypeAlias = Callable[[Callable[[], bool]], Pages | None]


def is_superseded(before: Ownership, now: Ownership) -> bool:
    """Return whether a guest's retained memory is useless, because its ownership record `now` shows that this host will
    not become its standby. `before` is the record from when the memory was retained.
    """
    if now.is_owner:
        return now.term > before.term
    return now.is_stopped or now.arbiter is not before.arbiter or now.standby not in (None, now.host)


class Retention:
    """The retained pages of one guest. A thread maps them, and frees them unless a session takes them in time.
    Thread-safe.
    """

    def __init__(
        self,
        uuid: str,
        acquire: Acquire,
        records: OwnershipStore,
        has_expired: Callable[[], bool],
        stopping: threading.Event,
    ) -> None:
        """Start a thread that maps a guest's retained pages with `acquire`, and frees them once `has_expired` returns
        True. Setting `stopping` aborts the mapping, and any move of the pages into a replica.
        """
        self.size = 0  # bytes, from the end of the mapping until the memory is freed or belongs to a replica
        self._uuid = uuid
        self._records = records
        self._has_expired = has_expired
        self._stopping = stopping
        self._pages: Pages | None = None
        self._lock = threading.Lock()  # held while `_pages` is in use
        self._mapped = threading.Event()  # `acquire` has returned or failed
        self._cancelled = threading.Event()
        self._thread = JobThread(f"retention-{uuid[:8]}")
        self._thread.start(partial(self._run, acquire))

    @property
    def is_mapping(self) -> bool:
        """Whether the pages to retain are still being mapped, so that their domain must not be destroyed yet."""
        return not (self._mapped.is_set() or self._has_expired())

    @property
    def is_available(self) -> bool:
        """Whether take() may still provide the retained pages, as they were neither taken nor freed by cancel()."""
        return not self._cancelled.is_set()

    def is_interrupted(self) -> bool:
        return self._cancelled.is_set() or self._stopping.is_set()

    def cancel(self) -> None:
        """Make the retention's thread free the guest's retained pages. Never blocks."""
        self._cancelled.set()

    def wait(self, timeout: float) -> None:
        """Wait until the retention's thread has freed the retained pages and ended, for at most `timeout` s."""
        self._thread.wait(timeout)

    @contextmanager
    def take(self) -> Iterator[Pages | None]:
        """Return a context that waits until the retained pages are mapped, and provides them, or None if they are
        freed. At its end, the pages that the caller has not moved into a replica are freed.
        """
        self._mapped.wait()
        with self._lock:
            pages, self._pages = self._pages, None
            try:
                yield pages
            finally:
                self.cancel()
                try:
                    if pages is not None:
                        pages.close()
                finally:
                    self.size = 0

    def leave(self) -> None:
        """Mark the retained pages to be left for the next secondary process instead of being freed. First waits until
        they are mapped, for at most CLOSE_WAIT s. Call cancel() afterwards, to end the thread.
        """
        self._mapped.wait(CLOSE_WAIT)
        with self._lock:
            if self._pages is not None:
                self._pages.leave()

    def _run(self, acquire: Acquire) -> None:
        try:
            self._pages = pages = acquire(self.is_interrupted)
            self.size = pages.size if pages else 0
            before = self._records.load(self._uuid)
            self._mapped.set()
            if pages is not None:
                log.info("%s: Retaining %d MiB of memory for the next replica.", self._uuid, self.size >> 20)
                while not (self._is_obsolete(before) or self._cancelled.wait(POLL)):
                    pass
        except (CheckpointdError, OSError) as error:
            log.warning(
                "%s: Cannot retain the guest's memory, so a full sync to this host takes longer. No action is needed. "
                "%s",
                self._uuid,
                error,
            )
        finally:
            self._mapped.set()
            with self.take() as unused:
                if unused is not None and not self._stopping.is_set():
                    log.info("%s: Freeing the retained memory, which no replica has used.", self._uuid)

    def _is_obsolete(self, before: Ownership) -> bool:
        with self._lock:
            if self._pages is None or self._pages.is_destroyed():
                return True
        return self._has_expired() or is_superseded(before, self._records.load(self._uuid))


class Retentions:
    """The retained memory of all guests on this host, as at most one Retention for each. Thread-safe."""

    def __init__(self, hypervisor: Hypervisor, records: OwnershipStore, clock: Callable[[], int]) -> None:
        self._hypervisor = hypervisor
        self._records = records
        self._clock = clock
        self._stopping = threading.Event()
        self._by_guest: dict[str, Retention] = {}  # oldest first
        self._domains: dict[str, str] = {}  # the last argument of retain_domain(), by UUID

    def add(self, uuid: str, acquire: Acquire) -> None:
        """Keep the pages that `acquire` maps as the guest's retained memory, and free earlier ones. Never blocks."""
        deadline_ns = self._clock() + RETENTION_NS
        new = Retention(uuid, acquire, self._records, lambda: self._clock() >= deadline_ns, self._stopping)
        if old := self._by_guest.pop(uuid, None):
            old.cancel()
        self._by_guest[uuid] = new

    def retain_domain(self, guest: str, domain: str) -> bool:
        """Start to retain the memory of a stale `domain` of `guest`, a UUID, unless that has begun already. Return
        whether the domain is no longer needed, and may be destroyed. Never blocks. For one caller at a time.
        """

        def acquire(interrupted: Callable[[], bool]) -> RetainedMemory | None:
            found = (each for each in self._hypervisor.domains() if (each.uuid, identity_of(each)) == (guest, domain))
            info = next(found, None)
            return self._hypervisor.retain_memory(info, interrupted) if info else None

        if self._domains.get(guest) != domain:
            self._domains[guest] = domain
            self.add(guest, acquire)
        return not ((retention := self.get(guest)) and retention.is_mapping)

    def get(self, uuid: str) -> Retention | None:
        return self._by_guest.get(uuid)

    def has(self, uuid: str) -> bool:
        """Return whether this host may have retained pages of the guest, which a new full sync could reuse."""
        return (retention := self.get(uuid)) is not None and retention.is_available

    def sizes(self) -> dict[str, int]:
        """Return the retained bytes by UUID, oldest first."""
        return {uuid: size for uuid, each in self._by_guest.copy().items() if (size := each.size)}

    def free(self, guests: Iterable[str], timeout: float = CLOSE_WAIT) -> None:
        """Free the retained pages of these guests (UUIDs), and wait for at most `timeout` s for each."""
        found = [*filter(None, map(self.get, guests))]
        for each in found:
            each.cancel()
        for each in found:
            each.wait(timeout)

    @property
    def is_stopping(self) -> bool:
        return self._stopping.is_set()

    def stop(self) -> None:
        """Abort all work that maps retained pages or moves them into a replica, before the exit. Never blocks."""
        self._stopping.set()

    def close(self, may_leave: Callable[[], bool] = lambda: False) -> None:
        """Free all retained pages, or leave them for the next process if `may_leave` returns True. That is called only
        if there are pages.
        """
        self.stop()
        available = [each for each in self._by_guest.copy().values() if each.is_available]
        if available and may_leave():
            for each in available:
                each.leave()
        self.free(self._by_guest.copy())
