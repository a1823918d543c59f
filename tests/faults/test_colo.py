"""COLO mode from end to end, and its planted bugs. The clients' checks or the replay oracle must detect each bug, and
the same scenario must pass without it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from checkpointd.hypervisor.embedded import secondary_vm
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedRestorer
from checkpointd.hypervisor.embedded.secondary_vm import EmbeddedSecondaryVm
from checkpointd.primary.colo import policy
from checkpointd.primary.colo.pending_output import WaitingFrames
from checkpointd.primary.machine.events import CheckpointRequested
from checkpointd.primary.machine.scheduler import Trigger
from checkpointd.secondary.colo.comparator import Comparator
from checkpointd.secondary.guest import colo_driver as vm_driver
from checkpointd.secondary.guest.worker import ReplicaWorker
from checkpointd.secondary.machine.states import SessionState
from checkpointd.util import failpoints
from deploy.demos.kv import KvChecker, KvClient, KvReply
from deploy.demos.proof import prove_guest
from tests.support.chaos.colo_kills import VM_AND_MACHINE, VM_ONLY, run_plan, steady
from tests.support.chaos.kill_plans import ENGINE, GUEST, MACHINE, SECONDARY_ONLY, Plan, during_failover
from tests.support.harness.processes import until
from tests.support.oracles.kv_history import read_input_logs, surviving_history, unexplained_replies
from tests.support.rigs.kv_clients import RecordingTransport
from tests.support.rigs.pair import LIMIT, MS, Pair

pytestmark = pytest.mark.slow

planted_or_not = pytest.mark.parametrize("planted", [False, True], ids=["sound", "planted"])
HOUR = 3_600_000 * MS


class Colo:
    """A guest in COLO mode with one checked client. Only a divergence or checkpoint() causes a checkpoint."""

    def __init__(self, pair: Pair, disk: int = 0) -> None:
        self.pair = pair
        self.guest, self.secondary = pair.guest("kv:16@10", disk=disk), pair.secondary()
        self.engine = pair.engine(self.guest, self.secondary, mode="colo", max_interval=HOUR)
        self.engine.wait("protected")
        self.driver = self.secondary.driver(self.guest)
        self.transport = RecordingTransport(self.guest.address)
        self.client = KvClient(self.transport, "client", timeout=LIMIT)
        self.checker = KvChecker()
        until(lambda: self.engine.service._machine.scheduler.interval_ns == HOUR, "the end of periodic checkpoints")
        self.checkpoint()  # one that the packet feed includes
        self.wait_for_rollback()

    @property
    def status(self) -> Any:
        return self.engine.service.status().colo

    def checkpoint(self) -> int:
        """Take a checkpoint, and return its epoch."""
        epoch = self.engine.epoch
        self.engine.service._events.put(CheckpointRequested(Trigger.OUTPUT_LATE))
        until(lambda: self.engine.epoch > epoch, "a checkpoint")
        return epoch

    def wait_for_rollback(self) -> None:
        vm = self.driver._colo.machine
        until(lambda: vm.ready and vm.base == self.engine.epoch - 1, "the rollback to the last checkpoint")

    def request(self, verb: str, key: str = "") -> KvReply:
        reply = self.client.request(*filter(None, (verb, key)))
        self.checker.answer(verb, key, "", reply)
        return reply

    def fail_over(self) -> str:
        """Kill the primary VM. Return what the checks find wrong with the promoted guest."""
        self.guest.kill()
        self.secondary.expire(self.guest, "active")
        self.request("get", "n")
        history = surviving_history(read_input_logs(self.guest.logs))
        found = [*self.checker.violations, *unexplained_replies(self.transport.seen, history)]
        return "; ".join(filter(None, [*found, prove_guest(self.guest.run_dir, self.guest.info.domid).difference]))

    @property
    def vm(self) -> Any:
        instance = self.driver._colo._instance
        assert instance is not None
        return instance.vm


@pytest.fixture
def start(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Colo]]:
    """Creates a Colo. A busy machine causes neither a checkpoint nor a fallback."""
    monkeypatch.setattr(Comparator, "tick", lambda *_: None)  # a descheduled primary VM has not diverged
    monkeypatch.setattr(policy, "FIRST_BACKOFF_NS", HOUR)
    monkeypatch.setattr(policy.ColoPolicy, "late_at", lambda _, since: since + HOUR)
    made: list[Colo] = []

    def make(**options: int) -> Colo:
        made.append(Colo(pair, **options))
        return made[-1]

    yield make
    for colo in made:
        colo.transport.close()


def assert_detected(found: str, planted: bool, symptom: str) -> None:
    assert symptom in found if planted else not found, found or "the planted bug was not found"


# -------------------------------------------------------------------- from end to end


@pytest.mark.representative
def test_matching_output_needs_no_checkpoint_and_a_divergence_needs_one(start: Callable[..., Colo]) -> None:
    colo = start(disk=1 << 20)
    epoch, vm_pid = colo.engine.epoch, colo.vm._process.pid
    for verb in ("incr", "save") * 10:
        colo.request(verb, "n")
    assert colo.engine.epoch == epoch, (colo.engine.service.status().early_epochs, colo.status)
    assert colo.secondary.status(colo.guest).copy_to_promote == "secondary-vm"

    colo.request("random")
    colo.wait_for_rollback()
    assert colo.engine.epoch == epoch + 1
    until(lambda: colo.status.divergences == {"payload": 1}, "the divergence in the status")
    until(lambda: colo.status.released_by_comparison >= 20, "the releases in the status")

    colo.request("incr", "n")
    colo.request("save", "n")
    assert colo.fail_over() == ""
    assert colo.pair.promoted(colo.guest).host.pid == vm_pid


def test_frequent_divergences_cause_a_fallback_to_remus(
    start: Callable[..., Colo], monkeypatch: pytest.MonkeyPatch
) -> None:
    colo = start()
    monkeypatch.setattr(policy, "WINDOW_INTERVALS", 1)
    monkeypatch.setattr(policy, "MAX_CHECKPOINT_SHARE", 1e-6)  # any checkpoint is too many
    until(lambda: colo.request("random") and colo.status.fallbacks, "the fallback")
    assert colo.request("incr", "n").value == "1"
    assert colo.fail_over() == ""


PLANS = [
    steady("secondary-vm.restored", MACHINE, 38),
    steady("primary.diverged", ENGINE, 38),  # the VM stays the copy to promote across a lost engine
    steady("secondary.after-output-ack", VM_ONLY, 38),
    steady("secondary.after-output-ack", VM_AND_MACHINE, 38),
    during_failover("disk.merge-committed", GUEST, SECONDARY_ONLY, 38),
    during_failover("secondary.after-fence", MACHINE, VM_ONLY, 38),
]


@pytest.mark.representative
@pytest.mark.parametrize("plan", PLANS, ids=str)
def test_kill_in_colo_mode_violates_no_guarantee(plan: Plan, short_tmp_path: Path) -> None:
    report = run_plan(plan, short_tmp_path)
    assert not report.violations, "\n".join(report.violations)
    assert report.replies > 0


# -------------------------------------------------------------------- planted bugs


@planted_or_not
def test_output_ack_across_a_checkpoint_is_detected(
    start: Callable[..., Colo], planted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The old VM matches a write after a checkpoint, which is then acknowledged and promoted without that write."""
    colo = start()
    on_checkpoint = Comparator._checkpoint

    def continuing(self: Comparator, epoch: int, closed: int) -> None:
        on_checkpoint(self, epoch, closed)
        self._begin(closed)

    if planted:
        monkeypatch.setattr(Comparator, "_checkpoint", continuing)
        monkeypatch.setattr(WaitingFrames, "output_acked", lambda *_: True)  # the primary checks the same rule
    colo.engine.gate.hold(lambda _: True)
    epoch = colo.checkpoint()
    if planted:
        colo.request("incr", "n")
    else:
        colo.transport.send(b"other 1 incr n")
        until(lambda: colo.engine.domain.output.stats().buffered_packets, "a buffered reply")
        colo.checker.timed_out("incr", "n")
    failpoints.arm("secondary.before-rollback=fail")  # the next VM would repeat the write
    colo.engine.gate.hold(lambda header: header.epoch > epoch)
    until(lambda: colo.engine.acked == epoch, "the ack")
    assert colo.transport.receive(0) is None or planted
    assert_detected(colo.fail_over(), planted, "an answered write vanished")


