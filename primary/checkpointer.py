"""Captures a guest's memory and disk writes into arenas, and reports the results as state machine events."""

from __future__ import annotations

import errno
import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from checkpointd.devices.block import io_stall
from checkpointd.ha.store import EpochAllocator
from checkpointd.hypervisor.base import Domain, EndReason, SuspendState
from checkpointd.native import TOO_MANY, CaptureResult
from checkpointd.native.mappings import DirtyLogLostError
from checkpointd.native.output import close_epoch
from checkpointd.native.write_log import WriteLogOverflowError
from checkpointd.primary.disk.capture import DiskCapture
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine import problems
from checkpointd.primary.machine.full_sync import FullSync
from checkpointd.primary.memory.capture import Frame, MemoryCapture
from checkpointd.primary.record import EngineRecord
from checkpointd.primary.send import ReplicaDigests
from checkpointd.primary.stats import PrimaryStats
from checkpointd.util import failpoints
from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.util.errors import (
    CheckpointdError,
    HypervisorError,
    NativeError,
    OwnershipError,
    SplitBrainError,
    StateError,
)
from checkpointd.wire.messages import SyncedDisks

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import PrimaryMetrics

log = logging.getLogger(__name__)

_DELAYED_SUSPENDS = {-errno.EINPROGRESS: SuspendState.PENDING, -errno.ECANCELED: SuspendState.RUNNING}


def _staged(
    arena: int, outcome: CaptureResult, writes: int, *, closed: int | None = None, first_pass: bool = False
) -> e.Staged:
    return e.Staged(
        arena,
        pages=outcome.written,
        left=outcome.remaining,
        closed=closed,
        pause_ns=outcome.pause_ns,
        empty=outcome.zeros + outcome.gone,
        writes=writes,
        first_pass=first_pass,
        suspend_ns=outcome.suspend_ns,
        dirty=outcome.dirty,
        uncached=outcome.uncached,
        mapping_fill=outcome.mapping_fill,
    )


