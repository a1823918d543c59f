"""The primary's state machine for a guest with disks, one scenario per test."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.ha.owner.pair import PairOwnerArbiter
from checkpointd.hypervisor.base import EndReason, SuspendState
from checkpointd.primary import machine as p
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine.machine import LAST_WRITES_NS
from checkpointd.primary.machine.next_epoch import DISK_POLL_NS, QUEUE_POLL_NS
from checkpointd.primary.machine.scheduler import Trigger
from tests.support.rigs.primary_machine import BASE, MS, MachineWithGuest, kinds, protected, reason_code, welcomed

GIB = 1 << 30
SECOND = 1000 * MS


def deliver_and_ack(
    machine: p.PrimaryMachine, step: e.CaptureDisks | e.Precopy | e.Checkpoint, now: int
) -> list[e.Instruction]:
    """Deliver and ack a staged part."""
    machine.handle(e.Sent(step.epoch, step.part), now)
    return machine.handle(e.Acked(step.epoch, step.part), now)


def only(steps: list[e.Instruction]) -> e.CaptureDisks:
    (found,) = [step for step in steps if isinstance(step, e.CaptureDisks)]
    return found


def copying() -> tuple[p.PrimaryMachine, e.CaptureDisks]:
    """Return a machine whose secondary is empty, and its first instruction."""
    machine = p.PrimaryMachine(replace(BASE, disks=True), PairOwnerArbiter(), 1, 0)
    return machine, only(machine.handle(e.HelloAcked(same_process=False, has_image=False), 0))


def test_disks_are_synced_before_memory() -> None:
    machine, step = copying()
    assert step.start_resync
    assert kinds(machine.handle(e.Staged(step.arena, 0, to_copy=2 * GIB), 0)) == [e.RetainDirty], "nothing to send"
    assert machine.deadline() == 10 * MS, "the resync has produced no data yet"
    step = only(machine.handle(e.Tick(), 10 * MS))
    assert not step.start_resync
    steps = machine.handle(e.Staged(step.arena, 0, writes=1 << 20, to_copy=GIB), 10 * MS)
    assert kinds(steps) == [e.SendPart, e.CaptureDisks], "the other arena takes what was recorded meanwhile"
    steps = machine.handle(e.Staged(1, 0, writes=1 << 20, to_copy=0), 11 * MS)
    assert steps == [], "both arenas are in flight"
    assert kinds(machine.handle(e.Sent(step.epoch, 0), 12 * MS)) == [e.SendPart], "the first is being applied"
    assert kinds(machine.handle(e.Acked(step.epoch, 0), 13 * MS)) == [e.RetainDirty, e.Precopy]


def both_parts_sent() -> tuple[p.PrimaryMachine, int]:
    machine, step = copying()
    for arena in (0, 1):
        machine.handle(e.Staged(arena, 0, writes=1 << 20, to_copy=GIB), 0)
    assert machine.handle(e.Sent(step.epoch, 0), 0) == [e.SendPart(1, step.epoch, 1, final=False)]
    return machine, step.epoch


@pytest.mark.parametrize("has_arrived", [False, True])
def test_retransmission_of_a_part_repeats_the_next_one_after_its_ack(has_arrived: bool) -> None:
    machine, epoch = both_parts_sent()
    if has_arrived:
        machine.handle(e.Sent(epoch, 1), 0)
    assert machine.handle(e.FramesMissing(epoch, 0, ((0, 0),)), MS) == [e.SendPart(0, epoch, 0, False, ((0, 0),))]
    for event in (e.Sent(epoch, 1), e.Acked(epoch, 1), e.Sent(epoch, 0)):
        assert machine.handle(event, 2 * MS) == []
    assert e.SendPart(1, epoch, 1, final=False) in machine.handle(e.Acked(epoch, 0), 3 * MS)


def test_ack_of_the_next_part_includes_the_one_before() -> None:
    machine, epoch = both_parts_sent()
    assert machine.handle(e.Acked(epoch, 1), MS)[:2] == [e.RetainDirty(0), e.RetainDirty(1)]


def test_ack_timeout_of_the_next_part_starts_at_the_ack_of_the_one_before() -> None:
    machine, epoch = both_parts_sent()
    machine.handle(e.Sent(epoch, 1), MS)
    almost = BASE.ack_timeout_ns - MS
    machine.handle(e.Acked(epoch, 0), almost)
    machine.handle(e.Staged(0, 0, to_copy=GIB), almost)
    assert e.QueryMissing(epoch, 1) in machine.handle(e.Tick(2 * almost), 2 * almost)
    assert machine.state is p.PrimaryState.SYNCING


def test_resync_is_unlimited_only_while_output_is_buffered() -> None:
    machine, _ = copying()
    assert machine.sync_may_wait, "no replica exists, so output is not buffered"
    machine = protected(disks=True)
    machine.handle(e.Tick(100 * MS), 100 * MS)
    assert only(machine.handle(e.WriteLogOverflow(), 100 * MS)).start_resync
    assert not machine.sync_may_wait


def test_long_resync_stalls_only_without_progress() -> None:
    machine, _ = copying()
    machine.handle(e.Staged(0, 0, to_copy=3600 * GIB), 0)
    for second in range(1, 3600):
        now = second * SECOND
        assert kinds(machine.handle(e.Tick(now), now)) == [e.CaptureDisks]
        machine.handle(e.Staged(0, 0, to_copy=(3600 - second) * GIB), now)
    for second in range(3600, 3700):
        now = second * SECOND
        machine.handle(e.Tick(now), now)
        if machine.state is not p.PrimaryState.SYNCING:
            break
        machine.handle(e.Staged(0, 0, to_copy=GIB), now)
    assert reason_code(machine) == "stalled"


def test_write_log_overflow_resyncs_disks_but_not_memory() -> None:
    machine = protected(disks=True)
    (pause,) = machine.handle(e.Tick(100 * MS), 100 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=2), 100 * MS)
    (lost,) = machine.handle(e.Tick(200 * MS), 200 * MS)
    assert isinstance(lost, e.Checkpoint)
    assert kinds(machine.handle(e.WriteLogOverflow(), 200 * MS)) == [e.Alarm], (
        "the resync waits for the parts in flight"
    )
    assert machine.state is p.PrimaryState.SYNCING
    assert reason_code(machine) == "write-log-overflow"
    copy = only(deliver_and_ack(machine, pause, 210 * MS))
    assert copy.start_resync
    steps = machine.handle(e.Staged(copy.arena, 0, writes=1, to_copy=0), 210 * MS)
    assert kinds(steps) == [e.SendPart]
    assert kinds(machine.handle(e.Tick(210 * MS), 210 * MS)) == [e.Precopy]
    machine.handle(e.Staged(1, 0, 0), 210 * MS)
    deliver_and_ack(machine, copy, 211 * MS)
    (pause,) = machine.handle(e.Tick(300 * MS), 300 * MS)
    assert isinstance(pause, e.Checkpoint)
    machine.handle(e.Staged(pause.arena, 1, 0, closed=3), 300 * MS)
    deliver_and_ack(machine, pause, 301 * MS)
    assert str(machine.state) == "protected"


def test_half_full_write_log_triggers_checkpoint() -> None:
    machine = protected(disks=True)
    assert kinds(machine.handle(e.CheckpointRequested(Trigger.DISKS_FULL), 50 * MS)) == [e.Checkpoint]


def test_full_write_log_is_drained_while_guest_cannot_suspend() -> None:
    """The guest's tasks wait for writes, the writes for space in the write log, and the write log for an ack."""
    machine = protected(disks=True)
    assert kinds(machine.handle(e.Tick(100 * MS), 100 * MS)) == [e.Checkpoint]
    machine.handle(e.SuspendDelayed(SuspendState.PENDING, 2000 * MS), 2100 * MS)
    waits = machine.deadline()
    assert waits, "the checkpoint is retried"
    assert waits > 10_000 * MS, "the guest may be trying to suspend until then"
    step = only(machine.handle(e.CheckpointRequested(Trigger.DISKS_FULL), 2200 * MS))
    assert not step.start_resync
    machine.handle(e.Staged(step.arena, 0, writes=1 << 20), 2200 * MS)
    assert e.RetainDirty in kinds(deliver_and_ack(machine, step, 2201 * MS))
    assert machine.deadline() == waits


