"""The epoch that is being captured: its number, and how and when its next part is captured. Pure; times are ns."""

from __future__ import annotations

from enum import Enum, auto
from typing import assert_never

from checkpointd.hypervisor.base import PAGE_SIZE, SuspendState
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.flow_control import FlowControl
from checkpointd.primary.machine.policy import COMPARE_NS, PrimaryPolicy
from checkpointd.primary.machine.scheduler import NEVER, Scheduler, Trigger
from checkpointd.primary.machine.suspend_retry import SuspendRetry
from checkpointd.primary.machine.window import MIRRORED_PART_NS, SYNC_PART_NS

DISK_POLL_NS = 10_000_000  # delay before polling a disk resync again that has produced no data
# A sync that cannot converge uses the link for about a tenth of the time, so that other guests' epochs are not delayed.
PROBE_FACTOR = 10
PROBE_INTERVAL_NS = PROBE_FACTOR * SYNC_PART_NS  # between its pre-copy parts
QUEUE_POLL_NS = 50_000_000  # between polls of a queued sync; the default heartbeat wakes the loop that often anyway
# While heartbeats are late, a sync polls less often. It keeps within these limits, because a client may wait for a disk
# write meanwhile: in ns, and as a share of --max-output-delay.
MAX_POLL_NS = 250_000_000
MAX_POLL_SHARE = 0.05
# If the write log is half full and no checkpoint can start within this time, the log is drained without one. The guest
# may be unable to suspend because its writes wait for space in the log.
WRITE_LOG_GRACE_NS = 100_000_000
# In multiples of the guest's memory. No fsync writes more than the page cache holds, and a guest that refuses to
# suspend may need a few of them until one ends during an attempt.
MAX_FLUSH = 4
# How often a sync may go back to pre-copy instead of taking its checkpoint. Slow start reaches any window in six parts.
MAX_POSTPONEMENTS = 8


class StallTimer:
    """Detects that replication has made no progress for --stall-timeout, not counting periods when none is possible."""

    def __init__(self, now: int, limit_ns: int) -> None:
        self.limit_ns = limit_ns
        self._progress_ns = now  # time of the last progress; in the future during a backoff
        self._suspended_ns: int | None = None  # set while the secondary is unreachable

    def progressed(self, now: int) -> None:
        self._progress_ns = max(self._progress_ns, now)

    def suspend(self, now: int) -> None:
        if self._suspended_ns is None:
            self._suspended_ns = now

    def resume(self, now: int) -> None:
        if self._suspended_ns is not None:
            self._progress_ns += now - self._suspended_ns
            self._suspended_ns = None

    def expired(self, now: int) -> bool:
        until = now if self._suspended_ns is None else self._suspended_ns
        return until - self._progress_ns > self.limit_ns


class CapturePhase(Enum):
    """What the next part contains: nothing yet, disk writes, pre-copy pages, or a checkpoint. Disk epochs come between
    those parts.
    """

    WAITING = auto()  # no capture: there is no session, or the secondary's digests are outstanding
    DISKS = auto()  # only disk writes, while the guest runs. A resync can take hours, and memory follows it
    MIRROR = auto()  # only disk epochs, because the secondary does not take pages
    PRECOPY = auto()  # dirty pages that do not end the epoch; the guest runs, unless it is throttled
    CHECKPOINT = auto()  # with the guest suspended; this part ends the epoch
    DRAIN = auto()  # the last disk writes of a guest that has ended


_BETWEEN_DISK_EPOCHS = (CapturePhase.MIRROR, CapturePhase.PRECOPY, CapturePhase.CHECKPOINT)


