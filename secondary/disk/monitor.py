"""Schedules the checks that a replica's volumes are still the ones that the secondary has written."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.util.jobs import JobThread, ignore_result
from checkpointd.util.problem import Problem

INTERVAL_NS: Final = 2_000_000_000  # between two checks, each of which reads up to 18 sectors of a disk
# s; the check before a fence waits for the batch in progress. After this time the attempt fails, and is repeated.
FENCE_TIMEOUT: Final = 5.0


class VolumeMonitor:
    """Runs GuestDisks.verify() on the disks thread: periodically, and before the old host is fenced."""

    def __init__(self, disks: GuestDisks, jobs: JobThread, changed: Callable[[Problem], None]) -> None:
        """`jobs`: the disks thread. `changed` is called on the server thread with the result of each periodic check
        that fails.
        """
        self._disks = disks
        self._jobs = jobs
        self._changed = changed
        self._due_ns: int | None = 0  # None: a periodic check is pending
        self._fence_check = threading.Event()  # set unless a check before a fence is pending
        self._fence_check.set()
        self._fence_result: Problem | None = None

    def tick(self, now_ns: int) -> None:
        """Start a periodic check if one is due. Call on the server thread."""
        if not self._disks.are_open or self._due_ns is None or now_ns < self._due_ns:
            return
        self._due_ns = None

        def done(problem: Problem | None) -> None:
            self._due_ns = now_ns + INTERVAL_NS
            if problem:
                self._changed(problem)

        self._jobs.submit(self._disks.verify, done)

    def before_fence(self) -> Problem | None:
        """Return why the guest could not be started from the volumes now. Blocks for at most FENCE_TIMEOUT. Call on the
        fencing thread.
        """
        if not self._disks.are_open:
            return None
        if stall := self._disks.stall:
            return Problem("storage-stalled", str(stall))
        if self._fence_check.is_set():
            self._fence_check.clear()
            self._jobs.submit(self._verify_for_fence, ignore_result)
        if not self._fence_check.wait(FENCE_TIMEOUT):
            return Problem(
                "volume-check-timeout",
                f"The check of the guest's volumes did not complete within {FENCE_TIMEOUT:g} s.",
                "Check this host's storage for hanging I/O (`dmesg`, `lvs`).",
            )
        return self._fence_result

    def _verify_for_fence(self) -> None:
        self._fence_result = self._disks.verify()
        self._fence_check.set()
