"""Copies the guest into arenas, in a pause or while it runs, and tells the state machine what came of it."""

from __future__ import annotations

import errno
import logging
import time
from typing import TYPE_CHECKING

from checkpointd.hypervisor.base import EndReason
from checkpointd.native import TOO_MANY
from checkpointd.native.write_log import WriteLogOverflowError
from checkpointd.primary.machine import events as e
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError, DirtyLogLostError, HypervisorError, NativeError, StateError

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.hypervisor.base import Domain
    from checkpointd.native import CaptureResult
    from checkpointd.primary.disk.capture import DiskCapture
    from checkpointd.primary.memory.capture import Frame, MemoryCapture
    from checkpointd.primary.send import ReplicaDigests
    from checkpointd.primary.stats import PrimaryStats
    from checkpointd.wire.messages import SyncedDisks

log = logging.getLogger(__name__)

# A guest whose output is held has at most this share of --max-output-delay to stop for an epoch: 2 s by default. Its
# users wait meanwhile. If it waits for an answer from the network itself, it does not stop before its output opens.
STOP_SHARE = 0.4


class Checkpointer:
    """Carries out the state machine's instructions to copy the guest, and to keep or drop what was copied: it holds the
    memory and the disks together. Only the epoch loop's thread may use it.
    """

    def __init__(
        self,
        domain: Domain,
        taker: MemoryCapture,
        disks: DiskCapture | None,
        figures: PrimaryStats,
        metrics: PrimaryMetrics,
        reserve: Callable[[int], None],
        *,
        max_output_delay_ns: int,
    ) -> None:
        """`disks`: None, if the guest has none that are part of its epochs. `reserve` notes an epoch's number on stable
        storage, so that no later engine uses it again. `max_output_delay_ns`: --max-output-delay; 0: none.
        """
        self._domain = domain
        self._memory = taker
        self._disks = disks
        self._stats = figures
        self._metrics = metrics
        self._reserve = reserve
        self._held_stop_ns = round(max_output_delay_ns * STOP_SHARE) or None  # None: as long as any other guest
        self._log_on = False  # the dirty log is on
        self.pauses = 0  # how many have begun; the watchdog counts each as progress
        self.pausing = False  # the guest is being stopped, or stands still

    def mark_all(self, there: SyncedDisks | None, *, bare: bool) -> None:
        """Make every page pending, for a full copy. `bare`: the secondary has no page of this guest. `there`: which
        epoch its disks are there; None: no whole one.
        """
        if self._disks:
            self._disks.meet(there)
        if not self._log_on:
            self._domain.enable_dirty_log()
            self._log_on = True
        self._memory.dirty.mark_all()
        self._memory.known = None
        if bare:
            self._memory.mappings.set_replica_pages(None)
        else:
            self._memory.mappings.reset_replica_pages()
        self._stats.copied = 0

    def learn(self, known: ReplicaDigests) -> None:
        """Note which pages the secondary has, so that the first copy leaves them out. If the secondary has not told
        their digests in time, every page is copied.
        """
        self._memory.known = known.digests
        if known.digests is not None:
            self._memory.mappings.set_replica_pages(known.digests)

    def pause(self, step: e.Checkpoint) -> e.PrimaryEvent:
        """Stop the guest, take an epoch, and let the guest run on. Returns the event that tells how it went."""
        if refusal := self._number(step.epoch):
            return refusal
        failpoints.point("primary.before-pause")
        output = self._domain.output
        disks = [self._disks.table] if self._disks else []
        tables = [output.table] if step.close_output and output.table is not None else []
        begins = bool(tables) and not step.held  # nothing was held so far
        # Also if `step.held`: that may be only an assumption (HeldOutput.distrust()), and the note on disk not say so.
        if tables:
            try:
                output.plug()
            except CheckpointdError as error:
                return e.StageFailed(f"the guest's output cannot be held: {error}")
        self.pauses += 1
        self.pausing = True
        timeout_ns = self._held_stop_ns if begins or step.held else None
        outcome = self._memory.take(step.arena, disks + tables, timeout_ns=timeout_ns)
        self.pausing = False
        self._stats.paused(outcome)
        if outcome.resume_status not in (0, -errno.EHOSTDOWN, -errno.ESHUTDOWN):
            # The death of this process makes the host resume the guest, with its output shut: invariant 5.
            raise HypervisorError(f"ending, since the guest could not be resumed: {outcome.problem}")
        closed = next(iter(outcome.closed[len(disks) :]), None)
        if outcome.status:
            failure = self._failed(outcome, shut=closed is not None)
            if begins and closed is None and not isinstance(failure, e.GuestEnded):
                output.unplug()  # as before: no epoch was taken from which a standby could run the guest
            return failure
        writes = self._take_writes(step.arena, outcome.closed[0] if disks else None, step.epoch)
        if isinstance(writes, e.PrimaryEvent):
            if begins:
                output.unplug()
            return writes
        failpoints.point("primary.after-pause")
        self._stats.staged(step.epoch)
        if closed is not None:
            self._stats.closed(closed)
        pages = outcome.pages + outcome.zeros + outcome.gone
        return e.Staged(step.arena, pages, outcome.remaining, closed, outcome.downtime_ns, writes=writes)

    def live_round(self, step: e.Precopy) -> e.PrimaryEvent:
        """Copy dirty pages into an arena while the guest runs. Returns the event that tells how it went."""
        if refusal := self._number(step.epoch):
            return refusal
        failpoints.point("primary.before-round")
        outcome = self._memory.live_round(step.arena)
        if outcome.status:
            return self._failed(outcome)
        writes = self._take_writes(step.arena)
        if isinstance(writes, e.PrimaryEvent):
            return writes
        self._stats.live_round(outcome)
        pages = outcome.pages + outcome.zeros + outcome.gone
        return e.Staged(step.arena, pages, outcome.remaining, gone=outcome.gone, writes=writes)

    def disk_round(self, step: e.CaptureDisks) -> e.PrimaryEvent:
        """Make a part of what the guest has written to its disks. Returns the event that tells how it went."""
        assert self._disks is not None, "the policy has no disks"
        if refusal := self._number(step.epoch):
            return refusal
        failpoints.point("primary.before-round")
        self._memory.clear_frames(step.arena)
        if step.copy:
            try:
                self._disks.copy()
            except CheckpointdError as error:
                self._metrics.failed()
                return e.StageFailed(f"the guest's disks cannot be copied: {error}")
        self._disks.pace(hurry=step.hurry)
        writes = self._take_writes(step.arena)
        return (
            writes
            if isinstance(writes, e.PrimaryEvent)
            else e.Staged(step.arena, 0, writes=writes, to_copy=self.to_copy)
        )

    def _take_writes(self, arena: int, closed: int | None = None, epoch: int | None = None) -> int | e.PrimaryEvent:
        """Add what the guest has written to its disks to the part in `arena`, and return its bytes. `closed`, `epoch`:
        see DiskCapture.take(). If that fails, return the event that tells why: the part is undone.
        """
        if self._disks is None:
            return 0
        try:
            writes = self._disks.take(arena, self._memory.key, closed, epoch)
        except NativeError as error:
            self._memory.dirty.requeue(arena)
            self._metrics.failed()
            return e.WriteLogOverflow() if isinstance(error, WriteLogOverflowError) else e.StageFailed(str(error))
        self._stats.wrote(writes)
        return writes

    # ------------------------------------------------------------ what was copied

    @property
    def to_copy(self) -> int:
        """How many bytes of the guest's disks are still to be copied."""
        return self._disks.to_copy if self._disks else 0

    def frames(self, arena: int) -> list[Frame]:
        """Return the frames of the part in `arena`, in the order of their sequence numbers."""
        return self._memory.frames(arena) + (self._disks.frames(arena) if self._disks else [])

    def keep(self, arena: int) -> None:
        """Free an arena whose live part the secondary has. Its pages are remembered until the epoch is acked."""
        self._memory.dirty.keep(arena)
        if self._disks:
            self._disks.settle(arena)

    def settle(self, arena: int) -> None:
        """Free the arena of an epoch's last part, because the epoch is acked."""
        self._memory.dirty.settle(arena)
        if self._disks:
            self._disks.settle(arena)

    def requeue_all(self) -> None:
        """Free all arenas, because none of their parts will be acked. The shipper must not read them any more."""
        self._memory.dirty.requeue_all()
        if self._disks:
            self._disks.drop()

    def synced(self, epoch: int) -> None:
        """Note that the secondary has all epochs up to this one on its disks' stable storage."""
        if self._disks:
            self._disks.synced(epoch)

    # ------------------------------------------------------------ between two epochs

    def maintain(self) -> e.PrimaryEvent | None:
        """Do what the guest needs between two epochs (MemoryCapture.maintain). Returns CameToRest if the guest has
        obeyed a suspend request late.
        """
        try:
            came = self._memory.maintain()
        except DirtyLogLostError:
            raise
        except HypervisorError as error:
            # Nothing is lost: a mapping that could not be checked counts as changed, and one that could not be unmapped
            # is not used.
            self._metrics.failed()
            log.warning("tried again soon: %s", error)
            return None
        return e.LateSuspend() if came else None

    def scrub(self) -> e.DisksDiffer | None:
        """Go on comparing the guest's disks with the standby's. Call this again and again while the guest is protected.
        Returns DisksDiffer if the standby has to get something again.
        """
        if self._disks is None:
            return None
        differing, again = self._disks.scrub(time.monotonic())
        self._stats.scrubbed(self._disks.scrubbed)
        if not differing:
            return None
        disk, region = differing[0]
        place = f"first: MiB {region} of {[*self._domain.info.disks][disk]}"
        text = f"{len(differing)} MiB of the secondary's disks differ from the guest's ({place}), and are sent again"
        if again:
            text += f"; {again} MiB of that were before, too: look for errors of disks in both kernels' logs"
        log.warning("%s", text)
        return e.DisksDiffer(text, again=again > 0)

    def _number(self, epoch: int) -> e.PrimaryEvent | None:
        """Reserve an epoch's number. If that fails, return the event that ends protection, because the number might be
        used twice.
        """
        try:
            self._reserve(epoch)
        except StateError as error:
            return e.Unprotectable(str(error))
        return None

    def _failed(self, outcome: CaptureResult, *, shut: bool = False) -> e.PrimaryEvent:
        """Return the event that tells why nothing was staged. `shut`: the output was closed nevertheless."""
        if outcome.status == TOO_MANY:
            return e.ArenaOverflow(outcome.dirty)
        ended = self._domain.ended()
        if ended is None and outcome.status in (-errno.ESHUTDOWN, -errno.EHOSTDOWN):
            ended = EndReason.HOST_LOST
        if ended is not None:
            return e.GuestEnded(ended)
        if outcome.status == -errno.ENOTRECOVERABLE:
            raise DirtyLogLostError(
                "ending: the dirty log or the memory map can no longer be trusted; a new engine will send a full copy "
                f"({outcome.problem})"
            )
        self._metrics.failed()
        waits = outcome.suspend_pending_ns > 0 and self._holds_output()
        return e.StageFailed(
            str(outcome.problem), outcome.downtime_ns, outcome.suspend_pending_ns, shut=shut, waits=waits
        )

    def _holds_output(self) -> bool:
        try:
            return self._domain.output.stats().buffered_packets > 0
        except CheckpointdError as error:
            log.debug("output buffer not read: %s", error)
            return False
