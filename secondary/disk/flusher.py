"""Runs the slow volume I/O on the disks thread: flushing committed epochs, and reading regions for the primary."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.util.jobs import JobThread
from checkpointd.util.problem import Problem
from checkpointd.wire.frames import Digester
from checkpointd.wire.messages import RegionsReply, RegionsRequest

RETRY_NS: Final = 1_000_000_000  # after an error; recovers promptly from a repair without flooding the log
POLL_NS: Final = 1_000_000_000  # between two reads of a closed journal; an operator does not notice that delay


class DiskFlusher:
    """Calls GuestDisks.sync() whenever the previous call has returned. Used by the server thread."""

    def __init__(
        self, disks: GuestDisks, jobs: JobThread, *, synced: Callable[[], None], alarm: Callable[[Problem], None]
    ) -> None:
        """`jobs`: the disks thread. `synced` is called after each successful sync, and `alarm` with each new error."""
        self._disks = disks
        self._jobs = jobs
        self._synced = synced
        self._alarm = alarm
        self._running = False
        self._not_before_ns = 0  # when the next call may start
        self._poll_ns = 0  # when a closed journal is read next
        self._reported: Problem | None = None  # the last argument of `alarm`; cleared by a successful sync

    def tick(self, now_ns: int) -> None:
        if self._disks.are_open and not self._running and now_ns >= self._not_before_ns:
            self._running = True
            self._jobs.submit(self._disks.sync, lambda ok: self._done(now_ns, ok=ok))
        elif self._disks.resync_interrupted and not self._running and now_ns >= self._poll_ns:
            self._running, self._poll_ns = True, now_ns + POLL_NS
            self._jobs.submit(self._disks.poll_superblock, lambda _: self._done(now_ns, ok=True))

    def compare(self, request: RegionsRequest, key: Digester, then: Callable[[RegionsReply], None]) -> None:
        """Read the requested regions between two syncs, and call `then` with the reply."""

        def read() -> RegionsReply:
            return RegionsReply(request.number, *self._disks.digests(key, request.disk, request.first, request.count))

        self._jobs.submit(read, then)

    def _done(self, started_ns: int, *, ok: bool) -> None:
        self._running = False
        problem = self._disks.sync_problem
        if ok:
            self._reported = None
            self._synced()
            return
        self._not_before_ns = started_ns + RETRY_NS
        if problem and problem != self._reported:
            self._reported = problem
            self._alarm(problem)
