"""Keeps a guest from writing faster than it is replicated (docs/design/flow-control.md). Pure; times are nanoseconds.

The *backlog* is the guest's writes that are not yet captured. Once it exceeds the window, a checkpoint is due.
If replication lags, the guest is *throttled*: it is suspended, and stays so until replication has nearly caught up.

    running ──backlog exceeds its limit──► suspended ──checkpoint──► suspended ──parts nearly acked──► running

During a sync, and after flow control was interrupted, the backlog can be all of the guest's memory. Its limit is then a
*ceiling* that falls with each pre-copy part, so that the guest is suspended often and briefly. A guest that no throttle
can protect within --max-output-delay runs freely (admission.py).
"""

from __future__ import annotations

import math
from collections import deque
from itertools import chain
from typing import TYPE_CHECKING, Final

from checkpointd.daemon.status import ThrottleCause, ThrottleStatus
from checkpointd.daemon.units import SECOND
from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.primary.machine.admission import BURST_NS, REQUEST_NS, Admission
from checkpointd.primary.machine.hot_set import HotSet
from checkpointd.primary.machine.scheduler import NEVER
from checkpointd.primary.machine.window import MAX_DELAY_SHARE, Window

if TYPE_CHECKING:
    from checkpointd.primary.machine.events import Staged
    from checkpointd.primary.machine.policy import PrimaryPolicy

# Between two suspensions a guest runs for at least this many times as long as it takes to suspend. Linux needs about
# one such time to thaw its tasks, and another for the page faults that follow.
RUN_FACTOR: Final = 3
MIN_RUN_NS: Final = 1_000_000  # a shorter time is lost in waking the vCPUs
# The run is also at least this fraction of the suspension, until that serves a request. Otherwise a guest that rewrites
# its working set in each run would have it sent several times for one request.
SUSPENSION_PER_RUN: Final = 100
SUSPEND_SAMPLES: Final = 8  # the fastest of this many suspends counts; the others may have waited for a disk
# Thawing its tasks dirties pages of a guest, which no throttle reduces. They are counted after the least run time, and
# are at most this many bytes per ns that a suspend takes: 1,000 threads dirty 19 MiB, and suspend in 3 ms or more.
MAX_THAW_RATE: Final = 8
THAW_MARGIN: Final = 0.25  # of the window; a guest may always write this much beyond those pages
# A throttled guest runs for up to this long after an ack, while the link is idle. Otherwise it would miss the requests
# that the released replies cause, and each round trip would take two epochs.
RUN_AFTER_ACK_NS: Final = 15_000_000
# The backlog is counted when it may have reached its limit, at the guest's recent peak rate.
MAX_COUNT_GAP_NS: Final = 50_000_000  # a sudden burst runs unthrottled for this long; a count takes about 0.1 ms
MIN_COUNT_STEP: Final = 0.125  # of the window; a backlog that stays just below its limit is not counted continuously
PEAK_HALF_LIFE_NS: Final = 2 * SECOND  # outlasts the gaps between bursts, such as those of a garbage collector
CONVERGENCE: Final = 0.5  # the ceiling falls by this share of each part, so pre-copy sends at most twice the backlog
MAX_FREE_SHARE: Final = 0.9  # of what is sent; pre-copy of a guest that dirties less converges without a throttle
MAX_CHECKPOINT_FILL: Final = 0.875  # of an arena; the final harvest adds the pages that backends have mapped
MAX_LAST_PART: Final = 1.25  # of a sync's other parts; a throttled guest's backlog is slightly above the window
BULK_SHARE: Final = 0.25  # of the backlog, at most, in an enlarged part, so that the last parts of a sync are small
LIMIT_RUN_NS: Final = 250_000_000  # under --max-throttle, the run time that follows the longest suspension
LATE_REPLY_NS: Final = 100_000_000  # a reply this long after a suspension may still be to a request that it has delayed
STATUS_NS: Final = 2 * SECOND  # the period that the status describes: about 20 throttled epochs


def min_run_ns(suspend_ns: int) -> int:
    """Return the least run time between two suspensions of a guest that takes `suspend_ns` to suspend."""
    return max(RUN_FACTOR * suspend_ns, MIN_RUN_NS)


