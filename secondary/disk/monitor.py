"""Schedules the checks that a replica's volumes are still the ones that the secondary has written."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import Final

from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.util.jobs import JobQueue
from checkpointd.util.problem import Problem

INTERVAL_NS: Final = 2_000_000_000  # between two checks, each of which reads up to 18 sectors of a disk
# s; the check before a fence waits for the batch in progress. After this time the attempt fails, and is repeated.
FENCE_TIMEOUT: Final = 5.0


@dataclass(frozen=True, slots=True)
class VolumesVerified:
    """The result of a periodic check."""

    started_ns: int
    problem: Problem | None


class VolumeMonitor:
    """Runs GuestDisks.verify() on the disks thread: periodically, and before a fence or a claim."""

    def __init__(self, disks: GuestDisks, jobs: JobQueue[VolumesVerified]) -> None:
        """`jobs`: of the disks thread."""
        self._disks = disks
        self._jobs = jobs
        self._due_ns: int | None = 0  # None: a periodic check is pending
        self._fence_check = threading.Event()  # set unless a check before a fence is pending
        self._fence_check.set()
        self._fence_result: Problem | None = None

    def tick(self, now_ns: int) -> None:
        """Start a periodic check if one is due. Call on the server thread."""
        if not self._disks.are_open or self._due_ns is None or now_ns < self._due_ns:
            return
        self._due_ns = None
        self._jobs.submit(lambda: VolumesVerified(now_ns, self._disks.verify()))

    def on_verified(self, event: VolumesVerified) -> None:
        """Schedule the next periodic check."""
        self._due_ns = event.started_ns + INTERVAL_NS

    def before_failover(self) -> Problem | None:
        """Return why the guest could not be started from the volumes now. Blocks for at most FENCE_TIMEOUT. Call it in
        one job at a time, and not on the disks thread.
        """
        if not self._disks.are_open:
            return None
        if stall := self._disks.stall:
            return Problem("storage-stalled", str(stall))
        if self._fence_check.is_set():
            self._fence_check.clear()
            self._jobs.submit(self._verify_for_fence)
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