class NextEpoch:
    """Tracks the epoch that is being captured, and decides how and when its next part is captured.

    Report the result of each capture with staged(), overflowed(), suspend_delayed() or failed().
    """

    def __init__(self, policy: PrimaryPolicy, number: int, now: int) -> None:
        self.number = number
        self.part = 0  # the number of the next part
        self.phase = CapturePhase.WAITING
        self.scheduler = Scheduler(policy.interval, now)
        self.flow = FlowControl(policy, now)
        self.suspend = SuspendRetry()
        self.stall = StallTimer(now, policy.stall_timeout_ns)
        self.mirrors = False  # disk epochs release the output, until the next checkpoint is staged
        self.on_trial = False  # they do not buffer it yet, and no checkpoint is taken
        self._memory_phase = CapturePhase.PRECOPY  # follows a disk resync; MIRROR: the secondary does not take pages
        self.starts_resync = False  # the next capture starts a disk resync
        self.has_resync = False  # the epoch includes a disk resync
        self.is_failing = False  # a capture has failed, and none has succeeded since
        self.drained = False  # in the phase DRAIN: all disk writes are staged
        self._policy = policy
        self._not_before = now  # earliest start of a capture that is not a checkpoint
        self._to_copy = 0  # bytes that the disk resync had left at the last capture
        self._sync_waits = False  # `_not_before` is only the next poll of a sync that waits
        self._after_disks = CapturePhase.PRECOPY  # the phase that follows DISKS
        self._log_full = False  # the write log has been half full since the last part
        self._flushed: int | None = None  # bytes of disk writes since a flush first delayed this epoch's suspend
        self._postponements_left = 0  # of the checkpoint that ends the sync
        self.futile_since: int | None = None  # the sync's first pause since the guest was last admitted
        self._clean_at = 0  # the time until which pre-copy between disk epochs leaves the dirty log alone
        self._skips_log = False  # as in the last Precopy
        self._most_writes = 0  # bytes of disk writes in the largest part since the sync has last started

    @property
    def is_flushing(self) -> bool:
        """Whether the guest is late to suspend because it is still flushing its disk writes, as in a long fsync."""
        return self._flushed is not None and self._flushed <= MAX_FLUSH * self._policy.ram_pages * PAGE_SIZE

    @property
    def start(self) -> int:
        """The earliest time for capturing the next part."""
        if self.phase is CapturePhase.MIRROR or (self.on_trial and self.phase is CapturePhase.CHECKPOINT):
            return NEVER
        if self.phase is not CapturePhase.CHECKPOINT:
            return self._not_before
        if self.suspend.retry_at is not None:
            return self.suspend.retry_at
        return self.flow.checkpoint_at(self.scheduler.next_start)

    @property
    def takes_disk_epochs(self) -> bool:
        """Whether the epoch may end without a checkpoint now. It may not during a disk resync."""
        return self.mirrors and self.phase in _BETWEEN_DISK_EPOCHS

    def start_precopy(self, arena: int, now: int, *, oversized: bool) -> e.Precopy:
        """Return the instruction for the next pre-copy part. Between disk epochs it is short, because clients wait."""
        pages, self.flow.precopy_ns = self.flow.precopy_pages, now
        self._skips_log = self.mirrors and now < self._clean_at
        if not self.mirrors:
            return e.Precopy(arena, self.number, self.part, pages, oversized)
        pages = min(self.flow.window.mirrored_part_bytes // PAGE_SIZE, pages or self._policy.arena_pages)
        scan = max(pages, MIRRORED_PART_NS // COMPARE_NS)
        return e.Precopy(arena, self.number, self.part, pages, oversized, max_scan=scan, skip_log=self._skips_log)

    @property
    def poll_ns(self) -> int:
        """The least time between two polls of a sync: half the delay of heartbeats. No reply is expected any sooner,
        and the polls of many guests would take the CPU time that an overloaded host needs for one sync.
        """
        return round(min(self.flow.window.delay_ns / 2, MAX_POLL_NS, MAX_POLL_SHARE * self._policy.delay_limit_ns))

    @property
    def throttle_deadline(self) -> int:
        """The next time at which flow control may suspend or resume the guest."""
        suspend_at = NEVER if self.on_trial else max(self.flow.suspend_at, self.suspend.retry_at or 0)
        return min(self.flow.resume_at, suspend_at)

    def must_suspend(self, now: int, *, has_arena: bool) -> bool:
        """Return whether to throttle the guest now. `has_arena`: an arena is free, so a checkpoint may do instead.

        After the guest has failed to suspend, this returns False until the retry is due.
        """
        if self.on_trial:
            return False
        can_checkpoint = has_arena and self.phase is CapturePhase.CHECKPOINT
        return now >= (self.suspend.retry_at or 0) and self.flow.must_suspend(now, can_checkpoint=can_checkpoint)

    def postpone_checkpoint(self, *, acks_are_late: bool, awaits_acks: bool) -> None:
        """Go back to pre-copy if the checkpoint that ends a sync is unlikely to be acked within --max-output-delay.

        Pre-copy ends before its last parts are acked, and so with an outdated window. `acks_are_late`: the secondary is
        too slow even for a small epoch. `awaits_acks`: parts are in flight for which the checkpoint waits. After
        MAX_POSTPONEMENTS the checkpoint is taken, because it may succeed.
        """
        flow = self.flow
        is_next = self.phase is CapturePhase.CHECKPOINT and (flow.is_full or not awaits_acks)
        if not is_next or self.suspend.retry_at is not None or not self._postponements_left:
            return
        if flow.has_converged_early or (acks_are_late and not awaits_acks):
            self.phase = CapturePhase.PRECOPY
            self._postponements_left -= 1
            flow.interrupt()

    def check_backlog(self) -> None:
        """Go back to pre-copy if the guest is not throttled, and a checkpoint that fills an arena would take too long
        for --max-output-delay. Call this during a sync.
        """
        if self.phase is CapturePhase.CHECKPOINT and self.flow.is_interrupted:
            most_ns = self.flow.window.transfer_ns(self._policy.arena_pages * PAGE_SIZE)
            if most_ns > self._policy.suspension_limit_ns:
                self.phase = CapturePhase.PRECOPY

    def is_overdue(self, now: int) -> bool:
        """Return whether a checkpoint has been due for longer than --ack-timeout. The time in which the guest's own
        writes are transferred does not count.
        """
        flow, since = self.flow, self.scheduler.overdue_since
        if since is not None and (self.part or flow.window.parts or flow.status(now)) and flow.is_in_control(now):
            since = max(since, flow.progress_ns)
        return since is not None and now - since > self._policy.ack_timeout_ns

    def reconfigure(self, policy: PrimaryPolicy, now: int) -> None:
        """Apply a reloaded policy. Any delay of the next capture ends, because its cause may have been removed."""
        self._not_before = min(self._not_before, now)
        self._policy, self.stall.limit_ns = policy, policy.stall_timeout_ns
        self.scheduler.reconfigure(policy.interval, now)
        self.flow.reconfigure(policy, now)

    def measured(self, event: e.Measurement, now: int) -> None:
        match event:
            case e.OutputWaiting(sent_ns, busy):
                self.scheduler.output_waits(sent_ns, now, busy=busy)
            case e.CpuTimeUsed(engine_ns, vcpus_ns):
                self.scheduler.charge(engine_ns, vcpus_ns)
            case e.BacklogCounted(dirty, writes):
                self.flow.counted(dirty, writes, now)
            case e.BurstSampled(pages):
                self.flow.sampled(pages, now)
            case e.OverheadChanged(neighbours):
                self.scheduler.share_with(neighbours)
            case _:
                assert_never(event)

    def advance(self) -> None:
        """Start a new epoch. Numbers are never reused, so that a late message matches no later epoch."""
        self.number += 1
        self.part, self._flushed, self._postponements_left, self.futile_since = 0, None, 0, None
        self.has_resync = self._sync_waits = False

    def discard(self) -> None:
        """Abandon the epoch. Nothing is captured until start_sync()."""
        self.advance()
        self.phase, self._memory_phase = CapturePhase.WAITING, CapturePhase.PRECOPY
        self.mirrors = self.on_trial = False
        self.flow.window.discard()
        self.flow.interrupt()

    def start_session(self, last_epoch: int, sync_at: int) -> None:
        """Prepare for a new session, whose full sync starts at the time `sync_at`. Call discard() next.

        The epoch number is raised to at least `last_epoch`, the highest that the secondary has seen.
        """
        self.number = max(self.number, last_epoch)
        self.suspend.problem = None  # unknown until the checkpoint that ends the sync
        self._delay_sync(sync_at)

    def start_sync(self) -> None:
        """Start a sync: the next parts resync the disks, if there are any, and then pre-copy memory."""
        self.phase = CapturePhase.DISKS if self._policy.disks else CapturePhase.PRECOPY
        self.starts_resync = self.has_resync = self._policy.disks
        self._after_disks, self._postponements_left = self._memory_phase, MAX_POSTPONEMENTS
        self._most_writes = 0
        self.flow.interrupt()

    def start_mirroring(self, *, keeps_checkpoint: bool, on_trial: bool) -> None:
        """Start the sync of a session with disk epochs. No pages are captured until start_memory().

        `keeps_checkpoint`: the secondary has one from an earlier session, which a disk epoch would replace.
        """
        self.mirrors, self.on_trial, self._memory_phase = not keeps_checkpoint, on_trial, CapturePhase.MIRROR
        self.start_sync()

    def start_memory(self, now: int) -> None:
        """Let pre-copy begin, at once or after the disk resync."""
        self._memory_phase = self._after_disks = CapturePhase.PRECOPY
        self._postponements_left = MAX_POSTPONEMENTS
        self.flow.window.measure_again()  # disk epochs are usually too small to show that the link has slowed down
        if self.phase is CapturePhase.MIRROR:
            self.phase, self._not_before = CapturePhase.PRECOPY, now

    def end_memory(self, now: int) -> None:
        """Capture no more pages, and end the epoch soon, as a disk epoch."""
        if self.phase in _BETWEEN_DISK_EPOCHS or self._is_draining_log:
            self.phase = CapturePhase.MIRROR
        self._memory_phase = self._after_disks = CapturePhase.MIRROR
        self.mirrors, self._sync_waits, self._flushed, self.futile_since = True, False, None, None
        self.suspend.finished()
        self.flow.interrupt()
        self.stall.progressed(now)
        self.scheduler.request_soon(now)

    def pass_trial(self, now: int) -> None:
        """Let the next epoch start to buffer output."""
        self.on_trial = False
        self.scheduler.request_soon(now)

    @property
    def _is_draining_log(self) -> bool:
        """Whether the phase DISKS is no resync, but was caused by disks_full()."""
        return self.phase is CapturePhase.DISKS and self._after_disks is CapturePhase.CHECKPOINT

    def write_log_overflowed(self, now: int, *, in_sync: bool) -> None:
        """Start the sync again, because the write log has lost writes. `in_sync`: no output is buffered.

        If the parts have taken too long for backpressure, the log would overflow again at once. So the sync backs off.
        """
        window, admission = self.flow.window, self.flow.admission
        nbytes = max(self._most_writes, window.parts[0].nbytes if window.parts else 0)
        if in_sync and max(window.oldest_ns(now), window.transfer_ns(nbytes)) > self._policy.suspension_limit_ns:
            admission.failed(nbytes, now)
            self._sync_waits, self.futile_since = False, self.futile_since or now
            self._delay_sync(now + min(PROBE_FACTOR * window.transfer_ns(nbytes), admission.backoff_left(now)))
        self.start_sync()

    def _delay_sync(self, until: int) -> None:
        """Capture no part of the sync before the time `until`."""
        self._not_before = until
        self.stall.progressed(until)

    def disks_full(self, now: int, *, awaits_acks: bool) -> None:
        """Record that the write log is half full, and send its writes as separate parts unless a checkpoint is near.

        `awaits_acks`: the next checkpoint must wait for earlier parts' acks. The writes are then always sent first.
        """
        if self.takes_disk_epochs:  # the scheduler starts one
            return
        if awaits_acks:  # further writes would always leave a part in flight
            self.flow.write_log_full()
        self._log_full = True
        if self.suspend.problem:
            self._flush()
        if awaits_acks or self.suspend.problem or self.start - now > WRITE_LOG_GRACE_NS or self._sync_waits:
            self._drain_log(now)

    def _flush(self) -> None:
        """Record that the guest cannot suspend until it has flushed its disk writes, and make a throttle due.

        No throttle is due in the middle of a sync, or once the guest has flushed more than MAX_FLUSH times its RAM.
        """
        self._flushed = self._flushed or 0
        if not self.is_flushing:
            self.flow.interrupt()
        elif not self.has_resync or CapturePhase.CHECKPOINT in (self.phase, self._after_disks):
            self.flow.suspend_awaits_writes()

    def _drain_log(self, now: int) -> None:
        if self.phase in (CapturePhase.CHECKPOINT, CapturePhase.MIRROR):
            self.phase, self._after_disks = CapturePhase.DISKS, self.phase
            self._not_before = now
        elif self._sync_waits:
            self._not_before = now

    def guest_ended(self, now: int) -> None:
        """Switch to capturing the last disk writes of a guest that has ended, unless the disk resync is incomplete."""
        if self._is_draining_log or self.phase in _BETWEEN_DISK_EPOCHS:
            self.phase = CapturePhase.DRAIN
            self._not_before = now

    def suspended(self, event: e.GuestSuspended, now: int, *, buffering: bool) -> None:
        """Record the backlog of a guest that was just throttled, and switch to pre-copy if it exceeds an arena.
        `buffering`: output is buffered, so the guest may stay suspended until pre-copy has caught up.
        """
        self.flow.counted(event.dirty, event.writes, now)
        self.flow.suspended(event.suspend_ns + self.suspend.finished(), now)
        if buffering:
            self.flow.catch_up()
        if self.flow.is_oversized:
            self.phase = CapturePhase.PRECOPY

    def start_checkpoint(self, now: int) -> None:
        if self.flow.is_full:  # the next backlog has to be counted exactly
            self.flow.hot.keep_log = False
        self.scheduler.early[Trigger.WINDOW_FULL] += self.flow.is_full
        self.scheduler.start(now)

    def disk_epoch_staged(self, now: int) -> None:
        """Record that a disk epoch was captured, and start the next epoch. The sync of the memory continues in it."""
        self.number, self.part, self.has_resync, self.is_failing = self.number + 1, 0, False, False
        self.stall.progressed(now)
        self.scheduler.taken(now, 0)
        self.flow.captured(now)
        self.flow.writes_staged()
        if self.phase is CapturePhase.CHECKPOINT and not self.on_trial and self.suspend.retry_at is None:
            self.scheduler.request_soon(now)

    def staged(self, event: e.Staged, now: int, *, in_sync: bool) -> None:
        """Record that a part was captured, and choose what the next one contains. A checkpoint starts a new epoch.

        `in_sync`: the part belongs to a sync, and no output is buffered. Only then may pre-copy pause.
        """
        self._sync_waits, self._log_full = event.sync_waits, False
        self.is_failing, self._most_writes = False, max(self._most_writes, event.writes)
        if self._flushed is not None:
            self._flushed += event.writes
        self.flow.captured(now)
        if self.flow.admission.admits(now - PROBE_INTERVAL_NS):  # a sample can expire during a pause
            self.futile_since = None
        if event.sync_waits or self.phase in (CapturePhase.DISKS, CapturePhase.DRAIN):
            self._disks_staged(event, now)
            return
        self.stall.progressed(now)
        if self.phase is CapturePhase.CHECKPOINT:
            late_ns = self.suspend.finished()
            pause_ns = event.pause_ns + (0 if self.is_flushing else late_ns)  # a flush is the guest's own work
            self.advance()
            self.mirrors = False
            self.scheduler.taken(now, pause_ns)
            self.flow.window.set_clients(has_clients=self.scheduler.has_clients(now))
            self.flow.checkpointed(event, now)
            self.stall.progressed(now + pause_ns)  # nothing is attempted until then
            return
        self.part += event.pages > 0 or event.writes > 0
        # Each clean makes the guest fault on its working set again, and the first pass has enough to send without it.
        if not (event.first_pass and event.left * PAGE_SIZE > self.flow.window.nbytes):
            self._clean_at = now
        elif not self._skips_log:
            self._clean_at = now + SYNC_PART_NS
        if self._skips_log:  # the backlog is unknown
            return
        if self.flow.precopied(event, now):
            self.phase = CapturePhase.CHECKPOINT
            self.scheduler.request_soon(now)
        elif in_sync and not event.first_pass and self.flow.is_futile(now):
            self._sync_waits, self.futile_since = True, self.futile_since or now
            self._delay_sync(now + self._probe_interval_ns)

    @property
    def _probe_interval_ns(self) -> int:
        """The pause of a sync that cannot converge. Each part at most doubles the measured speed, so the small parts of
        a mirrored guest follow each other sooner. The dirty log is still cleaned at most once per SYNC_PART_NS.
        """
        window = self.flow.window
        part_ns = window.transfer_ns(window.mirrored_part_bytes) if self.mirrors else SYNC_PART_NS
        return min(max(PROBE_FACTOR * part_ns, SYNC_PART_NS), PROBE_INTERVAL_NS)

    def _disks_staged(self, event: e.Staged, now: int) -> None:
        if event.sync_waits or event.writes or event.to_copy < self._to_copy:
            self.stall.progressed(now)
        if not event.writes:
            self._not_before = now + max(QUEUE_POLL_NS if event.sync_waits else DISK_POLL_NS, self.poll_ns)
        self.part += event.writes > 0
        self.flow.writes_staged()
        self.starts_resync = False
        self._to_copy = event.to_copy
        if self.phase is CapturePhase.DRAIN:
            self.drained = not event.writes
        elif self.phase is CapturePhase.DISKS and not event.to_copy:
            self.phase = self._after_disks
            self._not_before = now
            if self.mirrors:
                self.scheduler.request_soon(now)

    def overflowed(self, event: e.ArenaOverflow, now: int, *, buffering: bool) -> None:
        """Fall back to pre-copy, because the checkpoint's dirty pages did not fit the arena. `buffering`: output is
        buffered, so a throttled guest may stay suspended until pre-copy has caught up.
        """
        self.stall.progressed(now)
        self.suspend.finished()
        self.scheduler.overflowed(now)
        self.flow.overflowed(event.dirty, now)
        if buffering:
            self.flow.catch_up()
        self.phase = CapturePhase.PRECOPY

    def failed(self, event: e.StageFailed, now: int) -> None:
        """Record a failed capture, and schedule its retry after at least one interval."""
        self.is_failing = True
        self.scheduler.failed(now, event.pause_ns)
        self.flow.interrupt()
        self._not_before = now + self.scheduler.policy.ns
        if self.phase is CapturePhase.CHECKPOINT:
            self.suspend.finished()
            if self._log_full:  # the writer signals that only once
                self._drain_log(now)

    def suspend_delayed(self, event: e.SuspendDelayed, now: int, *, buffering: bool) -> None:
        """Record that the guest has refused to suspend or is late, and schedule the retry of the checkpoint.

        `buffering`: output waits for the checkpoint, so the retry may be earlier. --stall-timeout does not apply until
        the retry, because work in the guest must not end the engine.
        """
        self.scheduler.failed(now)
        if event.state is SuspendState.RUNNING and not self.is_flushing:  # frozen tasks add nothing to the backlog
            self.flow.interrupt()
        self.stall.progressed(self.suspend.delayed(event, now, buffering=buffering, flushing=self.is_flushing))
        if self.suspend.problem and (self._log_full or event.disks_full):
            self.disks_full(now, awaits_acks=False)