def test_last_writes_are_acked_before_end_is_sent() -> None:
    machine = protected(disks=True)
    step = only(machine.handle(e.GuestEnded(EndReason.POWEROFF), 50 * MS))
    machine.handle(e.Staged(step.arena, 0, writes=1 << 20), 50 * MS)
    last = e.GuestEnded(EndReason.POWEROFF)
    assert e.SendEnd not in kinds(machine.handle(last, 51 * MS))
    machine.handle(e.Staged(1, 0), 51 * MS)
    assert e.SendEnd not in kinds(machine.handle(last, 52 * MS)), "the writes are not acked yet"
    deliver_and_ack(machine, step, 60 * MS)
    steps = machine.handle(last, 60 * MS)
    assert e.SendEnd(EndReason.POWEROFF, disks=True) in steps
    assert machine.handle(last, 61 * MS) == []


def test_last_writes_time_out() -> None:
    machine = protected(disks=True)
    step = only(machine.handle(e.GuestEnded(EndReason.REBOOT), 50 * MS))
    machine.handle(e.Staged(step.arena, 0, writes=1 << 20), 50 * MS)
    steps = machine.handle(e.GuestEnded(EndReason.REBOOT), 50 * MS + LAST_WRITES_NS)
    assert e.SendEnd(EndReason.REBOOT, disks=False) in steps
    (end,) = [s for s in machine.handle(e.InvalidatedReceived(), 50 * MS + LAST_WRITES_NS) if isinstance(s, e.Exit)]
    assert "Start the guest on this host" in str(end.status.reason)


