"""--max-output-delay."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from checkpointd.ha.owner.cluster import ClusterOwnerArbiter
from checkpointd.ha.owner.pair import PairOwnerArbiter
from checkpointd.hypervisor.base import SuspendState
from checkpointd.primary import machine as p
from checkpointd.primary.machine import events as e
from checkpointd.primary.machine import problems
from checkpointd.primary.machine.output_delay import BACKOFF_NS, BACKOFF_RESET_NS, RECONNECT_GRACE_NS
from checkpointd.primary.machine.scheduler import Fixed
from tests.support.rigs.primary_machine import (
    BASE,
    MS,
    MachineWithGuest,
    kinds,
    protected,
    reason_code,
    send_next,
    welcomed,
)

LIMIT = BASE.max_output_delay_ns


def tick_waiting(machine: p.PrimaryMachine, now: int, waiting_ns: int = LIMIT + MS) -> list[e.Instruction]:
    """Send a tick with a reachable secondary and a packet that has been buffered for `waiting_ns`."""
    return machine.handle(e.Tick(now, waiting_ns=waiting_ns), now)


def restart_session(machine: p.PrimaryMachine, now: int) -> list[e.Instruction]:
    """Let the secondary invalidate its replica, and accept the next session."""
    assert kinds(machine.handle(e.InvalidatedReceived(), now)) == [e.UnplugOutput, e.DiscardInFlight, e.NewSession]
    return machine.handle(e.HelloAcked(same_process=True, has_image=False, has_replica=False), now)


def full_sync(machine: p.PrimaryMachine, now: int) -> e.Checkpoint:
    """Complete the pre-copy, and stage the checkpoint that ends the full sync. It is not acked yet."""
    steps = machine.handle(e.Staged(0, 0, 0), now)
    if not steps[1:]:  # the interval has not passed yet
        now = machine.scheduler.next_start
        steps = machine.handle(e.Tick(now), now)
    (pause,) = [step for step in steps if isinstance(step, e.Checkpoint)]
    machine.handle(e.Staged(pause.arena, 1, 0, closed=7), now)
    return pause


def ack(machine: p.PrimaryMachine, pause: e.Checkpoint, now: int) -> None:
    machine.handle(e.Sent(pause.epoch, pause.part), now)
    machine.handle(e.Acked(pause.epoch, pause.part), now)
    assert machine.state is p.PrimaryState.PROTECTED


def test_exceeded_delay_releases_output_after_invalidation() -> None:
    machine = protected(ack_timeout_ns=10_000 * MS)
    send_next(machine)
    now = 5200 * MS
    assert e.SendInvalidate not in kinds(tick_waiting(machine, now, 4500 * MS))
    assert e.SendInvalidate in kinds(tick_waiting(machine, now, 4501 * MS))
    assert machine.state is p.PrimaryState.INVALIDATING
    assert "--max-output-delay" in str(machine.reason)
    assert machine.output.buffering, "until the secondary has confirmed"
    assert e.Precopy in kinds(restart_session(machine, now)), "the full sync starts immediately"
    assert not machine.output.buffering
    assert "--max-output-delay" in str(machine.reason)


def test_limit_applies_to_output_buffered_by_previous_engine() -> None:
    """The secondary has the previous engine's replica, and updating that may take minutes."""
    machine = MachineWithGuest(BASE, PairOwnerArbiter(), 7, 0, buffering=True)
    machine.handle(e.HelloAcked(same_process=False, has_image=True, has_replica=True), 0)
    assert kinds(tick_waiting(machine, LIMIT + MS)) == [e.Alarm, e.SendInvalidate]


@pytest.mark.parametrize(("gib", "released"), [(1, False), (32, True)])
def test_new_engine_releases_output_at_once_if_its_sync_cannot_end_within_the_limit(gib: int, released: bool) -> None:
    machine = MachineWithGuest(replace(BASE, ram_pages=gib << 18), PairOwnerArbiter(), 7, 0, buffering=True)
    machine.handle(e.HelloAcked(same_process=False, has_image=True, has_replica=True, replica_epoch=6), 0)
    assert e.SendInvalidate not in kinds(tick_waiting(machine, MS, 0)), "no client waits"
    assert (e.SendInvalidate in kinds(tick_waiting(machine, 2 * MS, MS))) is released


def test_invalidate_is_repeated_until_confirmed() -> None:
    machine = protected()
    tick_waiting(machine, MS)
    sent_at = [at for at in range(2, 2000, 50) if e.SendInvalidate in kinds(tick_waiting(machine, at * MS))]
    assert len(sent_at) == 3
    machine.handle(e.Tick(2000 * MS), 4000 * MS)
    assert (machine.state, machine.peer_up) == (p.PrimaryState.DISCONNECTED, False)
    assert tick_waiting(machine, 4100 * MS) == [e.SendHello(resume=True)]
    machine.handle(e.HelloAcked(same_process=True, has_image=False, has_replica=False), 4200 * MS)
    assert str(machine.state) == "invalidating"
    assert kinds(tick_waiting(machine, 4300 * MS)) == [e.SendInvalidate], "the reply may be lost"


