"""Schedules the checks that a replica's volumes work, and are still the ones that the secondary has written."""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from checkpointd.devices.block import io_stall
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.util.fitness import OK, UNKNOWN, Condition, Evidence
from checkpointd.util.jobs import JobQueue
from checkpointd.util.problem import Problem

INTERVAL_NS: Final = 1_000_000_000  # between two probes; see io_stall.WAITING
PROBES_PER_CHECK: Final = 2  # a check reads up to 24 samples of each disk
# Samples that the periodic check reads at a time. A failover may wait for that check, and an ack for these reads if
# the journal shares the volume's disk.
PERIODIC_DEPTH: Final = 3
# s; the check before a fence waits for the batch in progress. After this time the attempt fails, and is repeated.
FENCE_TIMEOUT: Final = 5.0
RETRY_WINDOW_NS: Final = 15_000_000_000  # after that timeout, a call counts as its retry; exceeds RESUME_RETRY_NS


@dataclass(frozen=True, slots=True)
class VolumesVerified:
    """The result of a periodic check that the replica's volumes were not removed, replaced or modified."""

    started_ns: int
    problem: Problem | None


class VolumeMonitor:
    """Runs GuestDisks.verify() on the disks thread: periodically, and before a fence or a claim. The periodic
    check also probes the volumes, because an idle guest causes no I/O.
    """

    def __init__(self, disks: GuestDisks, jobs: JobQueue[VolumesVerified], clock: Callable[[], int]) -> None:
        """Create the monitor of `disks`. `jobs` is the queue of the guest's disks thread. `clock` returns ns."""
        self._disks = disks
        self._jobs = jobs
        self._clock = clock
        self._due_ns: int | None = 0  # None: a periodic check is pending
        self._fence_check = threading.Event()  # set unless a check before a fence is pending
        self._fence_check.set()
        self._retry_until_ns = 0  # until then, the result of that check may still be returned
        self._probed = UNKNOWN  # the last result of the probes
        self._probes = 0  # since the volumes were opened

    def tick(self, now_ns: int) -> None:
        """Start the periodic verification and probe of the open volumes, if it is due. Call on the server thread."""
        if self._due_ns is None:
            return
        if not self._disks.are_open:
            self._due_ns, self._probed, self._probes = 0, UNKNOWN, 0
        elif now_ns >= self._due_ns:
            self._due_ns = None
            self._jobs.submit(lambda: self._check(now_ns))

    def evidence(self) -> Evidence:
        """Return the storage fitness of a guest with disks: the worst of its hung I/O, its errors, its apply lag and
        the last probe. See EvidenceSource.
        """
        disks = self._disks
        probed = self._probed if disks.are_open and disks.calls.is_recent else UNKNOWN
        behind = Evidence(Condition.UNKNOWN, problem) if (problem := disks.apply_lag.problem) else OK
        return Evidence.worst([io_stall.evidence(disks.calls.oldest()), Evidence.of(disks.problem), behind, probed])

    def responds(self) -> bool:
        """Return whether the storage responds: the volumes are open, their last probe has succeeded, and no I/O to them
        or to the journal is stalled.
        """
        return self._disks.are_open and self._probed.ok and not io_stall.is_waiting(self._disks.calls.oldest())

    def _check(self, started_ns: int) -> VolumesVerified:
        problem = None if self._probes % PROBES_PER_CHECK else self._disks.verify(PERIODIC_DEPTH)
        self._probes += 1
        try:
            self._probed = Evidence.of(self._disks.probe())
        except OSError:
            self._probed = UNKNOWN
        return VolumesVerified(started_ns, problem)

    def on_verified(self, event: VolumesVerified) -> None:
        """Schedule the next check of the volumes for INTERVAL_NS after the start of the one that `event` reports."""
        self._due_ns = event.started_ns + INTERVAL_NS

    def before_failover(self) -> Problem | None:
        """Return why the guest could not be started from the volumes now. Blocks for at most FENCE_TIMEOUT seconds.
        A check that takes longer continues, and serves the retry, so that slow storage only delays a failover.
        Call it in one job at a time, and not on the disks thread.
        """
        if not self._disks.are_open:
            return None
        if stall := self._disks.stall:
            return Problem("storage-stalled", str(stall))
        if self._fence_check.is_set() and self._clock() >= self._retry_until_ns:
            self._fence_check.clear()
            self._jobs.submit(self._verify_for_fence)
        if not self._fence_check.wait(FENCE_TIMEOUT):
            self._retry_until_ns = self._clock() + RETRY_WINDOW_NS
            return Problem(
                "volume-check-timeout",
                f"The check of the guest's volumes did not complete within {FENCE_TIMEOUT:g} s.",
                "Check this host's storage for hanging I/O (`dmesg`, `lvs`).",
            )
        self._retry_until_ns = 0
        return self._disks.volume_problem  # of that check, or of a later periodic one

    def _verify_for_fence(self) -> None:
        self._disks.verify()
        self._fence_check.set()
