"""Runs one guest's secondary VM: executes the instructions of its state machine, and feeds the comparator.

The driver runs on the server thread, so no OUTPUT_ACK can be sent after the guest's SecondaryMachine has stopped output
acks. The comparator works in short *turns*, and within the guest's share of that thread (time_shares.py). Calls that
block run on the *rollback* thread, which starts with the first one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, assert_never

from checkpointd.daemon.status import SecondaryVmStatus
from checkpointd.devices.net.packet_feed import decode_records
from checkpointd.secondary.colo import machine as colo
from checkpointd.secondary.colo.comparator import Comparator
from checkpointd.secondary.colo.instance import VmInstance, log_bug
from checkpointd.secondary.guest.engine_connections import Connections
from checkpointd.secondary.guest.event_queue import GuestJobs
from checkpointd.secondary.guest.host import Guests, Host
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine import PROMOTED, SecondaryMachine
from checkpointd.secondary.machine import events as ev
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.jobs import JobQueue
from checkpointd.util.threads import JobThread
from checkpointd.wire.frames import BytesLike, FrameError, Header, OutputAck
from checkpointd.wire.messages import Divergence, SecondaryVmState
from checkpointd.wire.server import Peer

log = logging.getLogger(__name__)

OVERLAY_LEVEL: Final = 0.5  # share of the disk overlay at which a checkpoint is requested; a full one blocks the VM
# A turn compares for this long, and delivers input for as long again. It is the time of a few bulk frames.
SLICE_NS: Final = 2_000_000
OVERUSE: Final = "its packets or disk requests exceed its share of the secondary's time, and delay other guests"


@dataclass(frozen=True, slots=True)
class VmCreated:
    instance: VmInstance


@dataclass(frozen=True, slots=True)
class VmReadable:
    """An event: the secondary VM may have sent output for the comparator to read."""


@dataclass(frozen=True, slots=True)
class TurnDue:
    """An event: the comparator may run again. It has stopped with work left, so that other guests could be served."""


@dataclass(frozen=True, slots=True)
class OverlayLogged:
    """A sync of the overlay log has ended. If `ok`, the disk writes that precede the first `count` waiting output acks
    are durable, so those acks may be sent.
    """

    count: int
    ok: bool


ColoEvent = colo.VmEvent | VmCreated | VmReadable | TurnDue | OverlayLogged
NextEvent = ColoEvent | ev.OutputMatched | ev.SecondaryVmEnded | None


class TimeSlice:
    """Limits the duration of a function that run() calls to SLICE_NS. The function has to check has_time() before each
    step of its work. Outside run(), has_time() returns False.
    """

    def __init__(self, clock: Callable[[], int]) -> None:
        self._clock = clock
        self._end_ns: int | None = None
        self._is_open = False

    def run(self, call: Callable[[], None]) -> bool:
        """Run `call` in a new time slice, and return whether it has used all of SLICE_NS."""
        self._end_ns, self._is_open = None, True
        try:
            call()
            return not self._is_open
        finally:
            self._is_open = False

    def has_time(self) -> bool:
        """Return whether the current time slice has time left. Its clock starts at the first call of this method, so
        even the slowest host makes progress.
        """
        if self._end_ns is None:
            self._end_ns = self._clock() + SLICE_NS
        elif self._is_open:
            self._is_open = self._clock() < self._end_ns
        return self._is_open


class SecondaryVmDriver:
    """Connects one guest's secondary VM to the packet feed. A failure here ends only the attempt at COLO.

    If a method returns an event, the guest's driver has to handle that event before any other.
    """

    def __init__(
        self,
        uuid: str,
        host: Host,
        guests: Guests,
        replica: SecondaryMachine,
        worker: ReplicaWorker,
        jobs: GuestJobs[ColoEvent],
        connections: Connections,
    ) -> None:
        self.machine = colo.SecondaryVmMachine(replica)
        self._uuid = uuid
        self._server = host.server
        self._clock = host.clock
        self._guests = guests
        self._replica = replica
        self._worker = worker
        self._replica_jobs = jobs.replica
        self._events = jobs.events
        self._connections = connections
        self._jobs = JobQueue(JobThread(f"rollback-{uuid[:8]}"), jobs.events)
        self._instance: VmInstance | None = None
        self._comparator: Comparator | None = None  # for all rollbacks of `_instance`
        self._shares = host.shares
        self._disk_ns = 0  # the overlay's CPU time at the last turn
        self._slice = TimeSlice(host.clock)
        self._is_turn_queued = False
        self._watched_fd: int | None = None  # the VM's, while it is compared and the comparator can take its output
        self._feed: tuple[Peer, Header] | None = None  # the last FEED, to whose connection an OUTPUT_ACK goes
        self._acked_frames = 0  # the count of this comparison's last OUTPUT_ACK
        self._waiting_acks: list[tuple[tuple[Peer, Header], ev.SendOutputAck]] = []  # for the overlay log
        self._interval_ns = 0  # see on_request()
        self._rollback_started_ns = 0
        self.report = self.machine.report()  # the current state
        self._lost_since_ns = 0  # while `report.lost`

    def status(self) -> SecondaryVmStatus | None:
        """Return the state of the VM; None in Remus mode and after a failover."""
        report, replica = self.report, self._replica
        lost = replica.session.vm_lost
        if replica.state in PROMOTED or not (self.machine.is_active or lost):
            return None
        postponed = report.state is SecondaryVmState.CREATING and not replica.may_ack_output  # none is being built
        return SecondaryVmStatus(
            state=str(SecondaryVmState.NONE if postponed else report.state),
            base=report.base or None,
            rollback_ns=report.rollback_ns or None,
            problem=report.problem,
            lost=lost,
            lost_ns=self._clock() - self._lost_since_ns if lost and report.lost else None,
        )

    # ------------------------------------------------------------ from the guest's driver

    @property
    def delays_switchover(self) -> bool:
        """Whether a switchover should wait, because COLO has just ended and the replica has no prepared domain yet."""
        return self.machine.delays_switchover(self._clock(), preparing=self._worker.is_preparing)

    def on_request(self, attempt: int | None, interval_ns: int) -> NextEvent:
        """Store the primary's checkpoint interval, and return the VmRequested event for its choice of COLO or Remus."""
        self._interval_ns = interval_ns
        return colo.VmRequested(attempt, self._clock())

    def follow(self) -> NextEvent:
        """Return the ReplicaChanged event that makes the secondary VM's state machine reread the replica's state, or
        None if COLO is not in use. Call this after each event of the guest's SecondaryMachine.
        """
        return colo.ReplicaChanged() if self.machine.is_active or self.report.lost else None

    def on_feed(self, peer: Peer, header: Header, payload: BytesLike) -> NextEvent:
        """Pass the records of a FEED frame of the current session to the comparator. Raises FrameError."""
        try:
            records = [*decode_records(bytes(payload))]
        except ValueError as error:
            raise FrameError("payload", f"is not a series of feed records: {error}") from None
        if self._comparator is None:
            return None
        self._feed = peer, header

        def add_records(comparator: Comparator) -> None:
            for record in records:
                comparator.record(record)

        return self._take_turn(add_records)

    def send_output_ack(self, step: ev.SendOutputAck) -> None:
        """Send an OUTPUT_ACK once the VM's disk writes are durable. If the ack is lost, or the sync of those writes
        fails, the next output ack or a checkpoint releases the packets that it covers.
        """
        assert self._feed is not None, "frames have been compared"
        overlay = self._instance.overlay if self._instance else None
        needs_log = overlay is not None and self._worker.disks.retain(overlay)
        if not (needs_log or self._waiting_acks):
            self._send_output_ack(self._feed, step)
            return
        self._waiting_acks.append((self._feed, step))
        if len(self._waiting_acks) == 1:
            self._log_overlay()

    def _log_overlay(self) -> None:
        """Start to make the secondary VM's disk writes durable in the overlay log, for the waiting output acks."""
        count = len(self._waiting_acks)
        self._replica_jobs.submit(lambda: OverlayLogged(count, self._worker.disks.log_overlay()))

    def on_overlay_logged(self, event: OverlayLogged) -> NextEvent:
        logged, self._waiting_acks = self._waiting_acks[: event.count], self._waiting_acks[event.count :]
        if event.ok and not self._replica.is_past_claim:
            for feed, step in logged:
                self._send_output_ack(feed, step)
        if self._waiting_acks:
            self._log_overlay()
        return self._next_result()

    def _send_output_ack(self, feed: tuple[Peer, Header], step: ev.SendOutputAck) -> None:
        peer, header = feed
        failpoints.point("secondary.before-output-ack")
        output_ack = OutputAck(step.base, step.output_epoch, step.count)
        self._server.send_bulk(peer, *output_ack.frame(header.session, header.term))
        failpoints.point("secondary.after-output-ack")

    def tick(self) -> NextEvent:
        """Run the comparator's timer, and check whether the VM has ended. This also resumes work that has stopped
        because the VM's input queue was full, or the guest had exceeded its share of time.
        """
        return self._take_turn(self._tick)

    def _tick(self, comparator: Comparator) -> colo.VmFailed | None:
        comparator.tick(self._clock(), self._interval_ns)
        return self._check_end()

    def interrupt(self) -> None:
        """Pause the secondary VM if it is the copy to promote. Otherwise interrupt its rollback, if one is running."""
        if self._instance is None:
            return
        if not self._replica.promotes_vm:
            self._instance.interrupt()
        elif self.machine.phase is colo.VmPhase.COMPARING:
            self._execute(colo.PauseVm())

    def close(self) -> None:
        """Join the rollback thread. First call interrupt(), or ReplicaWorker.close(), which destroys the VM."""
        self._jobs.close()
        self._stop_comparison()

    # ------------------------------------------------------------ comparison

    def on_readable(self) -> NextEvent:
        return self._take_turn(self._read_output)

    def on_turn_due(self) -> NextEvent:
        self._is_turn_queued = False
        return self._take_turn(lambda _: None)

    def _read_output(self, comparator: Comparator) -> colo.VmFailed | None:
        assert self._instance is not None, "it is being compared"
        for interface, data in self._instance.vm.receive():
            comparator.vm_output(interface, data)
        return self._check_end()

    def _check_end(self) -> colo.VmFailed | None:
        if self._instance is not None and self.machine.is_watched and (reason := self._instance.vm.ended()):
            return colo.VmFailed(reason, ended=True)
        return None

    def _take_turn(self, add_work: Callable[[Comparator], colo.VmFailed | None]) -> NextEvent:
        """Call `add_work` to queue work in the comparator, and run the comparator briefly unless the guest has used up
        its share of the server thread. Charge the time to that share, and return the first resulting event.
        """
        if self._instance is None or (comparator := self._comparator) is None:
            return None
        vm, start_ns = self._instance.vm, self._clock()
        is_compared, is_ready = self.machine.phase is colo.VmPhase.COMPARING, False
        may_run = self._shares.may_run(self._uuid, start_ns)
        try:
            if failure := add_work(comparator):
                return failure
            if may_run and not self._is_turn_queued:
                is_unfinished = self._slice.run(comparator.resume)
                if is_ready := is_compared and vm.ready:
                    is_unfinished |= self._slice.run(lambda: comparator.deliver(vm.send))
                if is_unfinished:
                    self._is_turn_queued = True
                    self._events.put(TurnDue())
            self._watch(vm.fileno() if is_compared and may_run and not comparator.queued_output else None)
        except Exception as error:  # noqa: BLE001 - the frames of a guest and its clients must not end its protection
            log_bug(self._uuid)
            self._reset_comparator()  # its state may be corrupt
            return colo.VmFailed(repr(error))
        end_ns = self._clock()
        if self._charge(self._instance, end_ns - start_ns) and not self.machine.failure:
            return colo.VmFailed(OVERUSE)
        if is_ready and not self.machine.ready:
            return colo.VmReady(end_ns - self._rollback_started_ns)
        return self._next_result()

    def _charge(self, instance: VmInstance, turn_ns: int) -> bool:
        """Count a comparator run of `turn_ns`, and the CPU time of the VM's disk requests since the last one, against
        the guest's share of the server thread. Return whether the guest keeps delaying others.
        """
        before_ns, self._disk_ns = self._disk_ns, overlay.cpu_ns if (overlay := instance.overlay) else self._disk_ns
        threads_ns = self._disk_ns - before_ns
        return self._guests.serves_others(self._uuid) and self._shares.charge(self._uuid, turn_ns, threads_ns)

    def _next_result(self) -> NextEvent:
        """Return an event for the next unreported result of comparing the two VMs' output: a match, a divergence or a
        failure. Return None if there is none.
        """
        instance, comparator, base = self._instance, self._comparator, self.machine.base
        if self.machine.phase is not colo.VmPhase.COMPARING:
            return None
        assert instance is not None and comparator is not None and base is not None  # noqa: PT018
        disks, overlay = self._worker.disks, instance.overlay
        if error := disks.overlay_log_error:  # further output acks would confirm writes that a power failure loses
            return colo.VmFailed(error)
        if not self.machine.ready:
            return None
        if comparator.matched > self._acked_frames and comparator.output_epoch is not None and self._feed:
            self._acked_frames = comparator.matched
            return ev.OutputMatched(self._feed[1].session, base, comparator.output_epoch, self._acked_frames)
        if self.report.divergence is not None:
            return None
        full = overlay is not None and (overlay.fill >= OVERLAY_LEVEL or disks.overlay_log_full)
        cause = comparator.divergence or (Divergence.OVERLAY_FULL if full else None)
        return colo.Diverged(cause) if cause else None

    def _reset_comparator(self) -> None:
        assert self._instance is not None, "it has been opened"
        self._comparator = Comparator(self._instance.vm.parse, has_time=self._slice.has_time)

    def _watch(self, fd: int | None) -> None:
        if fd != self._watched_fd:
            if self._watched_fd is not None:
                self._events.unwatch(self._watched_fd)
            if fd is not None:
                self._events.watch(fd, VmReadable())
            self._watched_fd = fd

    def _stop_comparison(self) -> None:
        self._watch(None)
        if self._comparator is not None:
            self._comparator.stop()

    # ------------------------------------------------------------ events and instructions

    def handle(self, event: colo.VmEvent) -> NextEvent:
        """Pass an event to the VM's machine, execute its instructions, and report a new state to the primary."""
        result: NextEvent = None
        for instruction in self.machine.handle(event):
            assert result is None, "an instruction with an immediate result must be the last of its batch"
            result = self._execute(instruction)
        if result is None:  # otherwise the state is about to change again
            self._update_report(requested=isinstance(event, colo.VmRequested))
        return result or self._next_result()

    def _update_report(self, *, requested: bool) -> None:
        before, report = self.report, self.machine.report()
        if report.lost and not before.lost:
            self._lost_since_ns = self._clock()
        if report.problem and report.problem != before.problem:
            log.warning("%s: %s", self._uuid, report.problem.message)
        self.report = report
        if self.machine.attempt is not None and (requested or report != before):
            self._connections.send(report)

    def _execute(self, step: colo.VmInstruction) -> NextEvent:
        instance = self._instance
        match step:
            case colo.OpenVm() | colo.RollBack() if shortage := self._guests.check_vm_memory():
                # No output depends on the VM before a rollback, so it can give its memory to a later replica.
                self._jobs.put_when_done(colo.VmFailed(shortage))
            case colo.OpenVm():
                self._replica_jobs.submit(self._open)
            case colo.RollBack():
                assert instance is not None, "it has been opened"
                self._rollback_started_ns = self._clock()
                self._jobs.submit(_roll_back, instance)
            case colo.StartComparison(base):
                self._acked_frames = 0
                return self._take_turn(lambda comparator: comparator.start(base))
            case colo.StopComparison():
                self._stop_comparison()
            case colo.PauseVm():
                assert instance is not None, "it has been compared"
                self._jobs.submit(self._pause, instance)
            case colo.ReportEnd(text):
                return ev.SecondaryVmEnded(text, has_disks=self._worker.disks.retained_overlay is not None)
            case colo.CloseVm():
                self._instance = self._comparator = self._feed = None
                if instance is not None:
                    instance.interrupt()
                    self._jobs.submit(instance.close)
                self._jobs.put_when_done(colo.VmClosed())
            case _:
                assert_never(step)
        return None

    def _open(self) -> VmCreated | colo.VmFailed:
        try:
            return VmCreated(self._worker.open_vm())
        except (CheckpointdError, OSError) as error:
            return colo.VmFailed(str(error))
        except Exception as error:  # noqa: BLE001 - logged
            log_bug(self._uuid)
            return colo.VmFailed(repr(error))

    def on_created(self, instance: VmInstance) -> NextEvent:
        self._instance, self._disk_ns = instance, 0
        self._reset_comparator()
        return colo.VmOpened()

    def _pause(self, instance: VmInstance) -> None:
        try:
            instance.pause()
        except CheckpointdError as error:  # a failover pauses it again, and tick() detects its end
            log.debug("%s: Cannot pause the secondary VM: %s", self._uuid, error)


def _roll_back(instance: VmInstance) -> colo.RolledBack | colo.VmFailed:
    try:
        return colo.RolledBack(instance.rollback())
    except CheckpointdError as error:
        return colo.VmFailed(str(error))