@planted_or_not
def test_ack_that_keeps_the_old_vm_as_the_copy_to_promote_is_detected(
    start: Callable[..., Colo], planted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The checkpoint releases the primary VM's random number, but the VM that has drawn another one is promoted."""
    colo = start()
    colo.request("incr", "n")
    if planted:
        monkeypatch.setattr(SessionState, "supersede_vm", lambda _: None)
        monkeypatch.setattr("checkpointd.secondary.machine.invariants.violation", lambda _: None)
    colo.request("random")
    assert_detected(colo.fail_over(), planted, "but it consumed")


@planted_or_not
def test_rollback_that_omits_the_vms_dirty_pages_is_detected(
    start: Callable[..., Colo], planted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each VM stores a random number in another page, so no epoch includes the secondary VM's page."""
    colo = start()
    if planted:
        pause = EmbeddedSecondaryVm._pause
        monkeypatch.setattr(EmbeddedSecondaryVm, "_pause", lambda self: bytes(len(pause(self))))
        monkeypatch.setattr(secondary_vm, "AUDIT_PAGES", 0)
    for _ in range(8):  # the primary VM may write to the same page by chance
        colo.request("random")
        colo.wait_for_rollback()
    colo.request("incr", "n")
    assert_detected(colo.fail_over(), planted, "pages different")


@planted_or_not
def test_promotion_of_an_obsolete_vm_is_detected(
    start: Callable[..., Colo], planted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The primary dies between an ack and the rollback, and the failover promotes the VM because it exists."""
    colo = start()
    failed_over, roll_back, promote = threading.Event(), vm_driver._roll_back, ReplicaWorker.start

    def eager(self: ReplicaWorker, term: int, *, secondary_vm: bool, may_boot: bool) -> Any:
        assert self.flush_vm_disks() is None
        return promote(self, term, secondary_vm=True)

    monkeypatch.setattr(vm_driver, "_roll_back", lambda vm: failed_over.wait(LIMIT) and roll_back(vm))
    if planted:
        monkeypatch.setattr(ReplicaWorker, "start", eager)
    try:
        colo.request("random")
        assert_detected(colo.fail_over(), planted, "but it consumed")
    finally:
        failed_over.set()


@planted_or_not
def test_leftover_vm_that_is_taken_for_the_guest_is_detected(
    start: Callable[..., Colo], planted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A VM survives the fallback to Remus, and a later failover finds it and starts nothing else."""
    colo = start()
    leftover, close = colo.vm, EmbeddedSecondaryVm.close
    if planted:
        monkeypatch.setattr(EmbeddedSecondaryVm, "close", lambda _: None)
        monkeypatch.setattr(EmbeddedRestorer, "start", lambda _, info, __: leftover.promote(info))
    failpoints.arm("secondary.before-rollback=fail")
    colo.checkpoint()
    until(lambda: colo.status.fallbacks, "the fallback")
    colo.request("incr", "n")
    try:
        assert_detected(colo.fail_over(), planted, "an answered write vanished")
    finally:
        close(leftover)


@pytest.mark.parametrize("ended", [False, True], ids=["at once", "after the end of COLO"])
def test_failover_after_change_to_remus_keeps_output_of_the_secondary_vm(
    start: Callable[..., Colo], ended: bool
) -> None:
    colo = start()
    colo.request("incr", "n")
    if not ended:
        colo.engine.gate.hold(lambda _: True)  # so no checkpoint covers that reply
    colo.engine.reload(mode="remus", max_interval=None)
    until(lambda: colo.status is None if ended else not colo.driver._colo.machine.attempt, "the change of the mode")
    assert colo.fail_over() == ""
