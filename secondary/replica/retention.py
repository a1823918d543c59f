"""Retains the memory of a guest that has switched over to another host, as the initial content of its next replica.

The pages are no epoch, and nothing depends on their content: a full sync compares each by its digest. So every failure
here only makes that sync longer (docs/design/switchover.md, "The reverse direction").
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from checkpointd.ha.ownership import Ownership
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import DomainInfo, Hypervisor, RetainedMemory
from checkpointd.util.domain_info import identity_of
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.threads import JobThread

log = logging.getLogger(__name__)

POLL: Final = 1.0  # s between two reads of the guest's record, whose change raises no event
CLOSE_WAIT: Final = 1.0  # s that the exit waits for a thread; the kernel then frees the memory


def is_superseded(before: Ownership, now: Ownership) -> bool:
    """Return whether a later term shows that this host does not become the guest's standby."""
    return now.term > before.term and (now.is_owner or now.standby not in (None, now.host))


class Retention:
    """The memory of one domain. A thread maps it, and frees it unless a session takes it in time. Thread-safe."""

    def __init__(
        self, uuid: str, domain: str, hypervisor: Hypervisor, records: OwnershipStore, has_expired: Callable[[], bool]
    ) -> None:
        """Start the thread. `domain`: see identity_of()."""
        self.domain = domain
        self.size = 0  # bytes, from the end of the mapping until the memory is freed or belongs to a replica
        self._uuid = uuid
        self._hypervisor = hypervisor
        self._records = records
        self._has_expired = has_expired
        self._memory: RetainedMemory | None = None
        self._lock = threading.Lock()  # held while `_memory` is in use
        self._cancelled = threading.Event()
        self._mapped = False
        self._thread = JobThread(f"retention-{uuid[:8]}")
        self._thread.start(self._run)

    @property
    def needs_domain(self) -> bool:
        """Whether the memory is still being mapped."""
        return self._thread.running and not (self._mapped or self._has_expired())

    def is_cancelled(self) -> bool:
        return self._cancelled.is_set()

    def cancel(self) -> None:
        """Have the memory freed. Never blocks."""
        self._cancelled.set()

    def wait(self, timeout: float) -> None:
        """Wait until the memory is freed, for at most `timeout` s."""
        self._thread.wait(timeout)

    @contextmanager
    def take(self) -> Iterator[RetainedMemory | None]:
        """Provide the memory, unless it is freed. Afterwards, free what is left of it."""
        with self._lock:
            memory, self._memory = self._memory, None
            try:
                yield memory
            finally:
                self.cancel()
                if memory is not None:
                    memory.close()
                self.size = 0

    def _run(self) -> None:
        try:
            for info in self._hypervisor.domains():
                if (info.uuid, identity_of(info)) == (self._uuid, self.domain):
                    self._retain(info)
        except (CheckpointdError, OSError) as error:
            log.warning(
                "%s: Cannot retain the guest's memory, so a full sync to this host takes longer. No action is needed. "
                "%s",
                self._uuid,
                error,
            )
        finally:
            with self.take() as unused:
                if unused is not None:
                    log.info("%s: Freeing the retained memory, which no replica has used.", self._uuid)

    def _retain(self, info: DomainInfo) -> None:
        record = self._records.load(self._uuid)
        with self._lock:
            self._memory = self._hypervisor.retain_memory(info, self.is_cancelled)
            self.size, self._mapped = self._memory.size, True
        log.info("%s: Retained %d MiB of domain %d for the next replica.", self._uuid, self.size >> 20, info.domid)
        while not self._cancelled.wait(POLL):
            if self._has_expired() or is_superseded(record, self._records.load(self._uuid)):
                return


class Retentions:
    """The last Retention of each guest. Thread-safe, with one caller of retain() at a time."""

    def __init__(self, hypervisor: Hypervisor, records: OwnershipStore, clock: Callable[[], int]) -> None:
        self._hypervisor = hypervisor
        self._records = records
        self._clock = clock
        self._by_guest: dict[str, Retention] = {}

    def retain(self, guest: str, domain: str, timeout_ns: int) -> bool:
        """Handle a RetainMemory request. Never blocks."""
        retention = self._by_guest.get(guest)
        if retention is None or retention.domain != domain:
            if retention is not None:
                retention.cancel()
            deadline_ns = self._clock() + timeout_ns
            retention = Retention(guest, domain, self._hypervisor, self._records, lambda: self._clock() >= deadline_ns)
            self._by_guest[guest] = retention
        return not retention.needs_domain

    def get(self, uuid: str) -> Retention | None:
        """Return the guest's Retention, if that has memory."""
        retention = self._by_guest.get(uuid)
        return retention if retention and retention.size else None

    def sizes(self) -> dict[str, int]:
        """Return the retained bytes by UUID."""
        return {uuid: size for uuid, each in self._by_guest.copy().items() if (size := each.size)}

    def cancel(self) -> None:
        """Have all memory freed, and end each move into a replica. Never blocks."""
        for each in self._by_guest.copy().values():
            each.cancel()

    def close(self) -> None:
        """Like cancel(), but wait briefly for the threads."""
        self.cancel()
        for each in self._by_guest.copy().values():
            each.wait(CLOSE_WAIT)