class FlowControl:
    """Decides when the backlog is counted, when it needs a checkpoint, and when the guest is suspended and resumed."""

    def __init__(self, policy: PrimaryPolicy, now: int) -> None:
        self.window = Window(policy)
        self.admission = Admission(self.window)
        self.hot = HotSet(policy.cache_pages, policy.arena_pages)
        self.progress_ns = now  # when replication last advanced
        self._policy = policy
        # The backlog, in bytes:
        self._memory = self._writes = 0
        self._ceiling: float | None = math.inf  # None: the window is the limit
        self._converged_window = 0  # the window when pre-copy last ended
        self._thawed: int | None = 0  # see MAX_THAW_RATE; None: not counted yet in this run
        self._log_full = False  # see write_log_full()
        self._counted_ns = now
        self._peak_rate = 0.0  # bytes/ns
        self._is_admitted = True  # at the last pre-copy part after the first pass
        self._outruns = False  # between the last two pre-copy parts, the guest has written too fast to converge freely
        self.sample_at = NEVER  # when the driver has to report BurstSampled
        self.precopy_ns = now  # when the last pre-copy part has cleaned the dirty log; the machine sets it
        # The run time:
        self._run_started = now  # at the last checkpoint or resume
        self._run_until = now  # flow control does not stop the guest before this
        self._scheduled_from = now  # the scheduler starts no checkpoint before this
        self._allowed_from = now  # --max-throttle forbids a suspension before this
        self._suspend_times: deque[int] = deque(maxlen=SUSPEND_SAMPLES)
        # The suspension:
        self._suspended_ns: int | None = None  # when it began; None: the guest runs
        self._run_ns: int | None = None  # once it has its checkpoint: the run time that has filled the window
        self._precopy_budget = 0  # pages; beyond this, something other than the suspended guest is dirtying them
        self._began_oversized = False  # the backlog needed pre-copy at its start, although pre-copy had converged
        self._suspensions: deque[tuple[int, int]] = deque()  # the start and the end of recent ones
        # For the status:
        self._cause = ThrottleCause.MEMORY
        self._limited_until = now  # STATUS_NS after --max-throttle last prevented or ended a suspension

    def reconfigure(self, policy: PrimaryPolicy, now: int) -> None:
        self._allowed_from = now
        self.resize(policy)

    def resize(self, policy: PrimaryPolicy) -> None:
        """Apply a policy in which the sizes of the arenas or of the delta cache have changed."""
        self._policy = policy
        self.window.reconfigure(policy)
        self.hot.resize(policy.cache_pages, policy.arena_pages)

    # ------------------------------------------------------------ state

    @property
    def is_suspended(self) -> bool:
        return self._suspended_ns is not None

    @property
    def backlog_writes(self) -> int:
        """The bytes of disk writes that are not yet captured, as of the last count. See Window.weighted()."""
        return self._writes

    @property
    def is_full(self) -> bool:
        """Whether the guest's uncaptured writes (the backlog) are so many that it must be checkpointed or throttled.

        The limit is about one window. During pre-copy it is higher, falls with each part, and counts only memory.
        """
        # No limit is below the window, and that test is much cheaper.
        return self._log_full or (self._memory + self._writes > self.window.nbytes and self._room < 0)

    @property
    def is_oversized(self) -> bool:
        """Whether the dirty pages are too many for one checkpoint's arena, so that pre-copy must come first."""
        return self._memory > MAX_CHECKPOINT_FILL * self._policy.checkpoint_bytes

    @property
    def has_converged_early(self) -> bool:
        """Whether pre-copy has ended with too large a window, so that the dirty pages are too many for the checkpoint
        that ends a sync. Pages beyond that window are a burst, which further pre-copy would not reduce.
        """
        return min(self._memory, self._converged_window) > MAX_LAST_PART * self.window.sync_part_bytes

    @property
    def is_interrupted(self) -> bool:
        """Whether flow control is off for now, as early in a sync: the guest is not throttled, whatever it writes."""
        return self._ceiling == math.inf

    @property
    def precopy_pages(self) -> int | None:
        """The most pages in the next pre-copy part. None: only the arena limits it.

        Parts are kept small because a throttled guest stays suspended for about as long as a part takes.
        """
        window = self.window
        bulk = min(window.bulk_part_bytes, round(BULK_SHARE * self._memory)) if self._is_admitted else 0
        in_sync = max(window.sync_part_bytes, bulk)
        pages = max((in_sync if self.is_interrupted else window.nbytes) // PAGE_SIZE, 1)
        return None if self.is_interrupted and pages >= self._policy.arena_pages else pages

    def waited(self, reply_ns: int, now: int) -> int:
        """Return the ns that a client may have waited in total, if its reply has been buffered for `reply_ns`.

        The total includes the suspensions that have delayed the reply, and the time that a slow guest takes to freeze
        and thaw its tasks.
        """
        since, run_ns, slack_ns = now - reply_ns, REQUEST_NS, LATE_REPLY_NS if reply_ns else 0
        current = [] if self._suspended_ns is None else [(self._suspended_ns, now)]
        for start, end in chain(current, reversed(self._suspensions)):
            if start < since:
                run_ns, slack_ns = run_ns - max(since - end - slack_ns, 0), 0
                if run_ns < 0:
                    break
                since = start
        frozen_ns = max(2 * min(self._suspend_times, default=0) - LATE_REPLY_NS, 0) if reply_ns else 0
        return now - since + frozen_ns

    def is_in_control(self, now: int) -> bool:
        """Return whether flow control limits the backlog to the window, so that the guest cannot outrun replication."""
        return self._ceiling is None and now >= self._limited_until

    def is_futile(self, now: int) -> bool:
        """Return whether pre-copy cannot converge now: the guest writes too fast, and may not be throttled."""
        return self.admission.is_overloaded(now) or (self._outruns and self.admission.is_backing_off(now))

    def status(self, now: int) -> ThrottleStatus | None:
        """Return how much the guest was throttled in the last STATUS_NS, and why. None: it was not throttled."""
        since, at_limit = now - STATUS_NS, now < self._limited_until
        current = [] if self._suspended_ns is None else [(self._suspended_ns, now)]
        if not (current or at_limit or (self._suspensions and self._suspensions[-1][1] > since)):
            return None
        suspended_ns = sum(end - max(start, since) for start, end in (*self._suspensions, *current) if end > since)
        return ThrottleStatus(
            share=suspended_ns / STATUS_NS,
            cause=self._cause,
            bottleneck=self.window.bottleneck,
            bytes_per_s=self.window.link_rate,
            at_limit=at_limit,
        )

    # ------------------------------------------------------------ decisions

    @property
    def count_at(self) -> int:
        """The time at which the driver must next count the backlog and report BacklogCounted, or NEVER."""
        if self.is_suspended or self.is_interrupted or self.is_full:
            return NEVER
        if self._thawed is None:
            return self._run_until
        step = max(self._room, MIN_COUNT_STEP * self.window.nbytes)
        gap_ns = min(step / self._peak_rate, MAX_COUNT_GAP_NS) if self._peak_rate else MAX_COUNT_GAP_NS
        return max(self._counted_ns + max(round(gap_ns), MIN_RUN_NS), self._run_until)

    @property
    def due_at(self) -> int:
        """The time from which the guest must be checkpointed or throttled because it has too many uncaptured writes.
        NEVER if it has few enough, or is already suspended.
        """
        return self._run_until if self.is_full and not self.is_suspended else NEVER

    @property
    def suspend_at(self) -> int:
        """The earliest time to throttle a guest that writes too fast. NEVER: no need, or --max-throttle is 0."""
        return max(self.due_at, self._allowed_from) if self._policy.max_throttle else NEVER

    def checkpoint_at(self, scheduled: int) -> int:
        """Return the start time of the next checkpoint: the scheduler's time `scheduled`, adjusted for flow control.

        It is earlier if the guest has too many uncaptured writes. It may be later just after a throttle, or while a
        guest without clients has parts in flight. A throttled guest gets one checkpoint at once, and then the result is
        NEVER until it is resumed, because the device model saves its state only when it stops.
        """
        if self._suspended_ns is not None:
            return self._suspended_ns if self._run_ns is None else NEVER
        if self.window.parts and not self.window.has_clients:  # a queued epoch would add to the next client's wait
            scheduled = max(scheduled, self.window.drained_at - self.window.round_trip_ns)
        return min(max(scheduled, self._scheduled_from), self.due_at)

    def must_suspend(self, now: int, *, can_checkpoint: bool) -> bool:
        """Return whether to throttle the guest now, because it has too many writes that are not yet captured.

        No throttle is needed if a checkpoint can start, and would be acked before the guest has written as much again.
        """
        if now < self.due_at:
            return False
        acked_at = max(self.window.drained_at, now) + self.window.transfer_ns(self._memory + self._writes)
        if can_checkpoint and not self.is_oversized and acked_at - now <= now - self._run_started:
            return False
        if self._ceiling is not None:
            self._cause = ThrottleCause.SYNC
        else:
            self._cause = ThrottleCause.DISKS if self._log_full or self._writes > self._memory else ThrottleCause.MEMORY
        if now < self.suspend_at:
            self._limited_until = now + STATUS_NS
        return now >= self.suspend_at

    @property
    def resume_at(self) -> int:
        """The time at which the throttled guest must be resumed. NEVER: it runs, or no such time is known yet.

        After its checkpoint, it is resumed shortly before the expected ack, to serve the requests that follow the ack.
        """
        if self._suspended_ns is None:
            return NEVER
        if self._ceiling is not None and not self.is_full:
            return self._suspended_ns
        share = self._policy.max_throttle
        latest = NEVER if share >= 1 else self._suspended_ns + round(LIMIT_RUN_NS * share / (1 - share))
        if self._run_ns is None:
            return latest
        if not self.window.parts:
            return self._suspended_ns
        if len(self.window.parts) > 1 or self._run_ns <= RUN_AFTER_ACK_NS:
            return latest
        return min(self.window.drained_at + RUN_AFTER_ACK_NS - self._run_ns, latest)

    def runs_before_checkpoint(self, now: int) -> bool:
        """Return whether to let a throttled guest run once more before the checkpoint that ends a sync.

        It runs if it has long been suspended, because the checkpoint starts to buffer output, and clients would wait
        even longer. It does not if its last run dirtied more than a checkpoint can take: the sync would never end.
        """
        is_due = self._ceiling is None and self._run_ns is None and not self._began_oversized
        return is_due and now - (self._suspended_ns or now) > MAX_DELAY_SHARE * self.window.limit_ns

    # ------------------------------------------------------------ the backlog

    def counted(self, pages: int, writes: int, now: int) -> None:
        """Record the backlog: the dirty pages, and the bytes of disk writes. Hot pages do not count: they are dirty
        whether or not the guest has written to them again.
        """
        self._count(pages, self.window.weighted(writes), now)

    def _count(self, pages: int, writes: int, now: int) -> None:
        if pages != self._policy.nr_pfns or self._policy.checkpoint_bytes == math.inf:  # see _is_log_lost
            pages = max(pages - self.hot.pages, 0)
        if self._thawed is None:
            self._thawed = min(pages * PAGE_SIZE, self._max_thawed)
            self._memory = max(self._memory, self._thawed)  # keep the pages of the thaw out of the dirty rate
        if (elapsed_ns := now - self._counted_ns) > 0:
            rate = (pages * PAGE_SIZE + writes - self._memory - self._writes) / elapsed_ns
            self._peak_rate = max(rate, self._peak_rate * 0.5 ** (elapsed_ns / PEAK_HALF_LIFE_NS))
        self._memory, self._writes, self._counted_ns = pages * PAGE_SIZE, writes, now
        if self._is_log_lost:
            self.interrupt()

    def sampled(self, pages: int, now: int) -> None:
        """Estimate the guest's writes per request from the `pages` it has dirtied since the last pre-copy part."""
        self.sample_at = NEVER
        self.admission.sampled(pages * PAGE_SIZE * BURST_NS // max(now - self.precopy_ns, BURST_NS), now)

    def write_log_full(self) -> None:
        """Record that the write log is filling up, so that the guest is checkpointed or throttled as soon as possible.

        This has no effect while pre-copy is still reducing the backlog, or while throttling is interrupted.
        """
        self._log_full = self._ceiling is None

    def suspend_awaits_writes(self) -> None:
        """Record that the guest cannot suspend until its disk writes complete, and make a throttle due.

        Once it has suspended, it stays so until the checkpoint, because the next suspend may take as long.
        """
        self._ceiling, self._log_full = None, True

    def writes_staged(self) -> None:
        """Record that a part with only disk writes was staged, which removes them from the backlog."""
        self._writes = 0

    def precopied(self, part: Staged, now: int) -> bool:
        """Record a staged pre-copy part. Return True if the remaining dirty pages are few enough for the checkpoint."""
        self.hot.reset()
        dirtied = (part.left + part.pages) * PAGE_SIZE - self._memory
        self._is_admitted = part.first_pass or self.admission.admits(now)
        part_bytes = self.window.sync_part_bytes  # the round trip of each part counts
        sendable = part_bytes * (now - self._counted_ns) / max(self.window.transfer_ns(part_bytes), 1)
        self._outruns = dirtied > MAX_FREE_SHARE * sendable
        self._memory, self._writes, self._counted_ns = part.left * PAGE_SIZE, 0, now
        self.sample_at = NEVER if self.is_suspended else self.precopy_ns + BURST_NS
        if self._memory <= self.window.nbytes:
            self._ceiling, self._converged_window = None, self.window.nbytes
            return True
        self._precopy_budget -= part.pages
        # In the first pass a throttle gains nothing: even a slow guest has the time to dirty all of its working set.
        if part.first_pass or (self.is_suspended and self._precopy_budget < 0) or not self._is_admitted:
            self.interrupt()
        elif self._ceiling is not None:
            self._ceiling = min(self._ceiling - CONVERGENCE * part.pages * PAGE_SIZE, self._memory + self.window.nbytes)
        return False

    def checkpointed(self, part: Staged, now: int) -> None:
        self.counted(part.dirty if self.hot.pages else part.pages, part.writes, now)
        self.window.captured(part.dirty * PAGE_SIZE, part.pause_ns - part.suspend_ns)
        self.hot.checkpointed(part.dirty, part.pages, part.uncached, part.mapping_fill)
        if (part.pages - part.empty) * PAGE_SIZE + part.writes > self.window.nbytes:
            self.hot.reset()  # hot pages would hide the next backlog
        self._memory = self._writes = 0
        self._ceiling, self._log_full, self.sample_at = None, False, NEVER
        if self._suspended_ns is not None:
            self._run_ns = min(self._suspended_ns - self._run_started, self.window.target_ns)
            return
        self._suspend_times.append(part.suspend_ns)
        self._start_run(now)
        if self._policy.max_throttle < 1:  # early checkpoints must not take the place of the throttle
            self._run_until = max(self._run_until, now + part.pause_ns)

    def overflowed(self, pages: int, now: int) -> None:
        """Record a checkpoint that has failed, and resumed the guest, because its dirty `pages` exceed the arena."""
        self.hot.reset()
        self._count(pages, self._writes, now)
        if self.is_suspended:
            self.resumed(now)
        self._run_until = now

    def interrupt(self) -> None:
        """Interrupt flow control: the guest is not throttled until the next part with memory pages is captured."""
        self._ceiling, self._log_full = math.inf, False
        self.hot.reset()
        self.window.set_clients(has_clients=True)  # the output of a sync may not be buffered, and is then not seen

    def catch_up(self) -> None:
        """Keep a throttled guest suspended until pre-copy has sent all but one window of its backlog.

        The guest would otherwise run between parts. Call this while output is buffered, when clients wait anyway. The
        call does nothing if the transfer would take too long, or if the dirty log was lost.
        """
        limit_ns = min(self._policy.suspension_limit_ns, self._policy.stall_timeout_ns)
        if not self._is_log_lost and self.window.transfer_ns(self._memory) <= limit_ns:
            self._ceiling = None

    def check_suspension(self, now: int, *, in_sync: bool) -> None:
        """Stop throttling the guest if it has been suspended for most of the time that --max-output-delay allows.

        `in_sync`: a sync is in progress, and no replica depends on the throttle. Throttling then also stops before a
        suspension that is expected to last that long.
        """
        limit_ns = self._policy.suspension_limit_ns
        if self.is_suspended and self.waited(0, now) > limit_ns:
            self._end_throttle(now, in_sync=in_sync)
        elif in_sync and self.is_full and self.window.transfer_ns(self._excess) > limit_ns:
            is_shortened = self._ceiling is not None and self._policy.max_throttle < 1
            if not is_shortened:
                self._end_throttle(now, in_sync=True)

    def _end_throttle(self, now: int, *, in_sync: bool) -> None:
        if in_sync:  # otherwise output_delay.py backs off, if a client has waited
            self.admission.failed(self._excess, now)
        self.interrupt()

    # ------------------------------------------------------------ the secondary

    def captured(self, now: int) -> None:
        """Record that a part was captured. Unless another awaits its ack, this restarts the timeout of a throttle."""
        if not self.window.parts:
            self.progress_ns = now

    def check_progress(self, now: int, *, buffering: bool) -> None:
        """Stop throttling for now if replication makes no progress, so that a lost secondary cannot stall the guest."""
        waits = self.is_suspended or self.window.parts
        if waits and now - self.progress_ns > self._policy.throttle_timeout_ns(buffering=buffering):
            self.interrupt()

    # ------------------------------------------------------------ the guest

    def suspended(self, suspend_ns: int, now: int) -> None:
        """Record that the guest is throttled, and has taken `suspend_ns` to suspend."""
        self._suspended_ns, self.sample_at = now, NEVER
        self._began_oversized = self._ceiling is None and self.is_oversized
        self._precopy_budget = 2 * self._memory // PAGE_SIZE + self._policy.arena_pages
        self._suspend_times.append(suspend_ns)
        self.captured(now)

    def resumed(self, now: int) -> None:
        assert self._suspended_ns is not None, "follows suspended()"
        self._suspensions.append((self._suspended_ns, now))
        while self._suspensions[0][1] <= now - max(STATUS_NS, self._policy.max_output_delay_ns):
            self._suspensions.popleft()
        self._start_run(now)
        served_ns = min((now - self._suspended_ns) // SUSPENSION_PER_RUN, BURST_NS)
        self._run_until = max(self._run_until, now + served_ns)
        if share := self._policy.max_throttle:
            self._allowed_from = now + min(round((now - self._suspended_ns) * (1 - share) / share), LIMIT_RUN_NS)
        # The interval has elapsed during the suspension. If the load continues, the backlog has to end this run.
        self._scheduled_from = max(self._run_until, now + min(2 * (self._run_ns or 0), self.window.target_ns))
        self._suspended_ns = self._run_ns = None

    def _start_run(self, now: int) -> None:
        self._run_started = self._counted_ns = now
        self._run_until = now + min_run_ns(min(self._suspend_times))
        may_fill_window = not self.hot.pages and self._max_thawed > (1 - THAW_MARGIN) * self.window.nbytes
        self._thawed = None if may_fill_window else 0

    @property
    def _max_thawed(self) -> int:
        return MAX_THAW_RATE * min(self._suspend_times)

    @property
    def _is_log_lost(self) -> bool:
        """Whether every pfn is dirty, including unpopulated ones, as after a lost log or a change of the memory map."""
        return self._memory // PAGE_SIZE == self._policy.nr_pfns and self.is_oversized

    @property
    def _excess(self) -> int:
        """The bytes that have to be sent before a throttled guest can reply to its clients again."""
        return self._memory + self._writes if self._ceiling is None else round(max(-self._room, 0) / (1 - CONVERGENCE))

    @property
    def _room(self) -> float:
        """The bytes that the guest may still write before a checkpoint or a throttle is due. Negative if it is due."""
        if self._ceiling is None:
            least = (self._thawed or 0) + THAW_MARGIN * self.window.nbytes
            limit = min(max(self.window.nbytes, least), MAX_CHECKPOINT_FILL * self._policy.checkpoint_bytes)
            return limit - self._memory - self._writes
        return max(self._ceiling, self.window.nbytes) - self._memory