@pytest.mark.parametrize(
    ("changes", "waiting_ns"),
    [({"max_output_delay_ns": 0}, 3600_000 * MS), ({"interval": Fixed(10_000 * MS)}, 30_000 * MS)],
)
def test_no_invalidation_without_limit_or_within_three_intervals(changes: dict[str, Any], waiting_ns: int) -> None:
    machine = protected(**changes)
    assert e.SendInvalidate not in kinds(tick_waiting(machine, MS, waiting_ns))


def test_limit_applies_to_secondary_that_never_acks() -> None:
    """Such a secondary is disconnected at each --ack-timeout, and then reconnects."""
    machine = protected(ack_timeout_ns=1000 * MS)
    send_next(machine)
    for now in range(200 * MS, 2 * LIMIT, 100 * MS):
        steps = tick_waiting(machine, now, now - 100 * MS)
        if e.SendInvalidate in kinds(steps):
            break
        if e.SendHello(resume=True) in steps:
            machine.handle(e.HelloAcked(same_process=True, has_image=True), now)
    assert now <= LIMIT + 500 * MS


def test_unreachable_secondary_is_not_asked_to_invalidate() -> None:
    machine = protected()
    steps = machine.handle(e.Tick(MS, waiting_ns=60_000 * MS), 60_000 * MS)
    assert e.SendInvalidate not in kinds(steps)
    assert machine.output.buffering


def test_reconnected_secondary_gets_grace_period() -> None:
    machine = protected()
    send_next(machine)
    outage_ns = 6000 * MS
    machine.handle(e.Tick(100 * MS), outage_ns)
    machine.handle(e.HelloAcked(same_process=True, has_image=True), outage_ns + MS)
    assert e.SendInvalidate not in kinds(tick_waiting(machine, outage_ns + RECONNECT_GRACE_NS))
    assert e.SendInvalidate in kinds(tick_waiting(machine, outage_ns + RECONNECT_GRACE_NS + MS))


def test_repeatedly_exceeded_delay_backs_off() -> None:
    """Each attempt delays clients by --max-output-delay."""
    machine = protected()
    now = MS
    for backoffs in (0, 1, 2, 4):
        assert e.SendInvalidate in kinds(tick_waiting(machine, now))
        assert (e.Precopy in kinds(restart_session(machine, now))) == (not backoffs)
        assert machine.backs_off == bool(backoffs)
        if backoffs:
            assert "check the link" in str(machine.reason)
            now += backoffs * BACKOFF_NS
            assert machine.deadline() == now
            assert kinds(machine.handle(e.Tick(now), now)) == [e.Precopy]
            assert not machine.backs_off
        full_sync(machine, now)
        now += LIMIT + 200 * MS


def next_engine(old: p.PrimaryMachine, now: int) -> tuple[p.PrimaryMachine, list[e.Instruction]]:
    """End the term before INVALIDATE is confirmed, and let the same secondary accept the engine of the next one."""
    old.handle(e.DetachRequested(), now)
    machine = MachineWithGuest(BASE, ClusterOwnerArbiter(1), 1, now)
    hello = e.HelloAcked(same_process=False, has_image=False, has_replica=False, backoff=old.backoff)
    return machine, machine.handle(hello, now)


@pytest.mark.parametrize("ending", ["late ack", "new term", "new session"])
def test_backoff_grows_however_the_invalidation_ends(ending: str) -> None:
    machine: p.PrimaryMachine = protected(ClusterOwnerArbiter(1))
    pause, now = send_next(machine), 200 * MS
    for backoffs in (0, 1, 2, 4):
        assert e.SendInvalidate in kinds(tick_waiting(machine, now))
        if ending == "late ack":
            machine.handle(e.Acked(pause.epoch, pause.part), now)
        machine, steps = next_engine(machine, now) if ending == "new term" else (machine, restart_session(machine, now))
        if ending == "new session" and backoffs:
            machine.handle(e.ReplicaRejected("audit"), now)
            steps = machine.handle(e.HelloAcked(same_process=True, has_image=False, has_replica=False), now)
        assert (e.Precopy not in kinds(steps), machine.backs_off) == (bool(backoffs),) * 2
        if backoffs:
            assert reason_code(machine) == "output-delay-exceeded"
            now += backoffs * BACKOFF_NS
            assert machine.deadline() == now
            assert kinds(machine.handle(e.Tick(now), now)) == [e.Precopy]
        pause = full_sync(machine, now)
        now += 200 * MS


