"""An unfit owner in the primary's state machine: when it yields, and that it keeps the better copy."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from checkpointd.ha.ownership import LastYield, Ownership
from checkpointd.hypervisor.base import EndReason
from checkpointd.primary.machine import PrimaryMachine, PrimaryState
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.problems import DEVICE_MODEL_STALLED
from checkpointd.primary.machine.scheduler import Fixed
from checkpointd.primary.machine.yield_policy import CONFIRMATION_NS, FIRST_RETRY_NS, YieldPolicy
from checkpointd.util.fitness import FIT, NO_EVIDENCE, UNKNOWN, Evidence, Fault, Fitness, Resource
from checkpointd.util.problem import Problem
from tests.support.rigs.primary_machine import BASE, MS, kinds, protected, send_next

CAUSE = Problem("volume-error", "The cause.")
NO_STORAGE = replace(FIT, storage=Evidence.of(CAUSE))
NO_STATE = replace(FIT, state_directory=Evidence.of(CAUSE))
NO_NETWORK = replace(FIT, client_network=Evidence.of(CAUSE))
NO_QEMU = replace(FIT, device_model=Evidence.of(CAUSE))
DUE = CONFIRMATION_NS
HOUR = 3_600_000 * MS


def unfit(own: Fitness, peer: Fitness = FIT, **changes: Any) -> PrimaryMachine:
    """Return a protected machine with this evidence since time 0. No periodic checkpoint is due."""
    machine = protected(interval=Fixed(HOUR), disks=True, **changes)
    assert machine.handle(e.FitnessChanged(own, peer), 0) == []
    return machine


def tick(machine: PrimaryMachine, now: int, **fields: Any) -> list[type]:
    return kinds(machine.handle(e.Tick(now, **fields), now))


@pytest.mark.parametrize("own", [NO_STORAGE, NO_STATE, NO_NETWORK])
def test_lasting_fault_hands_over_the_acked_epoch_and_reports_the_cause(own: Fitness) -> None:
    machine = unfit(own)
    epoch = machine.acked_epoch or 0
    assert tick(machine, DUE - 1) == []
    assert tick(machine, DUE) == [e.Warn, e.SendSwitchoverRequest]
    assert machine.handle(e.SwitchoverAnswered(None), DUE) == [e.StoreHandover(epoch, own.fault)]
    assert machine.handle(e.HandoverStored(epoch), DUE)[-1] == e.SendHandover(epoch, own.fault)
    assert kinds(machine.handle(e.HandoverCompleted(), DUE)) == [e.Exit]
    assert CAUSE.message in str(machine.reason)


def test_yield_after_an_io_error_awaits_the_epoch_in_flight_and_captures_no_other() -> None:
    machine, now = protected(), 100 * MS + DUE
    machine.handle(e.FitnessChanged(FIT, FIT), 0)
    last = send_next(machine)
    assert machine.handle(e.VolumeFailed(CAUSE), 100 * MS) == []
    assert tick(machine, now) == [e.QueryMissing, e.Warn, e.SendSwitchoverRequest]
    assert machine.handle(e.SwitchoverAnswered(None), now) == []
    assert machine.handle(e.Acked(last.epoch, 0), now)[-1] == e.StoreHandover(last.epoch, NO_STORAGE.fault)


@pytest.mark.parametrize(
    ("own", "peer", "lossless", "why"),
    [
        (NO_EVIDENCE, FIT, True, "None"),
        (NO_NETWORK, NO_STATE, True, "unfit too"),
        (NO_STATE, replace(FIT, storage=UNKNOWN), True, "has not confirmed"),
        (NO_NETWORK, FIT, False, "--unsafe-output"),
    ],
)
def test_yield_without_its_evidence_does_not_start(own: Fitness, peer: Fitness, lossless: bool, why: str) -> None:
    machine = unfit(own, peer, lossless_failover=lossless)
    assert tick(machine, 20 * DUE) == []
    assert why in str(machine.yield_obstacle)


@pytest.mark.parametrize("change", [e.FitnessChanged(FIT, FIT), e.FitnessChanged(NO_NETWORK, NO_NETWORK)])
def test_change_of_evidence_before_the_handover_cancels_the_yield(change: e.FitnessChanged) -> None:
    machine = unfit(NO_NETWORK)
    tick(machine, DUE)
    assert kinds(machine.handle(change, DUE)) == [e.Warn]
    assert machine.handle(e.SwitchoverAnswered(None), DUE) == []


def test_yield_that_the_standby_refuses_is_reported_and_retried() -> None:
    machine = unfit(NO_NETWORK)
    tick(machine, DUE)
    assert kinds(machine.handle(e.SwitchoverAnswered(Problem("no-quorum", "No etcd.")), DUE)) == [e.SwitchoverFailed]
    assert "No etcd." in str(machine.yield_obstacle)
    assert e.SendSwitchoverRequest in tick(machine, DUE + FIRST_RETRY_NS)


@pytest.mark.parametrize("last", Resource)
@pytest.mark.parametrize("own", [NO_NETWORK, NO_STORAGE, NO_QEMU])
@pytest.mark.parametrize("peer", [FIT, replace(FIT, storage=UNKNOWN)])
def test_guest_that_cannot_serve_yields_to_any_standby_that_responds(
    last: Resource, own: Fitness, peer: Fitness
) -> None:
    policy = YieldPolicy(replace(BASE, hold_down_ns=HOUR), LastYield(last, 0))
    policy.fitness_changed(own, peer)
    policy.update(0, disconnected=False)
    assert (policy.obstacle(DUE, has_replica=True) is None) == peer.ok, "its storage may hang"
    policy.storage_polled(waiting=False, peer_responds=True)
    assert policy.obstacle(DUE, has_replica=True) is None


@pytest.mark.parametrize(
    ("last", "own", "held"),
    [(Resource.STORAGE, FIT, True), (Resource.CLIENT_NETWORK, FIT, False), (Resource.CLIENT_NETWORK, NO_STATE, True)],
)
def test_hold_down_delays_a_repeated_stall_and_a_fault_of_the_state_directory(
    last: Resource, own: Fitness, held: bool
) -> None:
    policy = YieldPolicy(replace(BASE, hold_down_ns=HOUR), LastYield(last, 0))
    policy.fitness_changed(own, FIT)
    policy.storage_polled(waiting=own == FIT, peer_responds=True)
    policy.update(0, disconnected=False)
    assert (policy.obstacle(HOUR - 1, has_replica=True) is not None) == held
    assert policy.obstacle(HOUR, has_replica=True) is None


def test_stall_is_not_held_down_by_a_lesser_fault() -> None:
    policy = YieldPolicy(replace(BASE, hold_down_ns=HOUR), LastYield(Resource.CLIENT_NETWORK, 0))
    policy.fitness_changed(NO_STATE, FIT)
    policy.device_model_polled(waiting=True)
    policy.update(0, disconnected=False)
    assert policy.obstacle(DUE, has_replica=True) is None


def test_hold_down_of_an_earlier_boot_is_ignored() -> None:
    record = Ownership("", last_yield=LastYield(Resource.STORAGE, HOUR, "first"))
    assert (record.yield_since_boot("first"), record.yield_since_boot("second")) == (record.last_yield, None)


@pytest.mark.parametrize(("own", "step"), [(NO_STORAGE, e.StoreHandover), (NO_NETWORK, e.Checkpoint)])
def test_requested_switchover_skips_the_last_checkpoint_only_on_failed_storage(own: Fitness, step: type) -> None:
    machine = unfit(own)
    machine.handle(e.SwitchoverRequested(), MS)
    assert kinds(machine.handle(e.SwitchoverAnswered(None), MS)) == [step]


@pytest.mark.parametrize(
    "event",
    [
        e.Tick(100 * DUE, waiting_ns=4 * HOUR),
        e.VolumeFailed(CAUSE),
        e.Unprotectable(CAUSE),
        e.GuestEnded(EndReason.CRASH),
        e.GuestEnded(EndReason.REBOOT),
        e.StopRequested(),
        e.PeerShutdownRequested(),
    ],
    ids=repr,
)
def test_failed_storage_keeps_the_replica_even_if_its_storage_has_failed_too(event: e.PrimaryEvent) -> None:
    ending = {e.SendInvalidate, e.SendEnd, e.CaptureDisks}  # the last writes precede END
    for peer in (NO_EVIDENCE, NO_NETWORK, NO_STORAGE):
        steps = unfit(NO_STORAGE, peer).handle(event, 100 * DUE)
        assert not ending & set(kinds(steps))


def test_error_of_storage_that_has_recovered_ends_a_replica_on_failed_storage() -> None:
    machine = unfit(FIT, NO_STORAGE)
    assert e.SendInvalidate in kinds(machine.handle(e.VolumeFailed(CAUSE), 100 * DUE))


@pytest.mark.parametrize(
    ("ticks", "moves"),
    [
        ([(True, True), (True, True), (True, True)], True),
        ([(True, False), (True, False), (True, False)], False),
        ([(True, True), (True, False), (True, True)], False),
        ([(True, True), (False, True), (True, True)], False),
    ],
    ids=["hung", "both hang", "the standby's report is late", "slow"],
)
def test_waiting_guest_moves_only_to_storage_that_responds(ticks: list[tuple[bool, bool]], moves: bool) -> None:
    machine = unfit(FIT)
    for now, (waiting, responds) in zip((0, DUE - 1, DUE), ticks, strict=True):
        steps = tick(machine, now, storage_waiting=waiting, peer_storage_responds=responds)
        assert (e.SendSwitchoverRequest in steps) == (moves and now == DUE)


def test_waiting_storage_postpones_the_output_delay_limit() -> None:
    machine = unfit(FIT)
    assert tick(machine, DUE, waiting_ns=4 * HOUR, storage_waiting=True) == []
    assert e.SendInvalidate in tick(machine, 2 * DUE, waiting_ns=4 * HOUR)


def test_resync_from_failed_storage_starts_only_after_its_recovery() -> None:
    machine = unfit(NO_STORAGE)
    machine.handle(e.ReplicaRejected("audit"), 0)
    assert e.CaptureDisks not in kinds(
        machine.handle(e.HelloAcked(same_process=True, has_image=False, has_replica=False), 0)
    )
    assert (tick(machine, HOUR), machine.state) == ([], PrimaryState.SYNCING)
    assert kinds(machine.handle(e.FitnessChanged(FIT, FIT), HOUR)) == [e.CaptureDisks]


def test_storage_that_fails_during_a_resync_keeps_that_epoch_from_the_replica() -> None:
    machine = unfit(FIT)
    assert e.CaptureDisks in kinds(machine.handle(e.WriteLogOverflow(), 0))
    machine.handle(e.Staged(0, 0, to_copy=1), 0)
    machine.handle(e.FitnessChanged(NO_STORAGE, FIT), 0)
    assert tick(machine, DUE) == [e.Warn, e.SendSwitchoverRequest]


def test_guest_that_has_powered_off_is_not_yielded_during_its_last_writes() -> None:
    machine = unfit(NO_NETWORK)
    assert kinds(machine.handle(e.GuestEnded(EndReason.POWEROFF), DUE)) == [e.CaptureDisks]


def test_yield_leaves_volumes_guarded_whose_writes_may_have_been_confirmed_without_an_ack() -> None:
    machine = unfit(NO_NETWORK)
    for event in (e.Tick(DUE), e.SwitchoverAnswered(None), e.HandoverStored(machine.acked_epoch or 0)):
        machine.handle(event, DUE)
    (end,) = machine.handle(e.HandoverCompleted(), DUE)
    assert isinstance(end, e.Exit)
    record = Ownership("", unbuffered=True)
    assert end.status.apply_to(record) == record.superseded()


def hands_over(machine: PrimaryMachine, now: int) -> bool:
    """Return whether a yield starts now, and completes once the standby has agreed."""
    requested = e.SendSwitchoverRequest in tick(machine, now)
    return requested and kinds(machine.handle(e.SwitchoverAnswered(None), now)) == [e.StoreHandover]


@pytest.mark.parametrize("end", [EndReason.CRASH, EndReason.REBOOT])
@pytest.mark.parametrize("hangs", [True, False])
def test_guest_that_ends_with_a_request_in_flight_keeps_its_replica_until_the_result(
    end: EndReason, hangs: bool
) -> None:
    machine, waiting = unfit(FIT), e.GuestEnded(end, storage_waiting=True)
    assert machine.handle(waiting, 0) == []
    assert (tick(machine, HOUR, storage_waiting=True), machine.awaits_storage) == ([], True)
    if hangs:
        assert machine.handle(e.FitnessChanged(NO_STORAGE, FIT), HOUR) + machine.handle(waiting, HOUR) == []
        assert hands_over(machine, HOUR + DUE)
    else:
        assert kinds(machine.handle(e.GuestEnded(end), HOUR)) == [e.CaptureDisks]


def test_error_during_the_last_writes_of_a_crashed_guest_yields() -> None:
    machine, crash = unfit(FIT), e.GuestEnded(EndReason.CRASH)
    assert kinds(machine.handle(crash, 0)) == [e.CaptureDisks]
    assert machine.handle(e.VolumeFailed(CAUSE), 0) + machine.handle(crash, 0) == []
    assert hands_over(machine, DUE)


@pytest.mark.parametrize("obstacle", [None, e.FitnessChanged(FIT, NO_NETWORK), e.ReplicaDropped(epoch=99)])
def test_brief_storage_fault_during_a_resync_moves_the_guest_or_continues(obstacle: e.PrimaryEvent | None) -> None:
    machine = unfit(FIT)
    for event in (e.WriteLogOverflow(), e.Staged(0, 0, to_copy=1), e.FitnessChanged(NO_STORAGE, FIT)):
        machine.handle(event, 0)
    assert machine.handle(e.FitnessChanged(FIT, FIT), DUE // 2) == []
    if obstacle:
        assert e.CaptureDisks in kinds(machine.handle(obstacle, DUE))
    else:
        assert hands_over(machine, DUE)


@pytest.mark.parametrize("own", [NO_STORAGE, NO_STATE, NO_NETWORK])
def test_brief_faults_outside_a_resync_move_nothing(own: Fitness) -> None:
    machine = unfit(FIT)
    for step in range(20):
        assert machine.handle(e.FitnessChanged(FIT if step % 2 else own, FIT), step * (DUE - 1)) == []


def test_second_fault_needs_its_own_confirmation() -> None:
    """Storage that both hosts use fails during a hold-down, and the standby has not probed it yet."""
    policy = YieldPolicy(replace(BASE, hold_down_ns=HOUR), LastYield(Resource.CLIENT_NETWORK, 0))
    policy.fitness_changed(NO_NETWORK, FIT)
    policy.update(0, disconnected=False)
    policy.fitness_changed(replace(NO_NETWORK, storage=NO_STORAGE.storage), FIT)
    policy.update(DUE, disconnected=False)
    assert policy.obstacle(2 * DUE - 1, has_replica=True)
    assert policy.obstacle(2 * DUE, has_replica=True) is None


def test_flapping_storage_does_not_postpone_the_yield_for_a_lasting_fault() -> None:
    machine = unfit(NO_NETWORK)
    for own in (replace(NO_NETWORK, storage=NO_STORAGE.storage), NO_NETWORK):
        machine.handle(e.FitnessChanged(own, FIT), DUE - 1)
    assert hands_over(machine, DUE)


def test_full_run_directory_keeps_the_better_replica_and_the_yield_is_retried() -> None:
    machine = unfit(FIT)
    machine.handle(e.VolumeFailed(CAUSE), 0)
    assert hands_over(machine, DUE)
    assert kinds(machine.handle(e.HandoverNotStored(CAUSE), DUE)) == [e.SwitchoverFailed]
    assert hands_over(machine, DUE + FIRST_RETRY_NS)


def test_lost_device_model_hands_over_the_acked_epoch_at_once() -> None:
    machine = unfit(FIT)
    assert kinds(machine.handle(e.FitnessChanged(NO_QEMU, FIT), 0)) == [e.Warn, e.SendSwitchoverRequest]
    assert machine.handle(e.Unprotectable(CAUSE), 0) == []
    assert machine.handle(e.SwitchoverAnswered(None), 0) == [e.StoreHandover(machine.acked_epoch or 0, NO_QEMU.fault)]


def test_hung_device_model_keeps_the_replica_and_yields_once_it_is_confirmed() -> None:
    machine = unfit(FIT)
    assert tick(machine, 0, device_model_waiting=True, waiting_ns=4 * HOUR) == []
    assert machine.awaits_yield, "the agent must not remove the standby if the link fails now"
    assert tick(machine, DUE, device_model_waiting=True, waiting_ns=4 * HOUR) == [e.Warn, e.SendSwitchoverRequest]
    (handover,) = machine.handle(e.SwitchoverAnswered(None), DUE)
    assert handover == e.StoreHandover(machine.acked_epoch or 0, Fault(Resource.DEVICE_MODEL, DEVICE_MODEL_STALLED))


@pytest.mark.parametrize("then", [{}, {"device_model_waiting": True, "storage_waiting": True}])
def test_device_model_that_recovers_or_waits_for_shared_storage_moves_no_guest(then: dict[str, bool]) -> None:
    machine = unfit(FIT)
    assert tick(machine, 0, device_model_waiting=True) == tick(machine, DUE, **then) == []


@pytest.mark.parametrize(
    "event",
    [
        e.Tick(2 * HOUR, waiting_ns=4 * HOUR),
        e.Unprotectable(CAUSE),
        e.GuestEnded(EndReason.CRASH),
        e.GuestEnded(EndReason.REBOOT),
    ],
    ids=repr,
)
def test_lost_device_model_keeps_the_replica_until_the_standby_is_fit(event: e.PrimaryEvent) -> None:
    machine = unfit(NO_QEMU, NO_NETWORK)
    assert machine.handle(event, 2 * HOUR) == []
    assert not machine.awaits_storage, "a cluster may boot the guest from the volumes here"
    assert e.SendSwitchoverRequest in kinds(machine.handle(e.FitnessChanged(NO_QEMU, FIT), 2 * HOUR))


@pytest.mark.parametrize(("peer", "lossless"), [(NO_STORAGE, True), (FIT, False)])
def test_lost_device_model_without_a_sound_replica_ends_protection(peer: Fitness, lossless: bool) -> None:
    machine = unfit(NO_QEMU, peer, lossless_failover=lossless)
    machine.handle(e.Unprotectable(CAUSE), 0)
    assert machine.state is PrimaryState.STOPPING


def test_guest_that_is_destroyed_without_its_device_model_sends_its_last_writes() -> None:
    machine = unfit(NO_QEMU, NO_NETWORK)
    assert kinds(machine.handle(e.GuestEnded(EndReason.DESTROYED), 0)) == [e.CaptureDisks]
