"""Runs one guest's secondary VM: executes the instructions of its state machine, and feeds the comparator.

The driver runs on the server thread, so no OUTPUT_ACK can be sent after the guest's SecondaryMachine has stopped output
acks. Each call handles one batch of frames. Calls that block run on the *rollback* thread, which starts with the first
one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final, assert_never

from checkpointd.daemon.status import SecondaryVmStatus
from checkpointd.devices.net.packet_mirror import decode_records
from checkpointd.secondary.colo import machine as colo
from checkpointd.secondary.colo.comparator import Comparator
from checkpointd.secondary.colo.instance import VmInstance, log_bug
from checkpointd.secondary.guest.context import ServerLink
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine import PROMOTED, SecondaryMachine
from checkpointd.secondary.machine import events as ev
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.jobs import JobThread, ignore_result
from checkpointd.wire import messages
from checkpointd.wire.frames import BytesLike, FrameError, Header, OutputAck
from checkpointd.wire.messages import Divergence, SecondaryVmState
from checkpointd.wire.server import Peer

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import ReplicaMetrics

log = logging.getLogger(__name__)

OVERLAY_LEVEL: Final = 0.5  # share of the disk overlay at which a checkpoint is requested; a full one blocks the VM
# ns after the end of COLO for which a switchover waits for the warm domain. The primary cancels it after 30 s.
SWITCHOVER_DELAY_NS: Final = 20_000_000_000


@dataclass(frozen=True, slots=True)
class GuestAccess:
    """What a SecondaryVmDriver uses of its guest's driver."""

    machine: SecondaryMachine
    handle: Callable[[ev.SecondaryEvent], None]  # passes an event to `machine`
    send: Callable[[messages.FromSecondary], None]  # to the session's primary
    worker: ReplicaWorker
    replica_jobs: JobThread
    metrics: ReplicaMetrics
    publishing: Callable[[], AbstractContextManager[None]]  # see GuestDriver._publishing()


