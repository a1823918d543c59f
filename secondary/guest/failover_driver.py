"""Executes the steps of one guest's failover: probe, fence, the writes of its record, and the start of the guest."""

from __future__ import annotations

import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import assert_never

from checkpointd.ha import permits
from checkpointd.ha.failover_log import FailoverLog
from checkpointd.ha.fencing.base import FenceResult
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.store import OwnershipStore
from checkpointd.ha.term import Cause
from checkpointd.secondary.disk.monitor import VolumeMonitor
from checkpointd.secondary.guest.event_queue import GuestJobs
from checkpointd.secondary.guest.fencer import Fencer
from checkpointd.secondary.guest.host import Host
from checkpointd.secondary.guest.liveness import PeerLiveness
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine import SecondaryMachine
from checkpointd.secondary.machine import events as ev
from checkpointd.util import failpoints
from checkpointd.util.clock import Clock
from checkpointd.util.errors import CheckpointdError, StateError
from checkpointd.util.problem import Problem, sentence
from checkpointd.util.proc import boot_id


@dataclass(frozen=True, slots=True)
class WritePrepared:
    """The replica thread has finished the work that must precede a `write` of the ownership record: syncing the volumes
    for a claim, or destroying the domain for a cancellation. If that has failed, `problem` is set.
    """

    write: ev.StoreClaim | ev.CancelPromotion
    problem: str | None = None
    vm_ended: ev.SecondaryVmEnded | None = None  # the cause of that problem, which the machine has to get first


FailoverInstruction = (
    ev.ProbePeer
    | ev.FencePeer
    | ev.CancelFence
    | ev.RecordWrite
    | ev.StartGuest
    | ev.BootGuest
    | ev.ResumeFailover
    | ev.ClearFailoverRecord
)


