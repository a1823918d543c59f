"""Decides when a learner has caught up or failed, and paces its sync (docs/design/learner.md). Pure. Times are ns."""

from __future__ import annotations

from typing import Final

from checkpointd.daemon.status import LearnerStatus
from checkpointd.util.problem import Problem

# How long a round copies missing regions. An interruption loses that much progress, and each round costs an era.
COPY_NS: Final = 10_000_000_000
ROUND_MIN_NS: Final = 1_000_000_000  # least time per round once no region is missing; each waits for writes in flight
LAG_MAX_NS: Final = 5_000_000_000  # of writes that may be missing. The guest is unprotected while they are resynced
FEW_REGIONS: Final = 64  # this many are resynced in under a second, however long the round has taken
RETRY_NS: Final = 30_000_000_000  # without a completed round; outlasts a restart of the learner's secondary
BURST_NS: Final = 200_000_000  # of unused rate that is kept, so that waiting in steps does not reduce the rate

_BEHIND: Final = Problem(
    "learner-behind",
    "The guest writes faster than its disks are copied to the next standby, so the present standby is kept.",
    "Wait for a quieter time, or check that host's storage and link.",
)


class LearnerProgress:
    """The state of the copy to one learner, across its sessions. Any thread may call status()."""

    def __init__(self, host: str, term: int, disk_bytes: int, now: int) -> None:
        self.remaining_bytes = disk_bytes
        self.has_failed = False
        self._host, self._term = host, term
        self._problem: Problem | None = None
        self._is_final = False
        self._caught_up_until = now
        self._completed_ns = now  # when the last round was completed
        self._round_ns: int | None = None  # when the current round began; None: the session has had none
        self._written_bytes = 0  # of the guest's writes that the current round sends

    def status(self, now: int) -> LearnerStatus:
        caught_up = self._is_final or now < self._caught_up_until
        remaining = 0 if caught_up else self.remaining_bytes
        return LearnerStatus(
            self._host,
            self._term,
            caught_up=caught_up,
            failed=self.has_failed,
            remaining_bytes=remaining,
            problem=self._problem,
        )

    def round_began(self, now: int, missing_bytes: int, written_bytes: int, regions: int, *, running: bool) -> None:
        """Record that the learner has stored a sync point, which begins the next round of copying its dirty regions.
        Update whether it has caught up or is falling behind.

        `missing_bytes`: the size of the regions that are still to be copied whole. `written_bytes`: the guest's recent
        writes that the learner still needs, which are in `regions` other regions. `running`: the guest runs.
        """
        previous, self._round_ns = self._round_ns, now
        is_shrinking, self._written_bytes = written_bytes < self._written_bytes, written_bytes
        self.remaining_bytes, self._problem = missing_bytes + written_bytes, None
        if previous is None:
            return
        self._completed_ns = now
        duration = now - previous
        is_close = duration <= LAG_MAX_NS or regions <= FEW_REGIONS
        # It expires, so that a learner that hangs does not replace a standby.
        self._caught_up_until = now + 2 * LAG_MAX_NS if running and is_close and not missing_bytes else now
        if not (is_close or is_shrinking) and duration > LAG_MAX_NS + (2 * COPY_NS if missing_bytes else 0):
            self._problem = _BEHIND

    def finished(self) -> None:
        """Record that the learner has a stopped guest's final disks on stable storage."""
        self._is_final = True

    def session_failed(self, now: int, problem: Problem, *, temporary: bool) -> None:
        """Record that a session with the learner has failed. Set `has_failed`, which ends the caller's retries, if the
        problem is not `temporary` or the copy has completed no round for RETRY_NS.
        """
        self._problem, self._caught_up_until, self._round_ns = problem, now, None
        self.has_failed = not temporary or now - self._completed_ns >= RETRY_NS


class RateLimit:
    """Holds the copy of a learner's missing regions to the `rate` that the sync queue has granted."""

    def __init__(self) -> None:
        self.rate: int | None = 0  # bytes/s; 0: the copy waits; None: unlimited
        self._due_ns = 0

    def allows(self, now: int) -> bool:
        return self.rate is None or (self.rate > 0 and now >= self._due_ns)

    def used(self, nbytes: int, now: int) -> None:
        if self.rate:
            self._due_ns = max(self._due_ns, now - BURST_NS) + nbytes * 1_000_000_000 // self.rate