class SecondaryVmDriver:
    """Connects one guest's secondary VM to the packet mirror. A failure here ends only the attempt at COLO."""

    def __init__(
        self,
        uuid: str,
        guest: GuestAccess,
        link: ServerLink,
        clock: Callable[[], int],
        check_memory: Callable[[], str | None],
    ) -> None:
        """`check_memory`: see DriverContext.check_vm_memory."""
        self.machine = colo.SecondaryVmMachine(guest.machine)
        self._uuid = uuid
        self._guest = guest
        self._link = link
        self._clock = clock
        self._check_memory = check_memory
        self._jobs = JobThread(f"rollback-{uuid[:8]}", link.post)
        self._instance: VmInstance | None = None
        self._comparator: Comparator | None = None  # for all rollbacks of `_instance`
        self._watched_fd: int | None = None  # the VM's, while it is compared
        self._mirror: tuple[Peer, Header] | None = None  # the last MIRROR, to whose connection an OUTPUT_ACK goes
        self._acked_frames = 0  # the count of this comparison's last OUTPUT_ACK
        self._interval_ns = 0  # see on_request()
        self._rollback_started_ns = 0
        self._report = self.machine.report()  # the current state
        self._lost_since_ns = 0  # while `_report.lost`
        self._switchover_by_ns = 0  # see delays_switchover

    def status(self) -> SecondaryVmStatus | None:
        """Return the state of the VM; None in Remus mode and after a failover."""
        report, replica = self._report, self._guest.machine
        lost = replica.session.vm_lost
        if replica.state in PROMOTED or not (self.machine.is_active or lost):
            return None
        postponed = report.state is SecondaryVmState.CREATING and not replica.may_ack_output  # none is being built
        return SecondaryVmStatus(
            state=str(SecondaryVmState.NONE if postponed else report.state),
            base=report.base or None,
            rollback_ns=report.rollback_ns or None,
            divergence=report.divergence,
            problem=report.problem,
            lost=lost,
            lost_ns=self._clock() - self._lost_since_ns if lost and report.lost else None,
        )

    # ------------------------------------------------------------ from the guest's driver

    @property
    def delays_switchover(self) -> bool:
        """Whether COLO has just ended, and the warm domain is not back. The guest would be down while it is built."""
        if self._clock() >= self._switchover_by_ns:
            return False
        warm = self._guest.worker.warm()
        building = warm is not None and warm.applied_epoch is None and warm.alarm is None
        return building or self.machine.phase is not colo.VmPhase.NONE

    def on_request(self, attempt: int, interval_ns: int) -> None:
        """Handle a COLO_REQUEST. `interval_ns`: the primary's --interval."""
        self._interval_ns = interval_ns
        if self.machine.attempt and not attempt:
            self._switchover_by_ns = self._clock() + SWITCHOVER_DELAY_NS
        self._handle(colo.VmRequested(attempt), reply=True)

    def follow(self) -> None:
        """Call this after each event of the guest's machine."""
        if self.machine.is_active or self._report.lost:
            self._handle(colo.ReplicaChanged())

    def on_mirror(self, peer: Peer, header: Header, payload: BytesLike) -> None:
        """Handle a MIRROR of the current session. Raises FrameError."""
        try:
            records = [*decode_records(bytes(payload))]
        except ValueError as error:
            raise FrameError("payload", f"is not a series of mirror records: {error}") from None
        if self._comparator is None:
            return
        self._mirror = peer, header
        with self._containing_bugs():
            for record in records:
                self._comparator.record(record)
        self._compare()

    def send_output_ack(self, step: ev.SendOutputAck) -> None:
        """Send an OUTPUT_ACK. If it is lost, the next one or a checkpoint releases its frames."""
        assert self._mirror is not None, "frames have been compared"
        peer, header = self._mirror
        if self._instance is not None and (overlay := self._instance.overlay) is not None:
            self._guest.worker.disks.retain(overlay)
        failpoints.point("secondary.before-output-ack")
        output_ack = OutputAck(step.base, step.output_epoch, step.count)
        self._link.send_bulk(peer, *output_ack.frame(header.session, header.term))
        failpoints.point("secondary.after-output-ack")

    def tick(self) -> None:
        if self._comparator is not None:
            with self._containing_bugs():
                self._comparator.tick(self._clock(), self._interval_ns)
        if self._instance is not None:
            self._check_end()
            self._compare()  # the VM's input queue may have been full

    def interrupt(self) -> None:
        """Pause the VM if it is the copy to promote. Otherwise make a rollback fail soon."""
        if self._instance is None:
            return
        if not self._guest.machine.promotes_vm:
            self._instance.interrupt()
        elif self.machine.phase is colo.VmPhase.COMPARING:
            self._execute(colo.PauseVm())

    def close(self) -> None:
        """Join the rollback thread. Call this after ReplicaWorker.close(), which destroys the VM, or interrupt()."""
        self._jobs.close()
        self._stop_comparison()

    # ------------------------------------------------------------ comparison

    def _on_vm_readable(self) -> None:
        assert self._instance is not None and self._comparator is not None, "it is being compared"  # noqa: PT018
        with self._containing_bugs():
            for interface, data in self._instance.vm.receive():
                self._comparator.vm_output(interface, data)
        self._check_end()
        self._compare()

    def _check_end(self) -> None:
        reason = None
        if self._instance is not None and self.machine.is_watched:
            with self._containing_bugs():
                reason = self._instance.vm.ended()
        if reason:
            self._handle(colo.VmFailed(reason, ended=True))

    def _compare(self) -> None:
        """Pass input to the VM, and report what the comparator has found."""
        instance, comparator, base = self._instance, self._comparator, self.machine.base
        if self.machine.phase is not colo.VmPhase.COMPARING:
            return
        assert instance is not None and comparator is not None and base is not None  # noqa: PT018
        disks, overlay = self._guest.worker.disks, instance.overlay
        if error := disks.overlay_log_error:  # further output acks would confirm writes that a power failure loses
            self._handle(colo.VmFailed(error))
            return
        ready = False
        with self._containing_bugs():
            if instance.vm.ready:
                comparator.deliver(instance.vm.send)
                ready = True
        if not ready:
            return
        if not self.machine.ready:
            duration_ns = self._clock() - self._rollback_started_ns
            self._guest.metrics.rollback(duration_ns)
            self._handle(colo.VmReady(duration_ns))
        if comparator.matched > self._acked_frames and comparator.output_epoch is not None and self._mirror:
            self._acked_frames = comparator.matched
            self._guest.handle(
                ev.OutputMatched(self._mirror[1].session, base, comparator.output_epoch, self._acked_frames)
            )
        if self._report.divergence is None:
            if comparator.divergence:
                self._handle(colo.Diverged(comparator.divergence))
            elif overlay is not None and (overlay.fill >= OVERLAY_LEVEL or disks.overlay_log_full):
                self._handle(colo.Diverged(Divergence.OVERLAY_FULL))

    @contextmanager
    def _containing_bugs(self) -> Iterator[None]:
        """End the attempt at an exception, because the frames of a guest and its clients must not end the daemon."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - logged
            log_bug(self._uuid)
            if self._instance is not None:  # the comparator's state may be corrupt
                self._comparator = Comparator(self._instance.vm.parse)
            self._handle(colo.VmFailed(repr(error)))

    def _start_comparison(self, base: int) -> None:
        assert self._instance is not None and self._comparator is not None, "it has been opened"  # noqa: PT018
        self._acked_frames = 0
        with self._containing_bugs():
            self._comparator.start(base)
            fd = self._instance.vm.fileno()
            self._link.watch(fd, self._on_vm_readable)
            self._watched_fd = fd
        self._compare()

    def _stop_comparison(self) -> None:
        if self._watched_fd is not None:
            self._link.unwatch(self._watched_fd)
            self._watched_fd = None
        if self._comparator is not None:
            self._comparator.stop()

    # ------------------------------------------------------------ events and instructions

    def _handle(self, event: colo.VmEvent, *, reply: bool = False) -> None:
        with self._guest.publishing():
            for instruction in self.machine.handle(event):
                self._execute(instruction)
            before, report = self._report, self.machine.report()
            if report != before:
                if report.lost and not before.lost:
                    self._lost_since_ns = self._clock()
                if report.problem and report.problem != before.problem:
                    log.warning("%s: %s", self._uuid, report.problem.message)
                self._report = report
            if self.machine.attempt is not None and (reply or report != before):
                self._guest.send(report)

    def _execute(self, step: colo.VmInstruction) -> None:
        instance = self._instance
        match step:
            case colo.OpenVm() | colo.RollBack() if shortage := self._check_memory():
                # No output depends on the VM before a rollback, so it can give its memory to a later replica.
                self._jobs.submit(partial(colo.VmFailed, shortage), self._handle)
            case colo.OpenVm():
                self._guest.replica_jobs.submit(self._open, self._on_opened)
            case colo.RollBack():
                assert instance is not None, "it has been opened"
                self._rollback_started_ns = self._clock()
                self._jobs.submit(partial(_roll_back, instance), self._handle)
            case colo.StartComparison(base):
                self._start_comparison(base)
            case colo.StopComparison():
                self._stop_comparison()
            case colo.PauseVm():
                assert instance is not None, "it has been compared"
                self._jobs.submit(partial(self._pause, instance), ignore_result)
            case colo.ReportEnd(text):
                self._guest.handle(
                    ev.SecondaryVmEnded(text, has_disks=self._guest.worker.disks.retained_overlay is not None)
                )
            case colo.CloseVm():
                self._instance = self._comparator = self._mirror = None
                if instance is not None:
                    instance.interrupt()
                self._jobs.submit(instance.close if instance else lambda: None, self._on_closed)
            case _:
                assert_never(step)

    def _open(self) -> VmInstance | colo.VmFailed:
        try:
            return self._guest.worker.open_vm()
        except (CheckpointdError, OSError) as error:
            return colo.VmFailed(str(error))
        except Exception as error:  # noqa: BLE001 - logged
            log_bug(self._uuid)
            return colo.VmFailed(repr(error))

    def _on_opened(self, result: VmInstance | colo.VmFailed) -> None:
        if isinstance(result, VmInstance):
            self._instance, self._comparator = result, Comparator(result.vm.parse)
        self._handle(colo.VmOpened() if isinstance(result, VmInstance) else result)

    def _pause(self, instance: VmInstance) -> None:
        try:
            instance.pause()
        except CheckpointdError as error:  # a failover pauses it again, and tick() detects its end
            log.debug("%s: Cannot pause the secondary VM: %s", self._uuid, error)

    def _on_closed(self, _: None) -> None:
        self._handle(colo.VmClosed())
        if self.machine.phase is colo.VmPhase.NONE and self._guest.machine.committed is not None:
            self._guest.replica_jobs.submit(self._guest.worker.prepare, ignore_result)


def _roll_back(instance: VmInstance) -> colo.RolledBack | colo.VmFailed:
    try:
        return colo.RolledBack(instance.rollback())
    except CheckpointdError as error:
        return colo.VmFailed(str(error))