class FailoverDriver:
    """Executes the state machine's failover instructions as jobs on the guest's threads. Used by the server thread."""

    def __init__(
        self,
        host: Host,
        machine: SecondaryMachine,
        liveness: PeerLiveness,
        fencer: Fencer,
        worker: ReplicaWorker,
        volumes: VolumeMonitor,
        jobs: GuestJobs[ev.SecondaryEvent | WritePrepared],
    ) -> None:
        self._uuid = machine.record.uuid
        self._host = host
        self._machine = machine
        self._liveness = liveness
        self._fencer = fencer
        self._worker = worker
        self._volumes = volumes
        self._jobs = jobs
        self._fence_cancelled = threading.Event()  # of the last FencePeer

    def execute(self, step: FailoverInstruction) -> None:
        jobs, machine = self._jobs, self._machine
        match step:
            case ev.ProbePeer(attempt):
                jobs.fencer.submit(self._fencer.probe, attempt)
            case ev.FencePeer(attempt):
                assert machine.committed is not None, "fencing requires a committed epoch"
                since_ns = self._host.clock() - (self._liveness.message_age_ns or 0)
                self._fence_cancelled = cancelled = threading.Event()
                jobs.fencer.submit(self._fence, attempt, machine.term + 1, machine.committed, since_ns, cancelled)
            case ev.CancelFence():
                self._fence_cancelled.set()
            case ev.StoreClaim():
                jobs.replica.submit(self._prepare_claim, step)
            case ev.CancelPromotion(interrupts=False):
                jobs.replica.submit(self._prepare_cancellation, step)
            case ev.AdoptRecord() if step.successor.cause is Cause.RELINQUISH:
                self._worker.failover_log.forbid_start(self._uuid)
                jobs.replica.submit(self._worker.failover_log.allow_start, self._uuid)
                jobs.record.submit(self._store, machine.record, step)
            case ev.AdoptTerm() | ev.SetUpToDate() | ev.AdoptRecord() | ev.CancelPromotion():
                jobs.record.submit(self._store, machine.record, step)
            case ev.StartGuest(has_memory=False):
                jobs.replica.submit(self._start_from_disks, machine.term)
            case ev.StartGuest(_, secondary_vm=secondary_vm, may_boot=may_boot):
                jobs.replica.submit(self._worker.start, machine.term, secondary_vm=secondary_vm, may_boot=may_boot)
                jobs.replica.submit(self._worker.unmap_promoted)
            case ev.BootGuest(request):
                assert request is not None, "Connections.on_hello() has created the event"
                jobs.replica.submit(self._worker.boot, request[1].info.in_term(machine.term))
            case ev.ResumeFailover():
                jobs.replica.submit(self._worker.resume)
            case ev.ClearFailoverRecord():
                jobs.record.submit(FailoverLog(self._host.records).clear, self._uuid)
            case _:
                assert_never(step)

    def on_write_prepared(self, event: WritePrepared) -> ev.RecordFailed | None:
        if event.problem is not None:
            return ev.RecordFailed(event.write, event.problem, self._host.clock())
        if event.write == self._machine.writing:  # otherwise it was cancelled, or its term has ended
            self._jobs.record.submit(self._store, self._machine.record, event.write)
        return None

    # ------------------------------------------------------------ jobs

    def _obstacle(self) -> Problem | None:
        """Return why the guest could not start here now, or None. Unlike a checkpoint, a boot still needs memory."""
        shortage = self._host.readiness.boot_shortage(self._worker.guest) if self._worker.would_boot else None
        return shortage or self._volumes.before_failover()

    def _start_from_disks(self, term: int) -> ev.GuestStarted | ev.StartFailed:
        self._host.retentions.free(self._host.readiness.displaced_by(self._worker.guest))
        return self._worker.start_from_disks(term)

    def _fence(self, attempt: int, term: int, epoch: int, since_ns: int, cancelled: threading.Event) -> ev.FenceDone:
        if problem := self._obstacle():  # the old guest would be stopped in vain
            return ev.FenceDone(attempt, FenceResult(False, str(problem)), self._host.clock())
        return self._fencer.fence(attempt, term, epoch, since_ns, returned=cancelled.is_set)

    def _prepare_claim(self, claim: ev.StoreClaim) -> WritePrepared:
        """Make the volumes match the copy that the failover will promote. After the claim, the guest may use them."""
        if claim.position is not None:
            return WritePrepared(claim, self._worker.recover_disks(claim.term, claim.position))
        result = self._worker.flush_vm_disks() if claim.secondary_vm else self._worker.flush_disks()
        if isinstance(result, ev.SecondaryVmEnded):
            return WritePrepared(claim, f"The secondary VM has ended: {sentence(result.text)}", result)
        problem = result or self._obstacle()
        return WritePrepared(claim, str(problem) if problem else None)

    def _prepare_cancellation(self, write: ev.CancelPromotion) -> WritePrepared:
        try:
            failpoints.point("secondary.before-relinquish")
            if write.applies_to(self._host.records.load(self._uuid)):  # otherwise the guest may have run
                self._worker.destroy_unfinished_domain()
        except (CheckpointdError, OSError) as error:
            return WritePrepared(write, str(error))
        return WritePrepared(write)

    def _store(self, known: Ownership, write: ev.RecordWrite) -> ev.RecordStored | ev.RecordFailed:
        return store(self._host.records, self._host.options.run_dir, known, write, self._host.clock)


def store(
    records: OwnershipStore, run_dir: Path, known: Ownership, write: ev.RecordWrite, clock: Clock
) -> ev.RecordStored | ev.RecordFailed:
    """Apply `write` to a guest's ownership record and permit, and return the result once it is on stable storage.

    `known` is the state machine's copy of that record. Nothing is changed if the guest has joined or left a cluster
    since it was read, because the terms of two arbiters are unrelated.
    """

    def change(old: Ownership) -> Ownership:
        return write.apply(old, boot_id()) if old.arbiter is known.arbiter else old

    try:
        if isinstance(write, ev.StoreClaim):
            failpoints.point("secondary.before-claim")
        record = permits.update(records, run_dir, known.uuid, change)
        match write:
            case ev.StoreClaim():
                failpoints.point("secondary.after-claim")
            case ev.AdoptRecord() if record.promoted:
                failpoints.point("secondary.after-term")
            case ev.CancelPromotion():
                failpoints.point("secondary.after-relinquish")
    except CheckpointdError as error:
        found = None
        with suppress(StateError):  # a write can fail after it has replaced the record
            found = records.load(known.uuid)
        return ev.RecordFailed(write, str(error), clock(), found)
    return ev.RecordStored(write, record)
