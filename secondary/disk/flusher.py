"""Writes committed epochs to the volumes in the background, on the disks thread."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.util.jobs import JobQueue
from checkpointd.util.problem import Problem

RETRY_NS: Final = 1_000_000_000  # after an error; recovers promptly from a repair without flooding the log
POLL_NS: Final = 1_000_000_000  # between two reads of a closed journal; an operator does not notice that delay


@dataclass(frozen=True, slots=True)
class DisksSynced:
    """An event: a background job has written committed epochs to the volumes and synced them, or has failed to."""

    started_ns: int
    ok: bool


class DiskFlusher:
    """Calls GuestDisks.sync() while there is data to write, one call at a time. Used by the server thread."""

    def __init__(self, disks: GuestDisks, jobs: JobQueue[DisksSynced]) -> None:
        """Create the flusher of `disks`. `jobs` is the queue of the guest's disks thread."""
        self._disks = disks
        self._jobs = jobs
        self._running = False
        self._not_before_ns = 0  # when the next call may start
        self._poll_ns = 0  # when a closed journal is read next
        self._reported: Problem | None = None  # the last result of on_synced(); cleared by a successful sync

    def tick(self, now_ns: int, *, awaited: bool) -> None:
        """Start a background sync of the volumes if one is needed and none is running. `awaited`: a part waits for a
        sync, so start one even if nothing seems pending. If the volumes were closed during a resync, instead check
        periodically whether another process, such as a forced failover, has ended that resync.
        """
        if self._running:
            return
        if (self._disks.needs_sync or (awaited and self._disks.are_open)) and now_ns >= self._not_before_ns:
            self._running = True
            self._jobs.submit(lambda: DisksSynced(now_ns, self._disks.sync()))
        elif self._disks.resync_interrupted and now_ns >= self._poll_ns:
            self._running, self._poll_ns = True, now_ns + POLL_NS
            self._jobs.submit(self._disks.poll_superblock)
            self._jobs.put_when_done(DisksSynced(now_ns, ok=True))

    def on_synced(self, event: DisksSynced) -> Problem | None:
        """Record the end of a volume sync. After a failure, delay the next sync, and return the error if it is new."""
        self._running = False
        problem = self._disks.sync_problem
        if event.ok:
            self._reported = None
            return None
        self._not_before_ns = event.started_ns + RETRY_NS
        if problem and problem != self._reported:
            self._reported = problem
            return problem
        return None