def test_last_writes_wait_for_free_arena() -> None:
    machine = protected(disks=True)
    steps, now = machine.handle(e.Tick(100 * MS), 100 * MS), 100 * MS
    pauses = []
    while pause := next((step for step in steps if isinstance(step, e.Checkpoint)), None):
        pauses.append(pause)
        machine.handle(e.Staged(pause.arena, 10, pause_ns=10 * SECOND, writes=1 << 20), now)
        now = machine.deadline() or now
        steps = machine.handle(e.Tick(now), now)
    assert machine.handle(e.CheckpointRequested(Trigger.DISKS_FULL), now - SECOND) == [], "both arenas are in flight"
    assert e.SendEnd not in kinds(machine.handle(e.GuestEnded(EndReason.POWEROFF), now))
    assert e.CaptureDisks in kinds(deliver_and_ack(machine, pauses[0], now))


def test_guest_end_during_resync_skips_last_writes() -> None:
    machine = protected(disks=True)
    machine.handle(e.Tick(100 * MS), 100 * MS)
    machine.handle(e.WriteLogOverflow(), 100 * MS)
    assert e.SendEnd(EndReason.POWEROFF) in machine.handle(e.GuestEnded(EndReason.POWEROFF), 110 * MS)


def test_refusal_for_internal_error_while_stopping_opens_output_and_exits() -> None:
    machine = MachineWithGuest(BASE, PairOwnerArbiter(), 1, 0, buffering=True, replicated=True)
    assert e.SendInvalidate in kinds(machine.handle(e.StopRequested(), 0))
    assert {e.UnplugOutput, e.Exit} <= set(kinds(machine.handle(e.RefusedReceived("internal-error", "A bug.", 1), 0)))


