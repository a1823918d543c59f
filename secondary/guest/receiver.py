"""Moves one guest's epochs into its replica: from frames to complete parts, acks and commits."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from checkpointd.devices.block import io_stall
from checkpointd.hypervisor.base import NoSpaceError
from checkpointd.native import DeltaBaseError, DigestKey
from checkpointd.secondary.disk import DiskError, JournalFullError, TooLargeError
from checkpointd.secondary.guest.engine_connections import Connections
from checkpointd.secondary.guest.event_queue import GuestJobs
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine import SecondaryMachine, SecondaryState
from checkpointd.secondary.machine import events as ev
from checkpointd.secondary.machine.problems import context_rejected, delta_mismatch
from checkpointd.secondary.receive.assembler import EpochAssembler
from checkpointd.secondary.receive.content import PagesDroppedError, Part
from checkpointd.secondary.replica.precopy import BufferFullError
from checkpointd.util import failpoints
from checkpointd.util.domain_info import EndReason
from checkpointd.util.errors import CheckpointdError, UnsupportedGuestError
from checkpointd.util.problem import Problem
from checkpointd.wire import messages
from checkpointd.wire.frames import BulkFrames

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import ReplicaMetrics


# The errors of ReplicaWorker.admit().
_NOT_ADMITTED = (
    NoSpaceError,
    BufferFullError,
    DeltaBaseError,
    PagesDroppedError,
    JournalFullError,
    TooLargeError,
    DiskError,
    UnsupportedGuestError,
)


@dataclass(frozen=True, slots=True)
class AdmissionDone:
    session: int
    part: Part
    error: CheckpointdError | None
    memory: messages.MemoryReport | None = None  # as in PartComplete


@dataclass(frozen=True, slots=True)
class PartRejected:
    """A part was dropped, and the primary will resend it."""

    problem: Problem


@dataclass(frozen=True, slots=True)
class PartCommitted:
    part: Part
    result: ev.CommitDone | ev.CommitFailed


@dataclass(frozen=True, slots=True)
class WrittenAhead:
    epoch: int
    is_durable: bool  # otherwise the journal is full or has failed
    error: DiskError | None = None


ReceiverEvent = AdmissionDone | PartRejected | PartCommitted | WrittenAhead


class BlockedPart(NamedTuple):
    """A completely received part whose admission waits for memory or for space in the journal."""

    session: int
    part: Part
    error: CheckpointdError


class EpochReceiver:
    """Admits complete parts to the replica, and commits the epochs that the state machine has acked.

    Runs on the server thread. All access to the replica is a job of the replica thread. The two jobs of a small epoch
    run inline instead, if they cannot block. If a method returns an event, the driver has to handle it before calling
    another. It also has to handle each inline_result() before its next event.

    The receiver owns each complete part and releases its memory: for a pre-copy part after its admission, for a final
    part after its commit, and for any part when it is aborted or rejected.
    """

    def __init__(
        self,
        machine: SecondaryMachine,
        worker: ReplicaWorker,
        jobs: GuestJobs[ReceiverEvent | ev.DisksFlushed],
        connections: Connections,
        metrics: ReplicaMetrics,
    ) -> None:
        self.assembler: EpochAssembler | None = None  # of the session
        self.has_pages = False  # there may be a replica or retained memory; set before a part is admitted
        self.commit_ns = 0  # duration of the last commit
        self._machine = machine
        self._worker = worker
        self._jobs = jobs.replica
        self._events = jobs.events
        self._inline_part: Part | None = None  # was admitted inline during the driver's current event
        self._inline_result: ReceiverEvent | None = None  # see inline_result()
        self._budget = worker.buffer.parts
        self._metrics = metrics
        self._connections = connections
        self._discarded = 0  # the last value of assembler.discarded that the state machine has received
        self._final: dict[int, Part] = {}  # admitted final parts by epoch, until commit()
        # Waits for a disk sync if the journal is full. Otherwise it waits for the primary's next message, because the
        # replica may be dropped only while the primary is alive.
        self._blocked: BlockedPart | None = None
        self._unjournalled: int | None = None  # an epoch whose write_ahead() has to be repeated after a disk sync
        self._admitting: Part | None = None  # from its first admission until one that does not have to be retried
        self._queued: list[Part] = []  # whose admission is a job that has not returned; also of earlier sessions
        self._disk_steps = 0  # Budget.steps at the last tick
        self.waiting_since_ns: int | None = None  # since when a part has waited for storage that makes no progress

    # ------------------------------------------------------------ from the driver

    def start_session(self, hello: messages.Hello) -> None:
        """Discard the previous session's frames, and prepare to receive the parts of the session that `hello` opens."""
        self._discard()
        self.assembler = EpochAssembler(
            hello.info,
            DigestKey(hello.digest_seed),
            self._budget,
            first_epoch=hello.first_epoch,
            urgent=lambda: self._machine.committed is not None,
            mirrors=hello.mirrors,
        )
        self._discarded = 0

    def receive(self, frames: BulkFrames) -> ev.EpochAborted | None:
        """Pass the frames of a bulk message to the assembler, and admit the part if it is complete. Return EpochAborted
        if the primary has abandoned an epoch. The message must be of the current session and term. Raises FrameError.
        """
        if not self._machine.accepts_epochs or self.assembler is None:
            return None
        result = None
        for header, payload in frames:
            failpoints.point("secondary.frame")
            result = self.assembler.frame(header, payload) or result  # a complete part ignores further frames
        if aborted := self.assembler.discarded != self._discarded:
            self._discarded = self.assembler.discarded
            self._release_parts()
            self._metrics.discarded()
        if isinstance(result, Part):
            failpoints.point("secondary.part-complete")
            self._admit(result)
        else:
            self._reply(result)
        return ev.EpochAborted() if aborted else None

    def query(self, epoch: int, part: int) -> None:
        """Answer the primary's QUERY with the missing frames of a part."""
        if self._machine.accepts_epochs and self.assembler:
            self._reply(self.assembler.query(epoch, part))

    def request_space(self) -> ev.OutOfSpace | ev.MemoryUnavailable | None:
        """If a part cannot be admitted for lack of memory, return an event that makes the state machine drop the
        replica; otherwise None. Call this only after a message has shown that the primary is alive, and then call
        retry_blocked().
        """
        if self._blocked is None or self._is_blocked_by_disks:
            return None
        session, part, error = self._blocked
        event = ev.MemoryUnavailable if isinstance(error, NoSpaceError) else ev.OutOfSpace
        return event(session, str(error)) if self._awaits(session, part) else None

    def retry_blocked(self) -> PartRejected | None:
        """Retry a part that is blocked for lack of memory: admit it if the replica was dropped, otherwise reject it."""
        if self._blocked is None or self._is_blocked_by_disks:
            return None
        session, part, error = self._blocked
        self._blocked = None
        if not (self._awaits(session, part) and self._machine.state is SecondaryState.SYNCING):
            return self._reject(session, part, error)
        self._admit(part)  # now directly into the image
        return None

    @property
    def waits_for_sync(self) -> bool:
        """Whether a part cannot be acked because the journal is full, until its writes are synced to the volumes."""
        return self._unjournalled is not None or self._is_blocked_by_disks

    @property
    def _is_blocked_by_disks(self) -> bool:
        return self._blocked is not None and isinstance(self._blocked.error, JournalFullError)

    def on_disks_synced(self) -> None:
        """After a sync of the volumes has freed journal space, retry any admission or journal write that lacked it."""
        if (epoch := self._unjournalled) is not None:
            self._unjournalled = None
            self._jobs.submit(self._write_ahead, epoch)
        if self._blocked is None or not self._is_blocked_by_disks:
            return
        session, part, _ = self._blocked
        self._blocked = None
        if self._awaits(session, part):
            self._admit(part)
        else:
            part.memory.release()

    def tick(self, now_ns: int) -> None:
        if self._machine.accepts_epochs and self.assembler:
            self._reply(self.assembler.tick())
        session, steps = self._machine.session, self._budget.steps
        if steps != self._disk_steps or not (self._admitting or (session.unsent_ack and session.awaits_journal)):
            self.waiting_since_ns = None
        elif self.waiting_since_ns is None:
            self.waiting_since_ns = now_ns
        self._disk_steps = steps
        if self._is_blocked_by_disks:  # the apply lag shrinks during a sync, and the delay has a limit
            self.on_disks_synced()
        self._yield_pages(now_ns)

    def _yield_pages(self, now_ns: int) -> None:
        """Drop the pages of parts that are obsolete or wait for hung storage, if other guests wait for their memory.
        The primary is made to resend such a part only once the storage responds.
        """
        since_ns = self.waiting_since_ns
        is_stalled = since_ns is not None and now_ns - since_ns >= io_stall.CLIENT_WAIT * 1e9
        for part in self._queued:
            if (is_stalled or part is not self._admitting) and part.memory.is_charged and part.memory.is_wanted:
                part.drop_pages()

    def yield_memory(self) -> None:
        """Drop the incompletely received part of an unreachable primary, if other guests wait for its memory."""
        if self.assembler:
            self.assembler.yield_memory()

    def suspend(self) -> None:
        """Drop the part that is arriving, because the session is suspended until its next HELLO."""
        self._release_blocked()
        if self.assembler and self._machine.session.unsent_ack is None:  # otherwise that part is committed
            self.assembler.restart_part()

    def acked(self, ack: messages.Ack) -> None:
        """After the ack of a part, move on to receiving the next part, and admit that if it is complete already."""
        result = self.assembler.acked(ack) if self.assembler else None
        if isinstance(result, Part):
            self._admit(result, may_run_inline=False)  # the driver is in the middle of an event
        else:
            self._reply(result)

    def commit(self, epoch: int, *, write_ahead: bool) -> None:
        """Commit an acked epoch, here or on the replica thread. `write_ahead`: then store its writes in the journal."""
        part = self._final.pop(epoch)
        if not (part is self._inline_part and self._try_inline(part, partial(self._commit, part))):
            self._jobs.submit(self._commit, part)
        if write_ahead:
            self._jobs.submit(self._write_ahead, epoch)

    @property
    def has_inline_result(self) -> bool:
        return self._inline_result is not None

    def inline_result(self) -> ReceiverEvent | None:
        """Take and return the event of a job that has run inline, or None. Repeat this until it returns None."""
        result, self._inline_result = self._inline_result, None
        if result is None:
            self._inline_part = None
        return result

    def commit_acked(self) -> None:
        """Commit the acked epochs that are still uncommitted because an internal error has stopped the driver."""
        for epoch in self._machine.pending:
            if part := self._final.pop(epoch, None):
                self._jobs.submit(self._commit, part)

    def invalidate_epoch(self) -> None:
        self._jobs.submit(self._worker.invalidate_epoch)

    def drop(self, *, retain: bool, ended: EndReason | None = None) -> None:
        """Discard the received parts, and start a job that drops the replica. `retain`: keep its pages for the next
        full sync. `ended`: how the guest has shut down, if all of its last disk writes have arrived.
        """
        self._discard()
        self.has_pages &= retain
        self._jobs.submit(self._worker.drop, retain=retain, ended=ended)

    def flush_disks(self, session: int) -> None:
        """After drop() for a guest that has ended, flush and close its volumes, report DisksFlushed, and free its
        memory. The memory comes last, because the primary would time out while it is freed.
        """
        self._jobs.submit(lambda: ev.DisksFlushed(session, self._worker.close_disks()))
        self._jobs.submit(self._worker.free)

    def reset(self) -> None:
        """Discard everything received, because the replica was promoted or dropped, or the driver is closing."""
        self._discard()
        self.has_pages = False

    # ------------------------------------------------------------ complete parts

    def _admit(self, part: Part, *, may_run_inline: bool = True) -> None:
        session = self._machine.session.number
        assert session is not None, "frames belong to a session"
        self.has_pages = True  # early, because a new session may start before the job is done
        self._admitting = part
        self._queued.append(part)
        job = partial(self._try_admission, session, part)
        if not (may_run_inline and self._try_inline(part, job)):
            self._jobs.submit(job)

    def _try_inline(self, part: Part, job: Callable[[], ReceiverEvent]) -> bool:
        """Run the admission or the commit of a part on this thread. Return False, and do nothing, if that could delay
        other guests, or overtake an earlier job or its event.
        """
        # In this order, because a job queues its event before it ends.
        if not (self._jobs.is_idle and self._events.is_empty):
            return False
        held = []
        try:
            for lock in self._worker.locks:
                if not lock.acquire(blocking=False):
                    return False
                held.append(lock)
            if not (part is self._inline_part or self._worker.may_run_inline(part)):
                return False
            self._inline_part, self._inline_result = part, self._jobs.run_inline(job)
            return True
        finally:
            for lock in held:
                lock.release()

    def _try_admission(self, session: int, part: Part) -> AdmissionDone:
        try:
            self._worker.admit(part)
        except _NOT_ADMITTED as error:
            return AdmissionDone(session, part, error)
        return AdmissionDone(session, part, None, self._worker.memory_failure)

    def on_admission_done(self, event: AdmissionDone) -> ev.PartComplete | ev.ReplicaDamaged | PartRejected | None:
        session, part, error = event.session, event.part, event.error
        self._queued = [each for each in self._queued if each is not part]
        if part is self._admitting and not (isinstance(error, JournalFullError) and self._awaits(session, part)):
            self._admitting = None
        if error is not None:
            return self._on_not_admitted(session, part, error)
        if not self._awaits(session, part):
            # The primary has aborted the epoch. A commit would mix it with parts of the next one.
            part.memory.release()
            return None
        if part.final:
            # A duplicate: the state machine deferred the part during a fence, and the session was then suspended.
            if before := self._final.pop(part.epoch, None):
                before.memory.release()
            self._final[part.epoch] = part
        else:
            part.memory.release()
        needs_journal = part.final and self._worker.disks.ack_needs_journal
        return ev.PartComplete(
            session,
            part.epoch,
            part.number,
            part.final,
            needs_journal=needs_journal,
            has_memory=part.has_memory,
            trial=part.end.trial,
            memory=event.memory,
        )

    def _on_not_admitted(
        self, session: int, part: Part, error: CheckpointdError
    ) -> ev.ReplicaDamaged | PartRejected | None:
        awaited = self._awaits(session, part)
        if awaited and self._may_wait(error):
            self._blocked = BlockedPart(session, part, error)
            return None
        if awaited and isinstance(error, DiskError):
            part.memory.release()
            return ev.ReplicaDamaged(Problem("disk-write-failed", str(error)))
        if awaited and isinstance(error, DeltaBaseError):
            # In PEER_LOST the state machine keeps the replica. A primary that returns must then repeat this error.
            self._reject(session, part, error)
            self._metrics.delta_rejected()
            return ev.ReplicaDamaged(delta_mismatch(part.epoch, str(error)))
        if awaited and isinstance(error, UnsupportedGuestError):
            part.memory.release()
            # The request for a resync makes the primary unblock its output. Its next session is refused.
            return ev.ReplicaDamaged(context_rejected(str(error)))
        return self._reject(session, part, error)

    def _may_wait(self, error: CheckpointdError) -> bool:
        """Return whether a part whose admission failed with `error` should be kept and retried instead of rejected.
        That is so if a disk sync, or dropping the replica, can make room for it.
        """
        if isinstance(error, TooLargeError | BufferFullError):
            return self._machine.state is SecondaryState.STANDBY
        return isinstance(error, JournalFullError | NoSpaceError)

    def _awaits(self, session: int, part: Part) -> bool:
        """Return whether `part` is the one that the current `session` has to ack next, and epochs are accepted."""
        return self._machine.accepts_epochs and self._assembler_of(session, part) is not None

    def _assembler_of(self, session: int, part: Part) -> EpochAssembler | None:
        """Return the EpochAssembler that collects `part`; None if `session` is obsolete, or is past that part."""
        assembler = self.assembler if session == self._machine.session.number else None
        return assembler if assembler and assembler.current == (part.epoch, part.number) else None

    def _reject(self, session: int, part: Part, error: CheckpointdError) -> PartRejected:
        """Drop a part that cannot be admitted. The primary receives no ack, sends QUERY, and resends the part."""
        part.memory.release()
        if assembler := self._assembler_of(session, part):
            assembler.restart_part()
        text = f"A part of epoch {part.epoch} was rejected, and the primary will resend it. {error}"
        return PartRejected(Problem("part-rejected", text))

    def _commit(self, part: Part) -> PartCommitted:
        return PartCommitted(part, self._worker.commit(part))

    def on_committed(self, event: PartCommitted) -> ev.CommitDone | ev.CommitFailed:
        event.part.memory.release()
        if isinstance(result := event.result, ev.CommitDone):
            self.commit_ns = result.commit_ns
            self._metrics.committed(result.commit_ns)
            self._metrics.audited(result.audited, len(result.mismatches))
        return result

    def _write_ahead(self, epoch: int) -> WrittenAhead:
        try:
            return WrittenAhead(epoch, self._worker.disks.write_ahead())
        except DiskError as error:
            return WrittenAhead(epoch, False, error)

    def on_written_ahead(self, event: WrittenAhead) -> ev.EpochDurable | ev.ReplicaDamaged | None:
        if event.is_durable:
            return ev.EpochDurable(event.epoch)
        if (ack := self._machine.session.unsent_ack) is None or ack.epoch != event.epoch:
            return None
        self._unjournalled = event.epoch
        return ev.ReplicaDamaged(Problem("disk-write-failed", str(event.error))) if event.error else None

    def _reply(self, message: messages.Missing | messages.Ack | None) -> None:
        if message is not None:
            self._connections.send(message)

    # ------------------------------------------------------------ memory

    def _discard(self) -> None:
        self._unjournalled = None
        self._release_parts()
        if self.assembler:
            self.assembler.discard()
            self.assembler = None

    def _release_parts(self) -> None:
        """Release the memory of complete parts that will not be acked."""
        for part in self._final.values():
            part.memory.release()
        self._final.clear()
        self._release_blocked()

    def _release_blocked(self) -> None:
        self._admitting = None
        if self._blocked is not None:
            self._blocked.part.memory.release()
            self._blocked = None
