"""The jobs of one guest's replica thread. Only a job may access the replica, and one runs at a time.

ReplicaWorker owns the memory replica, the restorer that starts a guest from it, and the session's digest key. It
advances the guest's disks (secondary/disk/) in step with the memory. It closes a secondary VM before the replica or
the disks, on which that depends. Other threads may call only the methods under "thread-safe".

Creating or freeing the memory takes seconds, and disk epochs must continue meanwhile. So in a session with disk epochs,
a further thread does that. Any job that needs the memory or the restorer first waits for that thread.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from checkpointd.devices.block.journal_superblock import EpochId
from checkpointd.devices.block.tracking.write_evidence import ContentReport
from checkpointd.ha.failover_log import FailoverLog, booted_meanwhile
from checkpointd.ha.ownership import FailoverPhase
from checkpointd.ha.start_rules import RefusalCode
from checkpointd.hypervisor.base import (
    DomainInfo,
    EndReason,
    NoCompleteCheckpointError,
    NoSpaceError,
    Restorer,
    RetainedMemory,
)
from checkpointd.native import DeltaBaseError, DigestKey
from checkpointd.secondary.colo.instance import VmEndedError, VmInstance, log_bug
from checkpointd.secondary.disk.recovery import recover
from checkpointd.secondary.disk.replica import GuestDisks
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.secondary.guest.snapshot import ReplicaSnapshot
from checkpointd.secondary.machine import problems
from checkpointd.secondary.machine.events import (
    CommitDone,
    CommitFailed,
    ContextRejected,
    DisksUnusable,
    GuestStarted,
    MemoryOpened,
    MemoryUnavailable,
    SecondaryVmEnded,
    StartFailed,
)
from checkpointd.secondary.receive.budget import ReceiveBuffer
from checkpointd.secondary.receive.content import BITMAPS, CONTEXT, HOLES, PROGRESS, RESYNC, UNCHANGED, WRITES, Part
from checkpointd.secondary.replica.export import ImageExporter
from checkpointd.secondary.replica.precopy import BufferFullError, PrecopySpace
from checkpointd.secondary.replica.replica import ImageState, Replica
from checkpointd.secondary.replica.retention import RetainedReplica, Retentions
from checkpointd.util import failpoints
from checkpointd.util.clock import MONOTONIC
from checkpointd.util.errors import (
    BUG_HINT,
    CheckpointdError,
    SplitBrainError,
    StateError,
    UnsupportedGuestError,
    VolumeReadError,
    VolumeSizeError,
)
from checkpointd.util.problem import Problem, ProblemCode
from checkpointd.util.threads import JobThread
from checkpointd.wire.messages import ContentRequest, Hello, MemoryReport

log = logging.getLogger(__name__)

# The most Part.work, in bytes, that runs on the server thread. It takes about a millisecond, as the verification of one
# large frame does. Beyond that, the changes of thread are a small share of an epoch's cost.
INLINE_WORK = 2 << 20

OpenResult = DisksUnusable | ContextRejected | MemoryUnavailable | ContentRequest | None


@dataclass(frozen=True, slots=True)
class GuestDescription:
    """A guest's description from one session's HELLO. A replica is started with that of the session that sent it."""

    info: DomainInfo
    static_records: bytes


class ReplicaWorker:
    """Owns one guest's replica, and starts the guest from it in a failover."""

    def __init__(
        self,
        buffer: ReceiveBuffer,
        restorer: Restorer,
        failover_log: FailoverLog,
        uuid: str,
        disks: GuestDisks,
        overwrite_check: OverwriteCheck,
        *,
        retentions: Retentions,
        spill_dir: Path,
        exporter: ImageExporter | None,
        clock: Callable[[], int] = MONOTONIC,
    ) -> None:
        self.disks = disks
        self._overwrite_check = overwrite_check
        self.buffer = buffer
        self._space = PrecopySpace(buffer.precopy, spill_dir, buffer.parts.progressed)
        self._restorer = restorer
        self.failover_log = failover_log  # shared with the restorer
        self._uuid = uuid
        self._exporter = exporter
        self._clock = clock
        self._described: GuestDescription | None = None  # of the current session
        self._session = 0
        self._key: DigestKey | None = None  # the session's
        self._committed: GuestDescription | None = None  # of the replica's epoch
        self._replica: Replica | None = None  # from the start of a session, or from open_memory()
        self._epoch: int | None = None  # the committed checkpoint or disk epoch, which the volumes must keep
        self._mirrors = False  # as in the session's HELLO
        self._attempt = 0  # of the last open_memory()
        self._takes_pages = True  # otherwise only the disk writes of a part are admitted
        self.memory_failure: MemoryReport | None = None  # why admit() has stopped taking the attempt's pages
        self._memory_thread = JobThread(f"memory-{uuid[:8]}")
        self._retentions = retentions
        self._has_image = False  # as in the session's HELLO_ACK
        self._promoted: Replica | None = None  # between start() and unmap_promoted()
        self._vm: VmInstance | None = None  # the last secondary VM, which the rollback thread may have closed
        self._snapshot: ReplicaSnapshot | None = None  # of the last drill
        self._memory_lost: Problem | None = None  # why a failover whose term is stored needs a boot
        self._context_checked = False  # in this session; only the first check may block
        self._intact = True  # no commit or audit of the replica has failed
        self._damage: Problem | None = None  # why the pages are no longer trusted
        self.nbytes = 0  # size of the image; readable from any thread

    # ------------------------------------------------------------ thread-safe

    @property
    def domid(self) -> int | None:
        """The ID of the paused domain that has all of the replica's pages; None if there is none."""
        return self._restorer.domid

    @property
    def is_preparing(self) -> bool:
        """Whether the replica's pages are being moved to a new domain, or are about to be, so start() would be slow."""
        return self._restorer.is_preparing

    @property
    def guest(self) -> DomainInfo:
        """The guest's description in the current session."""
        assert self._described is not None, "a session has started"
        return self._described.info

    @property
    def is_changing_memory(self) -> bool:
        """Whether the replica's memory is being created or freed, so that a job which needs it would wait."""
        return self._memory_thread.running

    def unverified(self, info: DomainInfo) -> list[str]:
        """List the requirements of a failover that cannot be tested in advance."""
        return self._restorer.unverified(info)

    def problem(self) -> Problem | None:
        """Return why a promotion of the complete replica is likely to fail."""
        return ((self._damage or self._restorer.problem()) if self._checkpoint else None) or self.disks.problem

    @property
    def would_boot(self) -> bool:
        """Whether a failover would boot the guest, because the session has disk epochs, and there is no checkpoint."""
        return self._mirrors and self._checkpoint is None

    @property
    def _checkpoint(self) -> Replica | None:
        """The replica's memory, if it has a committed epoch."""
        replica = self._replica
        return replica if replica is not None and replica.epoch is not None else None

    # ------------------------------------------------------------ on the server thread, while no job runs

    @property
    def locks(self) -> tuple[threading.RLock, ...]:
        """The locks that admit() and commit() share with a rollback, a drill, a move of the replica or a disk sync."""
        return (replica.lock, *self.disks.locks) if (replica := self._checkpoint) else self.disks.locks

    def may_run_inline(self, part: Part) -> bool:
        """Return whether admit() and commit() of this part are short, and use only memory: no file, hypercall or other
        process. The caller holds `locks`, and calls admit() before it releases them.
        """
        if (replica := self._checkpoint) is None:
            is_quick = self._epoch is not None and part.final and not part[CONTEXT]  # a disk epoch after another
        else:
            is_quick = self._takes_pages and self._context_checked and self._committed == self._described
            is_quick = is_quick and bool(part[CONTEXT]) and replica.is_complete and not replica.can_block(part)
        return (
            is_quick
            and part.work <= INLINE_WORK
            and not part[RESYNC]
            and not part[HOLES]
            and not part[UNCHANGED]
            and not part[BITMAPS]
            and self.disks.reserve_in_memory(part[WRITES])
        )

    # ------------------------------------------------------------ jobs

    def start_session(self, hello: Hello, address: str, *, has_image: bool = False) -> OpenResult:
        """Start a session with the primary at `address`, and open the guest's disks and replica. Return None on
        success, the event for a failure, or a ContentRequest for the primary, whose reply must be passed to
        open_disks().

        The digest key in `hello` applies immediately. A replica that has an earlier session's epoch keeps that
        session's description of the guest until the next commit.

        `has_image`: HELLO_ACK reports that this host has pages of the guest. Only then may a new replica start with
        retained memory, because the primary would otherwise not remove the pages that the guest no longer has.
        """
        self._memory_thread.wait()
        self._detach_snapshot()
        self._session, self._memory_lost, self._has_image = hello.session, None, has_image or hello.mirrors
        self._mirrors, self._takes_pages, self.memory_failure = hello.mirrors, not hello.mirrors, None
        self._described = GuestDescription(hello.info, hello.static_records)
        # Not shared with the server thread, which has a key object for frames.
        self._key = DigestKey(hello.digest_seed)
        if self._replica is not None and self._replica.nr_pfns != hello.info.nr_pfns:
            self._epoch = None
        self._prepare_replica(hello.info)
        return self.open_disks(hello, address, {})

    @property
    def is_end_pending(self) -> bool:
        """Whether the ownership record may list a replica that is gone. Thread-safe."""
        return self._overwrite_check.is_end_pending

    def retry_end(self) -> None:
        """Store that the replica is gone, unless volumes are open. Until then the guest cannot boot from them."""
        if not self.disks.are_open:
            self._overwrite_check.end(quiet=True)

    def _prepare_replica(self, info: DomainInfo) -> None:
        """Prepare the existing replica, if any, for a new session: discard its buffered pre-copy pages, and close it if
        `info` has a different number of pfns.
        """
        if self._replica is not None:
            self._replica.discard_precopy()
            self._replica.max_pages = info.max_pages
            if self._replica.nr_pfns != info.nr_pfns:
                self._close_replica()

    def open_disks(self, hello: Hello, address: str, content: Mapping[str, ContentReport]) -> OpenResult:
        """Open the disks for the session, if its primary may overwrite them, and then the replica. Return None on
        success, or the event for a failure. If this returns a ContentRequest, call it again with the `content` of the
        primary's reply.
        """
        self.disks.refuse()
        self._context_checked = False
        try:
            if extents := self._overwrite_check.begin(hello, address, self.disks, content):
                return ContentRequest(extents)
        except (CheckpointdError, OSError) as error:
            code: ProblemCode = RefusalCode.SPLIT_BRAIN if isinstance(error, SplitBrainError) else "disks"
            temporary = isinstance(error, VolumeSizeError | VolumeReadError)
            return DisksUnusable(hello.session, str(error), temporary=temporary, code=code)
        if hello.mirrors:
            return None  # open_memory() follows
        try:
            self._restorer.start_context_check(hello.info, hello.static_records)  # now, to overlap the pre-copy
            # An unknown session that resumes sends no epoch.
            if not hello.resume:
                self._open_replica(GuestDescription(hello.info, hello.static_records))
        except UnsupportedGuestError as error:
            return ContextRejected(hello.session, str(error))
        except (CheckpointdError, OSError) as error:
            return MemoryUnavailable(hello.session, str(error))
        return None

    def open_memory(
        self, attempt: int, displaced: list[str], report: Callable[[MemoryOpened | Exception], None]
    ) -> None:
        """Begin to create the replica's memory for a sync, unless it is sound, and return. `report` gets the result on
        another thread, and admit() then takes pages. `displaced`: the guests whose retained memory is freed first.
        """
        self._memory_thread.wait()
        self._attempt, self._takes_pages, self.memory_failure = attempt, False, None
        if not self._intact:
            self._invalidate_memory()
        self._run_in_background(lambda: report(MemoryOpened(self._session, self._open_memory(displaced))), report)

    def _open_memory(self, displaced: list[str]) -> MemoryReport:
        assert self._described is not None, "a session has started"
        try:
            self._retentions.free(displaced)
            if not self._intact:
                self._close_replica()
            self._context_checked = False
            self._restorer.start_context_check(self._described.info, self._described.static_records)
            self._prepare_replica(self._described.info)
            self._open_replica(self._described)
        except (CheckpointdError, OSError) as error:
            return MemoryReport(self._attempt, problem=_memory_problem(error, 0))
        self._takes_pages = True
        return MemoryReport(self._attempt, has_image=bool(self._replica and self._replica.size))

    def free_memory(self, report: Callable[[Exception], None]) -> None:
        """Begin to free the replica's memory, and keep its disks. `report` gets an internal error."""
        self._invalidate_memory()
        self._takes_pages = False
        self._restorer.cancel_context_check()
        self._run_in_background(self.free, report)

    def _run_in_background(self, job: Callable[[], None], report: Callable[[Exception], None]) -> None:
        def guarded() -> None:
            try:
                job()
            except Exception as error:  # noqa: BLE001 - raised by the event loop
                report(error)

        if not self._memory_thread.start(guarded):
            job()

    def _open_replica(self, description: GuestDescription) -> None:
        """Create the replica unless there is one, from retained pages if possible. That may take seconds, but no epoch
        or failover can be waiting for it.
        """
        if retention := self._retentions.get(self._uuid):
            with retention.take() as pages:
                if pages is not None and self._replica is None and self._has_image:
                    if isinstance(pages, RetainedReplica):
                        self._replica = pages.take()
                        self._prepare_replica(description.info)
                    else:
                        self._create_from(pages, description, retention.is_interrupted)
                    self.nbytes = self._replica.size if self._replica else 0
                    log.info("%s: The replica starts with %d MiB of retained memory.", self._uuid, self.nbytes >> 20)
        if self._replica is None:
            self._create_replica(description)
        elif self._replica.epoch is None:
            self._describe(description)

    def _create_replica(self, description: GuestDescription) -> Replica:
        info = description.info
        memory = self._restorer.open_memory(info, description.static_records)
        self._replica, self._committed = Replica(self._uuid, info.nr_pfns, self._space, memory), description
        self._replica.max_pages = info.max_pages
        return self._replica

    def _create_from(self, pages: RetainedMemory, description: GuestDescription, cancelled: Callable[[], bool]) -> None:
        """Create the replica with retained pages. After a failure, there is no replica."""
        try:
            self._create_replica(description).fill(pages, cancelled)
        except (CheckpointdError, OSError) as error:
            log.warning(
                "%s: Cannot use the retained memory, so the full sync sends every page. No action is needed. %s",
                self._uuid,
                error,
            )
            self._close_replica()

    def admit(self, part: Part) -> None:
        """Admit a complete part to the disks and the replica. Raises DeltaBaseError, PagesDroppedError, and
        UnsupportedGuestError if this host could never start the guest. After NoSpaceError, BufferFullError or an
        error of GuestDisks.admit(), the same part may be admitted again.

        In a session with disk epochs, an error of the memory is not raised. It sets `memory_failure`, and only the disk
        writes of this part and of later ones are admitted.
        """
        self.disks.admit(
            part.epoch,
            part[WRITES],
            part[UNCHANGED],
            part[PROGRESS],
            part[RESYNC],
            part[HOLES],
            final=part.final,
            no_replica=self._epoch is None,
        )
        part.keep_pages()  # only now, because the volumes can hang
        if bitmaps := part[BITMAPS]:
            self.disks.baselines.inheritance.admit(bitmaps)
        if part.end.stripped:
            self._takes_pages = False
        part.has_memory = self._takes_pages and not (self._mirrors and part.final and not part[CONTEXT])
        if not part.has_memory:
            return
        try:
            self._admit_memory(part)
        except (NoSpaceError, BufferFullError, DeltaBaseError, UnsupportedGuestError) as error:
            if not self._mirrors:
                raise
            self._intact &= not isinstance(error, DeltaBaseError)
            self._takes_pages = part.has_memory = False
            self.memory_failure = MemoryReport(self._attempt, problem=_memory_problem(error, part.epoch))

    def _admit_memory(self, part: Part) -> None:
        assert self._key is not None, "a session has started"
        if part.final:
            self._restorer.check_context(part[CONTEXT])
            self._context_checked = True
        if (replica := self._replica) is None:
            raise NoSpaceError("The session has no replica. The primary starts a new one automatically.")
        try:
            replica.admit(part, self._key)
        except NoSpaceError:
            if not (retained := self._retentions.sizes()):
                raise
            self._retentions.free(retained)
            replica.admit(part, self._key)
        if not part.final:  # otherwise the commit does this, after the ack
            self.nbytes = replica.size

    def commit(self, part: Part) -> CommitDone | CommitFailed:
        """Commit an admitted final part, and return the result as an event."""
        started = self._clock()
        try:
            failpoints.point("secondary.before-commit")
            audited, mismatches = self._commit_checkpoint(part) if part.has_memory else self._commit_disk_epoch(part)
            failpoints.point("secondary.after-commit")
        except (CheckpointdError, OSError) as error:
            self._intact, self._epoch = self._replica is None, None
            return CommitFailed(part.epoch, str(error))
        return CommitDone(part.epoch, audited, mismatches, self._clock() - started)

    def _commit_checkpoint(self, part: Part) -> tuple[int, tuple[int, ...]]:
        if (replica := self._replica) is None or self._key is None:
            raise StateError("the replica is gone")
        intact, self._intact = self._intact, False
        audited, mismatches = replica.commit(part, self._key, lambda: self.disks.commit(part.epoch))
        self._epoch, self.nbytes = part.epoch, replica.size
        if not mismatches:
            self._intact = intact
            self._describe(self._described)
        elif self._mirrors:
            self._takes_pages = False
        return audited, mismatches

    def _commit_disk_epoch(self, part: Part) -> tuple[int, tuple[int, ...]]:
        if replica := self._checkpoint:
            self._memory_thread.wait()
            if replica.has_precopy and self._takes_pages:  # merging those pages could delay the ack for seconds
                self._takes_pages, self.memory_failure = (
                    False,
                    MemoryReport(self._attempt, problem=problems.PAGES_DROPPED),
                )
            replica.discard_precopy()
            self._invalidate_memory()
        self._epoch = None
        self.disks.commit(part.epoch)
        self._epoch = None if part.end.trial else part.epoch
        return 0, ()

    @property
    def intact_epoch(self) -> int | None:
        """The committed disk epoch, or the epoch of a complete replica whose commits and audits have all succeeded;
        otherwise None.
        """
        replica = self._replica
        if self._mirrors and (replica is None or replica.state is ImageState.SYNCING):
            return self._epoch
        return replica.epoch if replica is not None and replica.is_complete and self._intact else None

    def _describe(self, description: GuestDescription | None) -> None:
        """Store the guest's `description` for the committed epoch, and pass it to the restorer, which starts guests."""
        if description is not None and description != self._committed:
            self._committed = description
            self._restorer.set_guest(description.info, description.static_records)

    def prepare(self) -> Problem | None:
        """Verify and repair the replica's prepared domain (see Restorer.prepare()), and return any damage to the
        replica. Once found, damage is returned until the replica is dropped.
        """
        if self.is_changing_memory:
            return None
        if self._replica is not None and self._damage is None:
            self._damage = self._replica.damage or self._restorer.prepare(self._replica)
            self._intact &= self._damage is None
        if self._damage and self._mirrors:
            self._takes_pages = False
        return self._damage

    def open_vm(self) -> VmInstance:
        """Create a secondary VM with its disk overlay. The VM's first rollback loads the guest into it. The previous VM
        must be closed. Raises CheckpointdError and OSError.
        """
        self._memory_thread.wait()
        if self._replica is None or self._committed is None:
            raise StateError("the replica is gone")
        with ExitStack() as undo:
            overlay = self.disks.overlay()
            if overlay is not None:
                undo.callback(overlay.close)
            vm = self._restorer.secondary_vm(self._committed.info, overlay)
            undo.pop_all()
        self._vm = VmInstance(self._uuid, vm, overlay, self._replica)
        return self._vm

    def _require_vm(self) -> VmInstance:
        if self._vm is None:
            raise VmEndedError("it has been destroyed")
        return self._vm

    def _close_vm(self) -> None:
        if self._vm is not None:
            self._vm.close()
            self._vm = None

    def attach_snapshot(self, snapshot: ReplicaSnapshot) -> None:
        """Attach a drill's snapshot to the replica. The snapshot ends instead if there is no replica, or its
        description of the guest is not this session's. It also ends at the next session, drop or promotion.
        """
        self._detach_snapshot()
        self._snapshot, replica, guest = snapshot, self._checkpoint, self._committed
        if replica is not None and guest is not None and guest == self._described:
            snapshot.attach(guest.info, guest.static_records, replica, self.disks.store)
        elif self.would_boot and self._epoch is not None and self._described and self.disks.store:
            snapshot.attach_disks(self._described.info, self._epoch, self.disks.store)
        else:
            self._detach_snapshot()

    def _detach_snapshot(self) -> None:
        snapshot, self._snapshot = self._snapshot, None
        if snapshot is not None:
            snapshot.detach("The replica is being resynced, dropped or promoted, which takes precedence.")

    def digests(self, first: int, count: int) -> bytes:
        """Return the replica's digests of `count` pfns from `first`, with the session's key; b"" without a replica."""
        assert self._key is not None, "a session has started"
        self._memory_thread.wait()
        return self._replica.digests(self._key, first, count) if self._replica else b""

    def invalidate_epoch(self) -> None:
        """Invalidate the replica's epoch but keep its pages, and end any drill's snapshot and any secondary VM."""
        self._epoch = None
        self._invalidate_memory()

    def _invalidate_memory(self) -> None:
        self._memory_thread.wait()
        self._detach_snapshot()
        self._close_vm()
        if self._replica is not None:
            self._replica.invalidate_epoch()

    def drop(self, *, retain: bool, ended: EndReason | None = None) -> None:
        """Drop the replica, and close the volumes. `retain`: keep its pages for the next full sync. `ended`: how the
        guest has shut down, if all of its last disk writes have arrived; the caller then has to call free().
        """
        self._memory_thread.wait()
        self._epoch = None
        self._detach_snapshot()
        self._close_vm()
        problem = self.close_disks(ended)  # first, because the engine may be waiting for this
        if problem and ended is None:  # otherwise FlushDisks retries it
            log.error(
                "%s: Cannot flush the disks of the dropped replica, so the volumes here may be outdated. %s",
                self._uuid,
                problem,
            )
        self._restorer.cancel_context_check()
        self._export()
        if not (ended or (retain and self._retain())):
            self.free()

    def _retain(self) -> bool:
        """Turn the replica into retained memory, unless it is empty or damaged. Return whether memory is retained."""
        if (replica := self._replica) is None:
            return self._retentions.has(self._uuid)
        if not (self._intact and replica.size):
            return False
        self.invalidate_epoch()
        pages = RetainedReplica(replica)
        self._retentions.add(self._uuid, lambda cancelled: pages)
        self._replica, self.nbytes = None, 0
        return True

    def free(self) -> None:
        """Free the guest's memory, retained or not, and destroy its domain, which takes seconds. Idempotent."""
        self._close_replica()
        self._retentions.free([self._uuid])
        self._restorer.purge(self._uuid)

    def close_disks(self, ended: EndReason | None = None) -> Problem | None:
        """Flush and close the disks of a dropped replica. Return None, or the problem, after which this may be called
        again. `ended`: how the guest has shut down, if its last writes have arrived and are to be committed too.
        """
        try:
            final = self.disks.end(ended)
        except StateError as error:
            self._overwrite_check.end()
            return Problem("disk-flush-failed", str(error))
        self._overwrite_check.end(final=final)
        return None

    def flush_disks(self, *, merged: bool = False) -> Problem | None:
        """Sync every committed write to the volumes, before a failover stores its claim. Return the problem, or None on
        success. `merged`: the secondary VM's disk overlay has been merged into the volumes.
        """
        try:
            self.disks.sync_for_failover(self._epoch, merged=merged)
            self.disks.start_change_logs()
        except StateError as error:
            return Problem("disk-flush-failed", str(error))
        return None

    def flush_vm_disks(self) -> Problem | SecondaryVmEnded | None:
        """Stop the secondary VM, merge its disk overlay and sync the volumes, before a failover stores its claim. The
        overlay is merged even if the VM has ended. Returns SecondaryVmEnded if it has ended and left no overlay.
        """
        try:
            try:
                self._require_vm().merge(self.disks.merge)
            except VmEndedError as error:
                if (overlay := self.disks.retained_overlay) is None:
                    return SecondaryVmEnded(str(error))
                self._close_vm()  # which ends the writes that were in flight
                self.disks.merge(overlay)
        except CheckpointdError as error:
            return Problem("disk-flush-failed", f"Cannot write the secondary VM's changes to the volumes. {error}")
        return self.flush_disks(merged=True)

    def recover_disks(self, term: int, position: int) -> str | None:
        """Make the volumes that an earlier process has left bootable, before a handover stores its claim. Return why
        the guest may not boot from them, or None. They must have the epoch `position` of `term`. May be repeated.
        """
        records = self.failover_log.records
        try:
            record = records.load(self._uuid)
            if not (record.is_standby and record.replicas):
                return "This host no longer has a replica of the guest's disks."
            with recover(records.host_dir, record) as found:
                self.disks.load_stored_state(record.name, record.replicas)
        except (CheckpointdError, OSError) as error:
            return str(error)
        if not found.consistent:
            return "The disks here are inconsistent, because a resync has overwritten parts of them."
        if position and found.epoch < EpochId(term, position):
            return f"The disks here do not have the confirmed epoch {position}. This host was probably rolled back."
        return None

    def start(self, term: int, *, secondary_vm: bool = False, may_boot: bool = True) -> GuestStarted | StartFailed:
        """Start the guest in the failover's `term`: from the last checkpoint, or with `secondary_vm` by promoting that
        VM. `may_boot`: if that VM has ended, boot the guest from its disks.
        """
        self._memory_thread.wait()
        if self._checkpoint is None and self._epoch is not None:  # open_memory() has replaced a damaged checkpoint
            return self.start_from_disks(term)
        self._detach_snapshot()
        self._restorer.cancel_context_check()  # of a session that has not completed an epoch
        try:
            if self._replica is None or self._committed is None:
                return StartFailed("the replica is gone", self._clock())
            info = self._committed.info.in_term(term)
            if self.failover_log.records.load(self._uuid).has_booted_since(term):
                self._close_vm()
                self._close_replica()
                self._memory_lost = booted_meanwhile(info.name)
                return StartFailed(str(self._memory_lost), self._clock(), memory_lost=self._memory_lost)
            started = self._promote_vm(info) if secondary_vm else self._start_checkpoint(info, self._replica)
        except VmEndedError as error:
            return self._boot(info, partial(problems.vm_lost_in_promotion, str(error)), permitted=may_boot)
        except (CheckpointdError, OSError) as error:
            return StartFailed(str(error), self._clock())
        except Exception as error:
            # A bug must not end the daemon, which has the only copy of the guest.
            log.exception(
                "%s: Unexpected error while starting the guest. The start is retried; do not stop the secondary. %s",
                self._uuid,
                BUG_HINT,
            )
            return StartFailed(repr(error), self._clock())
        self._close_vm()
        self._promoted, self._replica, self._epoch, self.nbytes = self._replica, None, None, 0
        return GuestStarted(started.domid)

    def start_from_disks(self, term: int) -> GuestStarted | StartFailed:
        """Boot a mirrored guest in the failover's `term`, from the disks of the committed epoch."""
        info = self.guest.in_term(term)
        self._invalidate_memory()
        self._restorer.cancel_context_check()
        try:
            if self.failover_log.records.load(self._uuid).has_booted_since(term):
                return self._boot(info, lambda _: booted_meanwhile(info.name), permitted=False)
            self.disks.sync_for_failover(self._epoch)
            self.disks.hand_over()
        except (CheckpointdError, OSError) as error:
            return StartFailed(str(error), self._clock())
        return self._boot(info, problems.boot_failed)

    def unmap_promoted(self) -> None:
        """Close the replica from which start() has started the guest, if any. The guest keeps the memory. This is a
        separate job, because its duration grows with the guest's size, and the failover is already complete.
        """
        if self._promoted is not None:
            self._close_replica()

    def _start_checkpoint(self, info: DomainInfo, replica: Replica) -> DomainInfo:
        self._close_vm()
        self.disks.sync_for_failover(replica.epoch)
        self._export()
        self.disks.hand_over()
        failpoints.point("secondary.before-start")
        started = self._restorer.start(info, replica)
        failpoints.point("secondary.after-start")
        return started

    def _promote_vm(self, info: DomainInfo) -> DomainInfo:
        self.disks.hand_over()
        failpoints.point("secondary.before-start")
        started = self._require_vm().promote(info)
        failpoints.point("secondary.after-start")
        self._export()  # the VM has its own memory, so it need not wait for this
        return started

    def boot(self, info: DomainInfo) -> GuestStarted | StartFailed:
        """Boot the guest from the volumes that recover_disks() has prepared."""
        return self._boot(info, problems.boot_failed)

    def _boot(
        self, info: DomainInfo, failure: Callable[[str], Problem], *, permitted: bool = True
    ) -> GuestStarted | StartFailed:
        """Free any replica, and boot the guest from its disks if that is `permitted`. `failure` returns the problem
        for an error's text. There is only one attempt, because an operator or the agent may boot the guest afterwards.
        """
        error_text, self._epoch = "", None
        try:
            self.free()  # its epoch is older than the volumes
            if permitted:
                log.warning("%s: The guest's memory is lost. Booting the guest from its disks.", self._uuid)
                # The start gate stores FINISHED, so a boot that fails before it leaves the guest to be relinquished.
                # But it refuses such a guest in a cluster, and would admit one without disks after a relinquish.
                if self.failover_log.records.load(self._uuid).awaits_etcd or not info.disks:
                    self.failover_log.advance(self._uuid, FailoverPhase.FINISHED, domid=None)
                failpoints.point("secondary.before-boot")
                return GuestStarted(self._restorer.boot(info), booted=True)
        except (CheckpointdError, OSError) as error:
            error_text = str(error)
        except Exception as error:  # noqa: BLE001 - logged
            log_bug(self._uuid)
            error_text = repr(error)
        self._memory_lost = failure(error_text)
        return StartFailed(str(self._memory_lost), self._clock(), memory_lost=self._memory_lost)

    def resume(self) -> GuestStarted | StartFailed:
        """Complete an interrupted failover, if the last acked epoch is certain to be intact."""
        self._retentions.free([self._uuid])  # a boot may follow
        try:
            record = self.failover_log.load(self._uuid)
            if record is None:
                text = "the failover record has been removed. Restart the secondary."
                return StartFailed(text, self._clock())
            domid = self._restorer.resume(record)
        except NoCompleteCheckpointError as error:
            return StartFailed(str(self._memory_lost or error), self._clock(), memory_lost=self._memory_lost)
        except (CheckpointdError, OSError) as error:
            return StartFailed(str(error), self._clock())
        except Exception as error:  # a bug must not end the protection of the other guests
            log.exception(
                "%s: Unexpected error while resuming the failover. It is retried; do not stop the secondary. %s",
                self._uuid,
                BUG_HINT,
            )
            return StartFailed(repr(error), self._clock())
        return GuestStarted(domid)

    def destroy_unfinished_domain(self) -> None:
        """Destroy what a failed start has left. Call this only if the guest has never run here."""
        self._memory_thread.wait()
        self._restorer.purge(self._uuid)

    def close(self) -> None:
        """Close the replica and the disks at the exit of the process, or after an internal error."""
        self._memory_thread.wait()
        with ExitStack() as stack:  # after any error, the next driver needs the volumes and the memory
            stack.callback(self.disks.close)
            stack.callback(self._flush_before_close)
            stack.callback(self._close_replica)
            self._close_vm()
            self._restorer.cancel_context_check()
            self._export()
            if self._retentions.is_stopping:
                self._retain()
            else:  # a RetainedReplica is of no use to another worker
                self._retentions.free([self._uuid])

    def _flush_before_close(self) -> None:
        if problem := self.close_disks():
            log.error(
                "%s: Cannot flush the guest's disks before closing them, so the volumes here may be outdated. %s",
                self._uuid,
                problem,
            )

    def _export(self) -> None:
        """Write the committed replica to a file in the --keep-images directory, if that is set. Errors are logged."""
        if self._exporter is None or self._replica is None or self._committed is None:
            return
        try:
            self._exporter.export(self._uuid, self._committed.static_records, self._replica)
        except (CheckpointdError, OSError) as error:
            log.error(
                "%s: Cannot export the image for --keep-images: %s. Only that copy is missing. Check the free space "
                "and permissions of its directory.",
                self._uuid,
                str(error).rstrip("."),
            )

    def _close_replica(self) -> None:
        self._close_vm()
        self._detach_snapshot()
        replica = self._replica or self._promoted
        self._replica = self._promoted = None  # first: after an error, it must not be started again
        self._intact, self._damage = True, None
        try:
            if replica is not None:
                replica.close()
        finally:
            self.nbytes = 0  # last, or a resync would be refused for the memory that is being freed


def _memory_problem(error: Exception, epoch: int) -> Problem:
    """Return the problem to report for an `error` in creating the replica's memory, or in admitting `epoch` to it."""
    match error:
        case DeltaBaseError():
            return problems.delta_mismatch(epoch, str(error))
        case UnsupportedGuestError():
            return problems.context_rejected(str(error))
        case _:
            return problems.memory_unavailable(str(error))
