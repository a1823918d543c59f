"""Writes each guest's ownership record on one dedicated thread of the secondary, so that its changes are ordered."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from checkpointd.ha.ownership import Ownership, VolumeContent
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.errors import StateError
from checkpointd.util.problem import Problem
from checkpointd.util.threads import JobThread
from checkpointd.wire.messages import Hello

log = logging.getLogger(__name__)


class RecordWriter(OwnershipStore):
    """The secondary's ownership records. Any thread reads them, but each is written only by its *record* thread.

    A driver submits its changes as jobs of that thread. Work on another thread that has to store a fact before it
    continues, as a restorer does before it unpauses the guest, calls update() and waits behind those jobs. So all
    changes have one order, and none waits for a fence, for xl, or for another guest.
    """

    def __init__(self, records: OwnershipStore) -> None:
        super().__init__(records.state_dir, records.namespace)
        self._lock = threading.Lock()
        self._threads: dict[str, JobThread] = {}  # by UUID; they outlive a quarantine

    def thread(self, uuid: str) -> JobThread:
        """Return a guest's record thread, for a JobQueue. Only end_thread() and close() may end it."""
        with self._lock:
            if uuid not in self._threads:
                self._threads[uuid] = JobThread(f"record-{uuid[:8]}")
            return self._threads[uuid]

    def update(self, uuid: str, change: Callable[[Ownership], Ownership], *, always: bool = False) -> Ownership:
        """Run OwnershipStore.update() on the guest's record thread, and wait for it."""
        thread, update = self.thread(uuid), partial(super().update, uuid, change, always=always)
        return update() if thread.is_current else thread.call(update)

    def end_thread(self, uuid: str) -> None:
        """Complete the jobs of a guest that has no driver, and join its thread. Blocks."""
        self.thread(uuid).close()
        del self._threads[uuid]

    def close(self) -> None:
        """Join all threads, after all drivers are closed. Idempotent."""
        for uuid in list(self._threads):
            self.end_thread(uuid)


def store_mode(records: OwnershipStore, hello: Hello) -> None:
    """Store the mode in `hello`, so that the guest keeps it if it moves here. Errors are logged."""
    try:
        records.set_peer_mode(hello.info.uuid, colo=hello.colo, disks_only=hello.disks_only)
    except StateError as error:
        log.error("%s: Cannot record the guest's mode. After a failover, give --mode. %s", hello.info.uuid, error)


def store_conflict(
    records: OwnershipStore, uuid: str, name: str, conflict: Problem | None, before: Ownership | None = None
) -> None:
    """Store or clear the split brain of the guest `name`. Errors are logged. `before` is the record at the start of the
    session that found the split brain. If a `discard` has resolved it since then, nothing is stored.
    """

    def updated(record: Ownership) -> Ownership:
        discarded = (each for each in record.volumes if each.content is VolumeContent.DISCARDED)
        resolved = before is not None and any(each not in before.volumes for each in discarded)
        return record if resolved else replace(record, conflict=conflict, name=record.name or name)

    try:
        records.update(uuid, updated)
    except StateError as error:
        log.error(
            "%s: Cannot update the guest's split-brain record, so `checkpointd status` may be outdated. %s", uuid, error
        )