@pytest.mark.parametrize("code", ["storage", "peer-memory-tight", "replica-unavailable", "internal-error"])
def test_temporary_refusal_opens_output_and_retries_with_backoff(code: str) -> None:
    machine = p.PrimaryMachine(replace(BASE, disks=True), PairOwnerArbiter(), 1, 0, buffering=True, replicated=True)
    refusal = e.RefusedReceived(code, "/dev/vg/web is too small", 1)
    assert e.UnplugOutput in kinds(machine.handle(refusal, 0))
    assert machine.state is p.PrimaryState.CONNECTING
    assert refusal.text in str(machine.reason)
    for now, retries in ((SECOND - 1, False), (SECOND, True), (3 * SECOND - 1, False), (3 * SECOND, True)):
        assert (e.NewSession in kinds(machine.handle(e.Tick(now), now))) == retries
        assert e.Exit not in kinds(machine.handle(refusal, now))
    assert only(machine.handle(e.HelloAcked(same_process=False, has_image=False), 4 * SECOND)).start_resync
    assert e.NewSession not in kinds(machine.handle(e.Tick(8 * SECOND), 8 * SECOND))
    machine.handle(refusal, 8 * SECOND)  # in the middle of the full sync, which must not be repeated every second
    assert e.NewSession not in kinds(machine.handle(e.Tick(9 * SECOND), 9 * SECOND))


@pytest.mark.parametrize(("to_copy", "kind"), [(GIB, e.CaptureDisks), (0, e.Precopy)])
def test_queued_sync_keeps_its_phase_and_does_not_time_out(to_copy: int, kind: type) -> None:
    machine, _ = copying()
    machine.handle(e.Staged(0, 0, to_copy=to_copy), 0)
    if to_copy:
        machine.handle(e.Tick(), 10 * MS)
    now = SECOND
    for _ in range(4):
        assert kinds(machine.handle(e.Staged(0, 0, to_copy=to_copy, sync_waits=True), now)) == [e.RetainDirty]
        now += BASE.stall_timeout_ns // 2
        assert kinds(machine.handle(e.Tick(now), now)) == [kind]
    machine.handle(e.Staged(0, 0, to_copy=to_copy, sync_waits=True), now)
    assert kinds(machine.handle(e.CheckpointRequested(Trigger.DISKS_FULL), now)) == [kind], "the write log cannot wait"


@pytest.mark.parametrize("is_queued", [False, True])
@pytest.mark.parametrize(
    ("delay_ms", "limit_ms", "poll_ms"), [(0, 5000, 0), (400, 5000, 200), (3000, 5000, 250), (3000, 2000, 100)]
)
def test_waiting_sync_polls_less_often_while_heartbeats_are_late(
    delay_ms: int, limit_ms: int, poll_ms: int, is_queued: bool
) -> None:
    machine = welcomed(disks=True, max_output_delay_ns=limit_ms * MS)
    machine.handle(e.Staged(0, 0, to_copy=GIB), 0)
    assert kinds(machine.handle(e.Tick(SECOND, delay_ns=delay_ms * MS), SECOND)) == [e.CaptureDisks]
    machine.handle(e.Staged(0, 0, to_copy=GIB, sync_waits=is_queued), SECOND)
    assert machine.deadline() == SECOND + (poll_ms * MS or (QUEUE_POLL_NS if is_queued else DISK_POLL_NS))
    assert machine.idle_ns == poll_ms * MS


def test_ticks_stay_frequent_if_a_client_may_wait_although_heartbeats_are_late() -> None:
    sending = welcomed(disks=True)
    sending.handle(e.Staged(0, 0, writes=4096, to_copy=GIB), 0)
    sending.handle(e.Staged(1, 0, writes=4096, to_copy=GIB), 0)
    for machine in (sending, protected(disks=True)):
        machine.handle(e.Tick(MS, delay_ns=SECOND), MS)
        assert machine.idle_ns == 0
