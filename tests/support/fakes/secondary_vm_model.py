"""A secondary VM for the models of the secondary's state machine. It drives the real SecondaryVmMachine.

The invariant: whatever is promoted has produced all output that could have been released, unless an operator has
accepted the loss.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from checkpointd.secondary.colo import machine as colo
from checkpointd.secondary.machine import SecondaryMachine
from checkpointd.secondary.machine import events as ev


class VmModel:
    """The VM of one secondary process. Call check() for each instruction of `replica`, and follow() after each
    event.
    """

    def __init__(
        self,
        replica: SecondaryMachine,
        feed: Callable[[ev.SecondaryEvent], None],
        reached: Counter[str],
        *,
        disks: bool,
    ) -> None:
        """`feed` passes an event to `replica`. `reached` counts the outcomes of promotions."""
        self.disks = disks  # the guest has any
        self.replica = replica
        self.machine = colo.SecondaryVmMachine(replica)
        self.jobs: list[colo.VmInstruction] = []
        self.alive = False
        self.base: int | None = None  # None also during a rollback
        self.comparing = False
        self.acked: int | None = None  # the last acked epoch
        self.exposed = False  # output may have been released that `acked` does not cover, and only this VM has produced
        self.loss_reported = False  # of the exposed VM of a guest without disks
        self.loss_accepted = False  # by an operator, after that report
        self.merged = False  # the volumes may have the VM's writes
        self.destroyed = False  # the exposed VM, after its end. Only its overlay remains
        self._feed = feed
        self._reached = reached

    # ------------------------------------------------------------ what the world does

    def request(self, attempt: int) -> None:
        self._handle(colo.VmRequested(attempt))

    def follow(self) -> None:
        self._handle(colo.ReplicaChanged())

    def finish_job(self, *, good: bool = True) -> None:
        match self.jobs.pop(0) if self.jobs else None:
            case colo.OpenVm() if good:
                self._handle(colo.VmOpened())
            case colo.RollBack() if good and (epoch := self.replica.session.replica_epoch):
                self.alive, self.base = True, epoch  # its commit may not have been reported yet
                self._handle(colo.RolledBack(epoch))
            case colo.OpenVm() | colo.RollBack():
                self._handle(colo.VmFailed("no memory"))
            case colo.CloseVm():
                self.alive, self.base = False, None
                self._handle(colo.VmClosed())

    def run_and_match(self, attempt: int) -> None:
        self.request(attempt)
        while self.jobs:
            self.finish_job()
        self.match()

    def match(self) -> None:
        """Report matching output, also of a VM that is not compared: the guest's machine alone must refuse that."""
        if self.base is not None and self.alive and self.replica.session.number is not None:
            may_ack_output = (
                self.replica.may_ack_output and self.base == self.replica.committed and not self.replica.pending
            )
            if self.comparing or not may_ack_output:
                self._feed(ev.OutputMatched(self.replica.session.number, self.base, 1, 1))

    def end(self, *, noticed: bool) -> None:
        self.alive = False
        if noticed and self.machine.is_watched:
            self._handle(colo.VmFailed("it has crashed", ended=True))
            self.loss_reported = self.exposed and not self.disks

    def flush(self, step: ev.StoreClaim) -> bool:
        """Execute the disk flush of `step`. Return False if that has found the VM ended."""
        if not step.secondary_vm or self.merged:
            return True
        if self.alive or self.disks:
            self.merged = True
            return True
        self.loss_reported = self.exposed
        self._feed(ev.SecondaryVmEnded("it has crashed"))
        return False

    def loses_memory(self, step: ev.StartGuest) -> bool:
        """Return whether this start fails because the VM has ended."""
        if not step.secondary_vm or self.alive:
            return False
        self._reached["memory lost"] += 1
        self.exposed = False
        return True

    def started(self) -> None:
        self.exposed = False

    # ------------------------------------------------------------ what it checks

    def check(self, step: ev.Instruction) -> None:
        match step:
            case ev.SendAck(epoch, _, True):
                self.acked = epoch
                self.supersede()
            case ev.DropReplica() | ev.InvalidateEpoch():
                self.acked = None
                self.supersede()
            case ev.SendOutputAck(base):
                assert base == self.base == self.acked, "an output ack across a checkpoint"
                assert not self.loss_reported, "another VM has matched more than this one"
                assert not self.merged
                assert not self.destroyed
                self.exposed = True
            case ev.FencePeer():
                assert not self.loss_reported, "stopped the only guest that has the released output"
            case ev.StoreClaim(secondary_vm=True):
                assert self.exposed
            case ev.StoreClaim():
                assert not self.exposed or self.loss_accepted, "claimed with a checkpoint older than released output"
                assert not (self.exposed and step.complete), "the copy with the released output becomes an ancestor"
            case ev.StartGuest(epoch, secondary_vm=True):
                assert self.exposed
                assert epoch == self.acked, "promoted an obsolete VM"
                assert epoch == self.base or (self.destroyed and self.disks), "promoted an obsolete VM"
                assert self.merged, "promoted a VM without its disk writes"
                self._reached["disks" if self.destroyed else "vm"] += 1
            case ev.StartGuest():
                assert not self.exposed or self.loss_accepted, "promoted a checkpoint older than released output"
                assert not self.merged, "promoted a checkpoint on later disks"
                self._reached["forced checkpoint" if self.exposed else "checkpoint"] += 1

    def supersede(self) -> None:
        self.exposed = self.loss_reported = self.loss_accepted = self.merged = self.destroyed = False

    def _handle(self, event: colo.VmEvent) -> None:
        for step in self.machine.handle(event):
            match step:
                case colo.StartComparison(base):
                    assert base == self.base == self.acked
                    assert not self.comparing
                    self.comparing = True
                case colo.StopComparison():
                    assert self.comparing
                    self.comparing = False
                case colo.ReportEnd(text):
                    assert not self.merged, "the checkpoint no longer belongs to the volumes"
                    self.destroyed = self.exposed
                    self._feed(ev.SecondaryVmEnded(text, self.disks))
                case colo.RollBack() | colo.CloseVm() | colo.OpenVm():
                    assert not (self.exposed and self.alive), "destroyed the copy to promote"
                    assert not self.comparing
                    assert isinstance(step, colo.CloseVm) or not self.jobs
                    self.base = None
                    self.jobs.append(step)
        assert not self.comparing or (self.replica.may_ack_output and self.base == self.acked)