@pytest.mark.parametrize("remedy", ["restart", "reload"])
def test_restart_of_the_secondary_or_a_reload_ends_the_backoff(remedy: str) -> None:
    machine = protected()
    for now in (MS, 2 * LIMIT):
        tick_waiting(machine, now)
        if e.Precopy in kinds(restart_session(machine, now)):
            full_sync(machine, now)
    assert machine.backs_off
    if remedy == "restart":
        machine.handle(e.HelloAcked(same_process=False, has_image=False), now)
        steps = machine.handle(e.HelloAcked(same_process=True, has_image=False), now)
    else:
        steps = machine.handle(e.PolicyChanged(replace(BASE, max_output_delay_ns=2 * LIMIT)), now)
    assert (e.Precopy in kinds(steps), machine.backs_off) == (True, False)


def test_inherited_backoff_delays_no_sync_once_the_guest_was_protected() -> None:
    """An engine that finds output buffered does not wait."""
    machine = MachineWithGuest(BASE, PairOwnerArbiter(), 1, 0, buffering=True)
    backoff = e.Backoff(6, 16 * BACKOFF_NS, problems.OUTPUT_DELAY_EXCEEDED)
    machine.handle(e.HelloAcked(same_process=False, has_image=False, has_replica=True, backoff=backoff), 0)
    ack(machine, full_sync(machine, 200 * MS), 200 * MS)
    now = 2 * BACKOFF_RESET_NS
    machine.handle(e.ReplicaRejected("audit"), now)
    assert e.Precopy in kinds(machine.handle(e.HelloAcked(same_process=True, has_image=False, has_replica=False), now))


def test_backoff_resets_after_stable_protection() -> None:
    machine = protected()
    tick_waiting(machine, MS)
    restart_session(machine, MS)
    ack(machine, full_sync(machine, 200 * MS), 200 * MS)
    now = 200 * MS + BACKOFF_RESET_NS
    tick_waiting(machine, now)
    assert e.Precopy in kinds(restart_session(machine, now))


# -------------------------------------------------------------------- late suspends


def suspend_times_out(machine: p.PrimaryMachine, now: int) -> list[e.Instruction]:
    """Report a pending suspend, during which a packet is buffered for too long."""
    assert e.SendInvalidate not in kinds(machine.handle(e.SuspendDelayed(SuspendState.PENDING, 2000 * MS), now))
    return tick_waiting(machine, now)


@pytest.mark.parametrize("after_release", [MS, 500 * MS, 5000 * MS])
def test_guest_is_protected_again_after_each_long_stall(after_release: int) -> None:
    """A long `sync` in the guest may end at any time, so a prompt suspend is no evidence of a network disk."""
    machine, now = protected(), 2100 * MS
    for _ in range(3):
        assert kinds(suspend_times_out(machine, now))[-1] is e.SendInvalidate
        restart_session(machine, now)
        machine.handle(e.SuspendDelayed(SuspendState.SUSPENDED), now + after_release)
        now += BACKOFF_NS
        ack(machine, full_sync(machine, now), now)
        assert str(machine.state) == "protected"
        now += BACKOFF_RESET_NS


def test_suspend_timeout_without_buffered_packets_keeps_replica() -> None:
    machine = protected()
    steps = machine.handle(e.SuspendDelayed(SuspendState.PENDING, 2000 * MS), 2100 * MS)
    assert e.SendInvalidate not in kinds(steps)


@pytest.mark.parametrize(("delay_ms", "waited_ms"), [(0, 4500), (600, 2100), (3000, 1500)])
def test_invalidation_starts_earlier_if_its_reply_will_be_late(delay_ms: int, waited_ms: int) -> None:
    machine, now = protected(ack_timeout_ns=10_000 * MS), 5200 * MS
    send_next(machine)
    for waiting_ms, is_due in ((waited_ms, False), (waited_ms + 1, True)):
        steps = machine.handle(e.Tick(now, waiting_ns=waiting_ms * MS, delay_ns=delay_ms * MS), now)
        assert (e.SendInvalidate in kinds(steps)) is is_due


@pytest.mark.parametrize(("is_cluster", "due_ms"), [(False, 4500), (True, 3000)])
def test_invalidation_leaves_time_for_a_new_term_if_the_standby_stalls(is_cluster: bool, due_ms: int) -> None:
    machine = protected(ClusterOwnerArbiter(1) if is_cluster else None)
    start = machine.scheduler.next_start
    send_next(machine)
    for waiting_ms, is_due in ((due_ms, False), (due_ms + 1, True)):
        steps = tick_waiting(machine, start + waiting_ms * MS, waiting_ms * MS)
        assert (e.SendInvalidate in kinds(steps)) is is_due