class Checkpointer:
    """Executes the state machine's capture instructions on memory and disks together. Epoch loop thread only."""

    def __init__(
        self,
        domain: Domain,
        memory: MemoryCapture,
        disks: DiskCapture | None,
        stats: PrimaryStats,
        metrics: PrimaryMetrics,
        epochs: EpochAllocator,
        clock: Clock = MONOTONIC,
    ) -> None:
        """Prepare to capture `domain` through `memory` and `disks`, which is None if it has no replicated disks."""
        self._domain = domain
        self._memory = memory
        self._disks = disks
        self._stats = stats
        self._metrics = metrics
        self._clock = clock
        self._epochs = epochs
        self._dirty_log_enabled = False
        self._suspend_state = SuspendState.RUNNING  # as last reported
        self._suspend_ns = 0  # how long the last suspend() has taken
        self._suspend_progress = io_stall.Progress("the device model")  # of the guest's writes, while a suspend fails
        self._timed_out_ns: int | None = None  # when the last suspend timed out, unless the guest has suspended since
        self.sync = FullSync()
        self.pauses = 0  # checkpoints started; the watchdog counts each as progress
        self.pausing = False  # a native call is suspending the guest, or capturing a checkpoint

    def start_disk_sync(self, peer_disks: SyncedDisks | None) -> None:
        """Start a session's sync. `peer_disks`: the state of the secondary's disks; None: they are inconsistent."""
        if self._disks:
            self._disks.start_session(peer_disks)
        self.sync.start(0, peer_empty=False)

    def start_memory_sync(self, *, peer_empty: bool) -> None:
        """Enable the dirty log, and mark every page as pending. `peer_empty`: the secondary has no pages."""
        if not self._dirty_log_enabled:
            self._domain.enable_dirty_log()
            self._dirty_log_enabled = True
        self._memory.requeue_all()
        self._memory.dirty.mark_all()
        self._memory.known = None
        if peer_empty:
            self._memory.mappings.set_replica_pages(None)
        else:
            self._memory.mappings.reset_replica_pages()
        self._stats.copied = 0
        self.sync.start_memory(self._domain.info.ram_pages, peer_empty=peer_empty)

    def end_memory_sync(self, *, for_good: bool) -> None:
        """Stop the sync of the memory. `for_good`: no other follows soon, so also disable the dirty log, and free the
        buffers. Raises HypervisorError.
        """
        self._memory.known = None
        self.sync.start_memory(0, peer_empty=False)
        if for_good:
            self.sync.complete()
        if for_good and self._dirty_log_enabled:
            try:
                self._memory.release()
                self._domain.disable_dirty_log()
            except HypervisorError:
                if self._domain.ended() is None:
                    raise
            self._dirty_log_enabled = False

    def set_replica_digests(self, known: ReplicaDigests) -> None:
        """Let the full sync skip the pages that the secondary already has."""
        self._memory.known = known.digests
        if known.digests is not None:
            self._memory.mappings.set_replica_pages(known.digests)

    def checkpoint(self, step: e.Checkpoint) -> e.PrimaryEvent:
        """Suspend the guest, capture the epoch's final part, and resume the guest unless `step.keep_suspended`."""
        if refusal := self._reserve_epoch(step.epoch):
            return refusal
        failpoints.point("primary.before-pause")
        output = self._domain.output
        disks = [self._disks.table] if self._disks else []
        tables = [] if (table := output.table) is None else [table]
        starts_buffering = bool(tables) and not step.buffering
        # Even if `step.buffering`: it may be an assumption (assume_replicated()) that the state file does not reflect.
        if tables:
            try:
                output.plug()
            except CheckpointdError as error:
                return e.StageFailed(f"cannot buffer the guest's output: {error}")
        waiting = output.quiet_ns() is not None
        self.pauses += 1
        self.pausing = True
        outcome = self._memory.take(
            step.arena,
            disks + tables,
            stay=step.keep_suspended,
            keep_log=step.keep_log,
            hot=step.hot,
            timeout_ns=step.timeout_ns,
            output_waiting=waiting,
        )
        if step.throttled:
            outcome = replace(outcome, suspend_ns=outcome.suspend_ns + self._suspend_ns)
        self._stats.paused(outcome)
        self._end_pause(outcome)
        closed = next(iter(outcome.closed[len(disks) :]), None)
        if outcome.status:
            failure = self._failed(outcome, output_closed=closed is not None)
            if starts_buffering and closed is None and not isinstance(failure, e.GuestEnded):
                output.unplug()  # no epoch was captured, so no replica can exist
            return failure
        if not step.keep_log:
            self._metrics.dirty_log_cleaned()
        writes = self._take_writes(step.arena, outcome.closed[0] if disks else None, step.epoch)
        if not isinstance(writes, int):
            if step.keep_suspended:
                self.resume()
            if starts_buffering:
                output.unplug()
            return writes
        failpoints.point("primary.after-pause")
        if step.last:
            failpoints.point("primary.after-last-epoch")
        self._stats.staged(step.epoch)
        if closed is not None:
            self._stats.closed(closed)
        return _staged(step.arena, outcome, writes, closed=closed)

    def disk_epoch(self, step: e.CaptureDiskEpoch) -> e.PrimaryEvent:
        """End the epoch with the guest's disk writes, while the guest runs.

        The output buffer's epoch is closed first. A write is logged before the guest sees it complete, so the write
        log's epoch then has each write that this output can confirm.
        """
        if refusal := self._reserve_epoch(step.epoch):
            return refusal
        failpoints.point("primary.before-disk-epoch")
        output, closed = self._domain.output, None
        if output.table is not None and not step.trial:
            try:
                output.plug()  # as for a checkpoint
                closed = close_epoch(output.table)
            except CheckpointdError as error:
                return self._ended() or e.StageFailed(f"cannot buffer the guest's output: {error}")
        self._memory.clear_frames(step.arena)
        writes = self._take_writes(step.arena, epoch=step.epoch)
        if not isinstance(writes, int):
            if closed is not None and not step.buffering:
                output.unplug()  # no epoch was captured, so no replica can exist
            return writes
        if not step.trial:
            self._stats.disk_epoch_staged(step.epoch)
        if closed is not None:
            self._stats.closed(closed)
        return e.DiskEpochStaged(step.arena, writes, closed)

    def _ended(self) -> e.GuestEnded | None:
        return None if (ended := self._domain.ended()) is None else self.guest_ended(ended)

    def suspend(self, step: e.SuspendGuest) -> e.PrimaryEvent:
        """Suspend the guest without capturing anything."""
        self.pausing = True
        outcome = self._memory.suspend(step.timeout_ns)
        self._end_pause(outcome)
        if outcome.status:
            return self._failed(outcome)
        failpoints.point("primary.throttled")
        self._suspend_ns = outcome.suspend_ns
        return e.GuestSuspended(*self.count_backlog(), outcome.suspend_ns)

    def _end_pause(self, outcome: CaptureResult) -> None:
        self.pausing = False
        timed_out = outcome.step == "suspend" and outcome.status in (-errno.ETIMEDOUT, -errno.EINPROGRESS)
        self._timed_out_ns = self._clock() if timed_out else None
        if outcome.step != "suspend":
            self._suspend_state = SuspendState.RUNNING
        if outcome.resume_status in (0, -errno.EHOSTDOWN, -errno.ESHUTDOWN):
            return
        # Without its device model the guest cannot run here, and the state machine hands it over.
        if self._domain.ended() is not None or not self._domain.device_model_evidence().failed:
            # When this process exits, the guest is resumed with its output blocked (invariant 5).
            raise HypervisorError(
                f"Cannot resume the guest: {outcome.problem} Exiting. If the guest stays suspended, run `checkpointd "
                "recover`."
            )

    def count_backlog(self) -> tuple[int, int]:
        """Return the dirty pages, and the bytes of disk writes, that are not yet captured."""
        return self._memory.count_dirty(), self._disks.backlog if self._disks else 0

    def resume(self) -> None:
        """Resume the guest if it is suspended. Raises HypervisorError."""
        self._memory.resume()

    def precopy(self, step: e.Precopy) -> e.PrimaryEvent:
        """Capture dirty pages and disk writes without ending the epoch."""
        if refusal := self._reserve_epoch(step.epoch):
            return refusal
        if self.sync.memory_waits:  # the guest's writes must still leave the write log
            self._memory.clear_frames(step.arena)
            return self._stage_writes(step.arena, sync_waits=True)
        failpoints.point("primary.before-precopy")
        if step.oversized and step.part:
            failpoints.point("primary.oversized")
        outcome = self._memory.precopy(step.arena, step.max_pages, max_scan=step.max_scan, skip_log=step.skip_log)
        if outcome.status:
            return self._failed(outcome)
        writes = self._take_writes(step.arena)
        if not isinstance(writes, int):
            return writes
        self._stats.precopied(outcome)
        if not self.sync.in_first_pass:  # a guest may get no checkpoint until its arenas have grown
            staged = self._memory.dirty.carried[step.arena]
            self._memory.working_set.add(staged, staged.count())
        skipped = outcome.zeros + outcome.known + outcome.unchanged
        self.sync.precopied(outcome.pages + outcome.deltas, skipped, self._clock())
        first_pass = self.sync.in_first_pass or outcome.dirty == self._domain.info.nr_pfns
        return _staged(step.arena, outcome, writes, first_pass=first_pass)

    def capture_disks(self, step: e.CaptureDisks) -> e.PrimaryEvent:
        """Capture a part that contains only disk writes."""
        assert self._disks is not None, "the policy has no disks"
        if refusal := self._reserve_epoch(step.epoch):
            return refusal
        failpoints.point("primary.before-precopy")
        self._memory.clear_frames(step.arena)
        if step.start_resync:
            if failure := self.volume_failure():
                return failure
            try:
                self._disks.start_resync()
            except CheckpointdError as error:
                self._metrics.failed()
                return self.volume_failure() or e.StageFailed(f"cannot start the disk resync: {error}")
        self._count_resync()
        self._disks.pause_at(self.sync.disk_pause_at, step.max_copy)
        return self._stage_writes(step.arena, sync_waits=self.sync.disks_wait)

    def _stage_writes(self, arena: int, *, sync_waits: bool) -> e.PrimaryEvent:
        writes = self._take_writes(arena)
        if not isinstance(writes, int):
            return writes
        return e.Staged(arena, 0, writes=writes, to_copy=self._count_resync(), sync_waits=sync_waits)

    def _count_resync(self) -> int:
        """Return the bytes that the disk resync has left. Record them as sync progress, once its size is known."""
        to_copy = self.to_copy
        if not (self._disks and self._disks.finds_holes):
            self.sync.resynced(to_copy, self._clock())
        return to_copy

    def _take_writes(self, arena: int, closed: int | None = None, epoch: int | None = None) -> int | e.PrimaryEvent:
        """Add the guest's disk writes to the part in `arena`, and return their size in bytes. On failure, undo the
        part, and return an event that describes the failure.

        For a final part, pass its `epoch`, and for a checkpoint also the write log's epoch that it has `closed`.
        """
        if self._disks is None:
            return 0
        if failure := self.volume_failure():  # after the pause, so an error that is in the captured memory is found
            self._memory.requeue(arena)
            return failure
        try:
            writes = self._disks.take(arena, self._memory.key, closed, epoch)
        except NativeError as error:
            self._memory.requeue(arena)
            self._metrics.failed()
            if failure := self.volume_failure():  # it has just ended the logging of writes
                return failure
            return e.WriteLogOverflow() if isinstance(error, WriteLogOverflowError) else e.StageFailed(str(error))
        self._stats.wrote(writes)
        return writes

    def volume_failure(self) -> e.VolumeFailed | None:
        """Return VolumeFailed if the guest may have received a disk I/O error, else None. Raises HypervisorError."""
        problem = self._disks.guest_error() if self._disks else None
        return e.VolumeFailed(problem) if problem else None

    def guest_ended(self, reason: EndReason) -> e.GuestEnded:
        """Return the GuestEnded event for `reason`, which also shows whether the guest's volumes have I/O in flight."""
        return e.GuestEnded(reason, storage_waiting=self._disks is not None and self._disks.is_busy())

    # ------------------------------------------------------------ staged parts

    @property
    def to_copy(self) -> int:
        """Bytes that the disk resync has left."""
        return self._disks.to_copy if self._disks else 0

    def part(self, step: e.SendPart) -> Sequence[Frame]:
        """Return the frames to send for a part. Its disk writes come first, so that stripping it renumbers none."""
        memory = () if step.stripped else self._memory.part(step.arena)
        return [*self._disks.frames(step.arena), *memory] if self._disks else memory

    def retain(self, arena: int) -> None:
        """Free the arena of an acked pre-copy part, and retain the part's dirty bits until its epoch is acked. If that
        epoch is discarded, the pages must be sent again.
        """
        self._memory.dirty.retain(arena)
        if self._disks:
            self._disks.release(arena)

    def complete_epoch(self, arena: int) -> None:
        """Free the arena of an acked epoch's final part."""
        self._memory.dirty.complete_epoch(arena)
        if self._disks:
            self._disks.release(arena)

    def requeue_all(self) -> None:
        """Free all arenas, because their parts will never be acked. The sender must have stopped reading them."""
        self._memory.requeue_all()
        if self._disks:
            self._disks.discard()

    def synced(self, epoch: int) -> None:
        """Record that the secondary has all disk writes up to `epoch` on stable storage."""
        if self._disks:
            self._disks.synced(epoch)

    # ------------------------------------------------------------ between checkpoints

    def poll_suspend(self) -> e.SuspendDelayed | None:
        """Check on a suspend request that the guest has not served in time, and return SuspendDelayed if its state has
        changed, else None. After handling the event, call maintain(), which resumes a guest that has suspended late.
        """
        before, state = self._suspend_state, self._domain.suspend_state()
        self._suspend_state = SuspendState.RUNNING if state is SuspendState.SUSPENDED else state  # once it is resumed
        if state is SuspendState.SUSPENDED:
            self._timed_out_ns = None
        return None if state is before else e.SuspendDelayed(state)

    def device_model_waiting(self) -> bool:
        """Return whether the device model appears to hang, and so keeps the guest from suspending. Call at each tick.

        That is the case if a suspend that depends only on the device model is pending or keeps timing out, and no disk
        write has followed for io_stall.WAITING seconds.
        """
        fails = self._timed_out_ns is not None and (
            self._suspend_state is SuspendState.PENDING or self._clock() - self._timed_out_ns < io_stall.WAITING * 1e9
        )
        busy = fails and self._domain.has_device_model and not self._domain.suspends_itself()
        written = self._disks.written if self._disks else 0
        return io_stall.is_waiting(self._suspend_progress.observe(written, self._clock() / 1e9, busy=busy))

    def maintain(self) -> None:
        """Resume the guest if it suspended after a timeout, and unmap ballooned-out pages. Raises DirtyLogLostError."""
        try:
            self._memory.maintain()
        except DirtyLogLostError:
            raise
        except HypervisorError as error:
            # Harmless: a mapping that could not be checked counts as changed, and one that was not unmapped is unused.
            self._metrics.failed()
            log.warning(
                "Cannot update the guest's memory mappings: %s. Retrying. No action is needed unless this recurs; "
                "then check `xl dmesg` and dom0's free memory.",
                error,
            )

    def scrub(self, record: EngineRecord, *, output_waiting: bool) -> e.Unprotectable | e.ReplicaUnreadable | None:
        """Advance the disk scrub. Call this periodically while the guest is protected.

        Returns an event if the scrub has found regions that are unreadable on the secondary or have diverged. A
        divergence is first stored in `record` as a split brain.
        """
        if self._disks is None:
            return None
        found, info = self._disks.scrub(self._clock() / 1e9, output_waiting=output_waiting), self._domain.info
        self._stats.scrubbed(self._disks.scrubbed)
        if not (regions := found.diverged or found.unreadable):
            return None
        disk, numbers = [*info.disks][regions[0].disk], [each.number for each in regions]  # from one comparison
        if not found.diverged:
            problem = problems.replica_unreadable(disk, numbers)
            log.warning("%s", problem)
            return e.ReplicaUnreadable(problem)
        problem = problems.disks_diverged(info.name, disk, numbers)
        try:
            record.store_split_brain(problem)
        except (StateError, OwnershipError) as error:
            # Unlike this session, the next one could overwrite the regions. The next pass finds them again.
            log.error("%s This cannot be recorded yet. Do not restart the primary. %s", problem.message, error)
            self._metrics.alarm()
            return None
        return e.Unprotectable(problem, SplitBrainError.exit_code)

    def _reserve_epoch(self, epoch: int) -> e.Unprotectable | None:
        """Durably reserve the number `epoch`, so that no later engine reuses it. Return Unprotectable if that fails."""
        try:
            self._epochs.reserve(epoch)
        except StateError as error:
            return e.Unprotectable(problems.epoch_not_reserved(str(error)))
        return None

    def _failed(self, outcome: CaptureResult, *, output_closed: bool = False) -> e.PrimaryEvent:
        """Return the state machine event that describes why a capture has failed. Raises DirtyLogLostError.

        `output_closed`: the failed checkpoint has already started to buffer output.
        """
        if outcome.status == TOO_MANY:
            return e.ArenaOverflow(outcome.dirty)
        ended = self._domain.ended()
        if failure := self.volume_failure():  # the guest may have crashed, or failed to suspend, because of it
            return failure
        if ended is None and outcome.status in (-errno.ESHUTDOWN, -errno.EHOSTDOWN):
            ended = EndReason.HOST_LOST
        if ended is not None:
            return self.guest_ended(ended)
        if outcome.status == -errno.ENOTRECOVERABLE:
            raise DirtyLogLostError(
                f"The dirty log or the memory map is no longer reliable. {outcome.problem} Exiting. Restart "
                "`checkpointd primary`, which starts with a full sync."
            )
        self._metrics.failed()
        if outcome.step == "suspend" and (state := _DELAYED_SUSPENDS.get(outcome.status)):
            self._suspend_state = state
            return e.SuspendDelayed(state, outcome.suspend_ns, self._disks is not None and self._disks.is_half_full)
        return e.StageFailed(str(outcome.problem), outcome.pause_ns, output_closed)
