"""The epoch in the making: its number, how its next part is copied, and when. (Pure; times are nanoseconds.)"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from checkpointd.primary.machine.scheduler import Scheduler

if TYPE_CHECKING:
    from checkpointd.primary.machine.events import ArenaOverflow, Staged, StageFailed
    from checkpointd.primary.machine.policy import PrimaryPolicy


# -------------------------------------------------------------------- precopy
# Decides how long to copy a guest while it runs, before it is stopped for the rest. (Pure.)


MAX_FINAL_PAGES = 65_536  # pages; copied in less than a tenth of a second


class PrecopyBudget:
    """Counts what the live rounds of one epoch have copied, and tells when to stop the guest.

    Each round leaves the pages that did not fit its arena, and those that the guest wrote meanwhile.
    """

    def __init__(self, arena_pages: int, most_pages: int) -> None:
        """`most_pages`: how many pages all rounds together may stage."""
        self.staged = 0  # pages, by all rounds
        self._most = most_pages
        # Stop the guest once so little is left. What it writes until it stands still has to fit as well.
        self._wanted = min(arena_pages // 2, MAX_FINAL_PAGES)
        # Stop it with so much left if another round leaves no less, because the guest writes as fast as it is copied.
        self._bearable = arena_pages - arena_pages // 8
        self._left: int | None = None  # pages left by the last round; None: there was none

    @property
    def used_up(self) -> bool:
        """Whether the rounds have staged all that they may: the guest dirties memory faster than it can be copied."""
        return self.staged >= self._most

    def enough(self, staged: int, left: int) -> bool:
        """Note a round, and return whether to stop the guest now. `staged`, `left`: pages copied, pages still
        dirty.
        """
        self.staged += staged
        gains = self._left is None or left < self._left
        self._left = left
        return left <= (self._wanted if gains else self._bearable)


# ns; a copy of the disks that has recorded nothing since the last round is looked at again after so long.
DISK_POLL_NS = 10_000_000
# ns; if the recorder of writes to disks is half full and no pause may start for so long, it is emptied without one. The
# guest may be unable to stop because it waits for room there.
WRITE_LOG_GRACE_NS = 100_000_000


class StallTimer:
    """Tells when there has been no progress for too long. Times in which no progress was possible do not count."""

    def __init__(self, now: int, limit_ns: int) -> None:
        self._limit_ns = limit_ns
        self._progress_ns = now  # when the last progress was made; later than now while nothing is tried
        self._sent = 0  # bytes that had arrived by the last tick
        # Since when the standby has been silent. Set by silent(), cleared by heard(); None: it is heard.
        self._silent_since: int | None = None

    def progressed(self, now: int) -> None:
        self._progress_ns = max(self._progress_ns, now)

    def excuse(self, time_ns: int) -> None:
        """Leave `time_ns` out of the count. A time below 0 is counted after all."""
        self._progress_ns += time_ns

    def sending(self, now: int, sent: int, *, first_time: bool) -> None:
        """Note how many bytes have arrived by now. On a slow link a part takes minutes, and each byte that is sent for
        the first time is progress; one that is sent again is none.
        """
        if first_time and sent != self._sent:
            self.progressed(now)
        self._sent = sent

    def silent(self, now: int) -> None:
        """Stop counting the time without progress, because the standby is silent."""
        if self._silent_since is None:
            self._silent_since = now

    def heard(self, now: int) -> None:
        """Go on counting the time without progress, because the standby is heard. Its silence is left out."""
        if self._silent_since is not None:
            self.excuse(now - self._silent_since)
            self._silent_since = None

    def is_over(self, now: int) -> bool:
        """Return whether the limit has passed without progress."""
        until = now if self._silent_since is None else self._silent_since
        return until - self._progress_ns > self._limit_ns


class CapturePhase(Enum):
    """How the next part is copied."""

    WAITING = auto()  # not at all: the standby has not said which pages it has
    DISKS = auto()  # while the guest runs, and only its disks: a copy of them may take hours, and the memory waits
    LIVE = auto()  # while the guest runs
    PAUSE = auto()  # with the guest stopped, because what is left fits an arena; this part ends the epoch
    LAST = auto()  # only what the guest has still written to its disks, because it has ended


class NextEpoch:
    """The epoch in the making. Call staged(), too_large() or failed() after each attempt to copy a part."""

    def __init__(self, policy: PrimaryPolicy, number: int, now: int) -> None:
        self.number = number
        self.part = 0  # the number of the epoch's next part
        self.phase = CapturePhase.WAITING
        self.scheduler = Scheduler(policy.pace, now)
        self.stall = StallTimer(now, policy.stall_timeout_ns)
        self._policy = policy
        self._rounds = self._new_rounds()
        self._live_from = now  # no round starts earlier; set by a call that failed, and after an empty round
        # The next round begins a copy of the disks. Set by copy(), cleared once that round is staged.
        self.copies_disks = False
        self._to_copy = 0  # bytes of the disks that the last round has left to copy
        self._after_disks = CapturePhase.LIVE  # the phase that follows DISKS. Set with it
        self.drained = False  # all that the guest has written before its end is staged. Set in the phase LAST

    @property
    def start(self) -> int:
        """The earliest time for staging the next part."""
        return self.scheduler.next_start if self.phase is CapturePhase.PAUSE else self._live_from

    @property
    def outrun(self) -> bool:
        """Whether the guest dirties memory faster than live rounds can copy it."""
        return self._rounds.used_up

    def is_late(self, now: int) -> bool:
        """Return whether the next epoch has been due for longer than --ack-timeout, so that the last one is old."""
        since = self.scheduler.overdue_since
        return since is not None and now - since > self._policy.ack_timeout_ns

    def renumber(self) -> None:
        """Begin another epoch. No number is used twice, so that a late message about the old one matches nothing."""
        self.number += 1
        self.part = 0
        self._rounds = self._new_rounds()

    def copy(self) -> None:
        """Copy what the standby lacks while the guest runs: first of its disks, if it has any, then of its memory."""
        self.phase = CapturePhase.DISKS if self._policy.disks else CapturePhase.LIVE
        self.copies_disks = self._policy.disks
        self._after_disks = CapturePhase.LIVE

    def disks_full(self, now: int, *, waits: bool) -> None:
        """Have the writes to disks taken without a pause if none can start soon. `waits`: the next one waits for the
        acks of parts in flight.
        """
        if self.phase is CapturePhase.PAUSE and (waits or self.scheduler.next_start - now > WRITE_LOG_GRACE_NS):
            self.phase, self._after_disks = CapturePhase.DISKS, CapturePhase.PAUSE
            self._live_from = now

    def guest_ended(self, now: int) -> None:
        """Take what the guest has written to its disks since the last part. It can do nothing else any more."""
        relieved = self.phase is CapturePhase.DISKS and self._after_disks is CapturePhase.PAUSE  # see disks_full()
        if relieved or self.phase in (
            CapturePhase.LIVE,
            CapturePhase.PAUSE,
        ):  # else its disks are not copied, and never will be
            self.phase = CapturePhase.LAST
            self._live_from = now

    def staged(self, event: Staged, now: int) -> None:
        """Note that the next part was staged, and decide whether the one after it is copied live or in a pause."""
        if self.phase in (CapturePhase.DISKS, CapturePhase.LAST):
            self._disks_staged(event, now)
            return
        self.stall.progressed(now)
        if self.phase is CapturePhase.PAUSE:
            self.renumber()
            self.scheduler.taken(now, event.pause_ns, event.pages / self._policy.arena_pages)
            return
        self.part += event.pages > 0 or event.writes > 0
        # Once the rounds are used up the guest is stopped anyway: the rest fits now, or protection is given up.
        if self._rounds.enough(event.pages - event.gone, event.left) or self._rounds.used_up:
            self.phase = CapturePhase.PAUSE

    def _disks_staged(self, event: Staged, now: int) -> None:
        if event.writes or event.to_copy < self._to_copy:
            self.stall.progressed(now)
        if not event.writes:
            self._live_from = now + DISK_POLL_NS
        self.part += event.writes > 0
        self.copies_disks = False
        self._to_copy = event.to_copy
        if self.phase is CapturePhase.LAST:
            self.drained = not event.writes
        elif not event.to_copy:
            self.phase = self._after_disks
            self._live_from = now

    def too_large(self, event: ArenaOverflow, now: int) -> None:
        """Go back to live rounds, because the dirty pages did not fit the arena of a pause."""
        self.stall.progressed(now)
        self.scheduler.too_large(now, event.dirty / self._policy.arena_pages)
        self.phase = CapturePhase.LIVE

    def failed(self, event: StageFailed, now: int) -> None:
        """Plan the next attempt after one interval or later, because a live round or a pause has failed."""
        self.scheduler.failed(now, event.pause_ns, event.trying_ns)
        self._live_from = now + self.scheduler.interval.least_ns
        if event.trying_ns:
            self.stall.excuse(self.scheduler.next_start - now)  # nothing is tried until then

    def rest(self, now: int, rest_ns: int) -> None:
        """Let no live round start for `rest_ns`."""
        self._live_from = now + rest_ns
        self.stall.excuse(rest_ns)

    def late_suspend(self, now: int) -> None:
        """Bring the next epoch forward: the guest has stopped late, after its pause had given up, and can be stopped
        again.
        """
        expected = self.scheduler.next_start
        self.scheduler.late_suspend(now)
        self.stall.excuse(self.scheduler.next_start - expected)  # less than failed() excused

    def _new_rounds(self) -> PrecopyBudget:
        policy = self._policy
        return PrecopyBudget(policy.arena_pages, policy.max_precopy_iterations * max(policy.ram_pages, 1))