@pytest.mark.parametrize("is_acked", [False, True])
def test_invalidation_leaves_time_for_a_new_term_if_the_standby_defers_its_ack(is_acked: bool) -> None:
    """A deferral is progress, but the reply to INVALIDATE would be as late as the ack."""
    machine = protected(ClusterOwnerArbiter(1))
    start, epoch = machine.scheduler.next_start, send_next(machine).epoch
    machine.handle(e.Deferred(epoch, 0), start + 2900 * MS)
    if is_acked:
        machine.handle(e.Acked(epoch, 0), start + 2950 * MS)
    assert e.SendInvalidate in kinds(tick_waiting(machine, start + 3001 * MS, 3001 * MS))


@pytest.mark.parametrize("is_cluster", [False, True])
def test_only_a_cluster_drops_a_standby_that_sends_heartbeats_but_does_not_invalidate(is_cluster: bool) -> None:
    machine = protected(ClusterOwnerArbiter(1) if is_cluster else None)
    assert e.SendInvalidate in kinds(tick_waiting(machine, MS))
    for after_ns, is_up in ((BASE.peer_timeout_ns, True), (BASE.peer_timeout_ns + 1, not is_cluster)):
        tick_waiting(machine, MS + after_ns)
        assert machine.peer_up is is_up
    # Without a quorum, no new term begins.
    machine.handle(e.HelloAcked(same_process=True, has_image=True, has_replica=True), 2 * BASE.peer_timeout_ns)
    assert e.SendInvalidate in kinds(tick_waiting(machine, 2 * BASE.peer_timeout_ns + MS))


@pytest.mark.parametrize(("delay_ms", "waiting_ms", "lost_ms"), [(0, 0, 1000), (400, 0, 2600), (400, 3000, 1000)])
def test_late_secondary_has_a_longer_timeout_until_a_client_reaches_the_limit(
    delay_ms: int, waiting_ms: int, lost_ms: int
) -> None:
    machine = protected()
    for age_ms, is_up in ((0, True), (lost_ms, True), (lost_ms + 1, False)):
        machine.handle(e.Tick(MS, waiting_ns=waiting_ms * MS, delay_ns=delay_ms * MS), (age_ms + 1) * MS)
        assert machine.peer_up is is_up


def test_secondary_that_keeps_returning_without_an_ack_gets_one_grace() -> None:
    machine = protected(ack_timeout_ns=60_000 * MS)
    send_next(machine)
    for now, is_due in ((3000 * MS, False), (6000 * MS, True)):
        machine.handle(e.Tick(now - 2000 * MS, waiting_ns=now), now)
        assert machine.state is p.PrimaryState.DISCONNECTED
        machine.handle(e.HelloAcked(same_process=True, has_image=True, has_replica=True), now)
        assert (e.SendInvalidate in kinds(tick_waiting(machine, now + MS))) is is_due


def test_secondary_that_recovers_from_an_overload_has_the_entire_ack_timeout() -> None:
    machine, now = welcomed(), 2 * BASE.ack_timeout_ns
    machine.handle(e.Staged(0, 3, 3), 0)
    machine.handle(e.Sent(machine.epoch, 0), MS)
    machine.handle(e.Tick(now, delay_ns=500 * MS), now)
    for after_ns, is_up in ((BASE.ack_timeout_ns, True), (BASE.ack_timeout_ns + 1, False)):
        machine.handle(e.Tick(now + after_ns), now + after_ns)
        assert machine.peer_up is is_up


@pytest.mark.parametrize(("delay_ms", "age_ms", "is_kept"), [(0, 0, False), (500, 0, True), (500, 5001, False)])
def test_sync_waits_longer_for_an_ack_only_while_heartbeats_are_late(delay_ms: int, age_ms: int, is_kept: bool) -> None:
    machine, now = welcomed(), 3 * BASE.ack_timeout_ns
    machine.handle(e.Staged(0, 3, 3), 0)
    machine.handle(e.Sent(machine.epoch, 0), MS)
    machine.handle(e.Tick(now - age_ms * MS, delay_ns=delay_ms * MS), now)
    assert machine.state is (p.PrimaryState.SYNCING if is_kept else p.PrimaryState.DISCONNECTED)


def test_sync_ends_at_the_ack_timeout_if_a_restarted_secondary_replies_only_to_heartbeats() -> None:
    """The secondary is lost at the time 0. The next one starts after 8 s, and is slow to open the disks."""
    machine = welcomed()
    machine.handle(e.Staged(0, 3, 3), 0)
    for now in range(250 * MS, 20_000 * MS, 250 * MS):
        if now == 9000 * MS:
            machine.handle(e.SendFailed(machine.epoch, 0, "no data was delivered"), now)
        machine.handle(e.Tick(now if now >= 8000 * MS else 1), now)
        if not machine.peer_up:
            break
    assert (reason_code(machine), now, machine.output.buffering) == ("ack-timeout", 14_250 * MS, False)
