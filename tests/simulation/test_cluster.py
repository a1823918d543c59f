"""The failure schedules of docs/design/cluster.md, and their planted bugs. A is the owner, B the standby.

Besides each test's assertions, the simulation checks every reply to a client, and settle() requires protection.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import count

import pytest

from checkpointd.cluster.reports import EngineState, ReplicaState, StoredRecord
from checkpointd.ha.schema import Desired, Drain
from checkpointd.ha.term import Cause
from checkpointd.util.domain_info import EndReason
from tests.support import ROOT
from tests.support.simulation import bugs
from tests.support.simulation.cluster import Cluster
from tests.support.simulation.event_loop import ViolationError
from tests.support.simulation.schedules import apply_all

WITHOUT_DISK_EPOCHS = "protocol a 17"  # so that a standby without memory loses the whole replica


@pytest.fixture
def world() -> Cluster:
    return Cluster()


def hand_over(world: Cluster) -> None:
    """Request a switchover to B, and stop as soon as A has stored the handover."""
    a, b, _ = world.hosts
    world.etcd.edit_spec(move_to=b.id)
    world.wait(lambda: a.engine_state is EngineState.HANDED_OVER)


def causes(world: Cluster) -> list[Cause]:
    """Return the causes of the terms since the guest was first protected, other than changes of the standby."""
    return [record.cause for record in world.etcd.history if record.cause not in (Cause.PROTECT, Cause.STANDBY)]


# -------------------------------------------------------------------- an interrupted switchover


@pytest.mark.parametrize("fault", ["ack lost", "engine", "standby", "owner"])
def test_switchover_interrupted_before_handover_is_an_ordinary_failure(world: Cluster, fault: str) -> None:
    a, b, _ = world.hosts
    world.etcd.edit_spec(move_to=b.id)
    world.wait(lambda: a.domain is not None and a.domain.suspended)
    match fault:
        case "ack lost":
            world.network.cut.add(("replication", b.name, a.name))
            world.after(8, world.network.cut.clear)
        case "engine":
            a.kill_engine()
        case "standby":
            b.power_off()
        case "owner":
            a.power_off()
    assert world.settle() is (b if fault == "owner" else a)
    assert causes(world) == ([Cause.FAILOVER] if fault == "owner" else [])


@pytest.mark.parametrize("slower", [0, 1])
def test_switchover_engine_dies_after_handover_one_host_continues(world: Cluster, slower: int) -> None:
    hand_over(world)
    world.hosts[0].kill_engine()
    world.network.cut |= world.links(world.hosts[slower], None, "etcd")
    assert world.serving(8) == [world.hosts[1 - slower]]
    world.repair()
    world.settle()


@pytest.mark.parametrize("arrives", [True, False])
def test_switchover_owner_dies_after_handover_standby_completes(world: Cluster, *, arrives: bool) -> None:
    a, b, _ = world.hosts
    world.network.dropped |= set() if arrives else {"Handover"}
    hand_over(world)
    a.power_off()
    assert world.settle() is b
    assert causes(world) == [Cause.SWITCHOVER if arrives else Cause.FAILOVER]


def test_switchover_handover_lost_owner_continues_alone(world: Cluster) -> None:
    a = world.hosts[0]
    world.network.dropped.add("Handover")
    hand_over(world)
    assert world.serving(9) == []
    assert world.settle() is a
    assert (causes(world), a.problem) == ([], "switchover-failed")


def test_switchover_start_fails_standby_relinquishes(world: Cluster) -> None:
    a, b, _ = world.hosts
    domain, b.start_fails = a.domain, True
    hand_over(world)
    world.wait(lambda: b.replica_state is ReplicaState.FAILED)
    b.kill_agent()
    assert world.serving(30) == []
    b.start_agent()
    assert world.settle() is a
    assert (causes(world), a.domain, a.problem) == ([Cause.SWITCHOVER, Cause.RELINQUISH], domain, "switchover-failed")


@pytest.mark.parametrize("has_run", [True, False])
def test_switchover_winner_loses_power_former_owner_waits(world: Cluster, *, has_run: bool) -> None:
    a, b, c = world.hosts
    domain = a.domain
    c.power_off()
    hand_over(world)
    world.network.cut |= world.links(a, b, "agents")
    world.wait(lambda: b in world.oracles.replied if has_run else world.etcd.record.owner == b.id)
    b.power_off()
    assert (world.serving(30), a.domain) == ([], domain)
    world.repair()
    assert world.settle() is (b if has_run else a)
    assert causes(world) == [Cause.SWITCHOVER, Cause.BOOT if has_run else Cause.RELINQUISH]


@pytest.mark.parametrize("target", [1, 2])
def test_switchover_without_its_command_completes(world: Cluster, target: int) -> None:
    world.etcd.edit_spec(move_to=world.hosts[target].id)
    assert world.settle() is world.hosts[target]
    assert causes(world) == [Cause.SWITCHOVER]
    assert [host.problem for host in world.hosts] == [None] * 3
    assert world.etcd.record.standby == world.hosts[0].id  # it still has the last epoch


# -------------------------------------------------------------------- other schedules


@pytest.mark.parametrize("cas_delay", [0, 5])
def test_cut_link_one_cas_wins(world: Cluster, cas_delay: int) -> None:
    a, b, _ = world.hosts
    world.etcd.delay = cas_delay
    world.network.cut |= world.links(a, b, "replication")
    world.run(6)
    world.etcd.delay = 0
    assert world.settle() is a
    assert (causes(world), b.replica_state) == ([], None)


@pytest.mark.parametrize("phase", [0, 0.7, 1.4])  # s, within the agents' polls
@pytest.mark.parametrize(("seconds", "lag"), [(3, 0), (30, 0), (30, 2)])
def test_network_outage_ends_term_and_replica_stay(world: Cluster, seconds: int, lag: int, phase: float) -> None:
    """`lag`: s by which the hosts reach each other later than etcd."""
    record = world.etcd.record
    world.run(phase)
    for host in world.hosts:
        world.apply(f"cut {host} - all")
    world.run(seconds)
    for host in world.hosts:
        world.apply(f"reconnect {host} - all etcd")
    world.run(lag)
    world.repair()
    world.run(8)
    assert (world.etcd.record, world.is_protected()) == (record, True)


def test_network_outage_after_handover_switchover_completes(world: Cluster) -> None:
    a, b, _ = world.hosts
    hand_over(world)
    world.network.cut |= world.links(b, None, "etcd") | world.links(a, None, "etcd")
    world.run(30)
    world.apply("reconnect a - all")
    world.run(6)
    world.repair()
    assert (world.settle(), causes(world)) == (b, [Cause.SWITCHOVER])


def test_isolated_owner_never_replies_and_is_destroyed_later(world: Cluster) -> None:
    a, b, _ = world.hosts
    world.network.cut |= world.links(a, None, *Cluster.CHANNELS)
    assert world.serving(4) == [b]
    assert (world.serving(20), a.domain is not None) == ([b], True)
    world.repair()
    assert (world.settle(), a.domain) == (b, None)


@pytest.mark.parametrize("lost", [0, 1])
def test_host_lost_without_quorum_waits_for_quorum(world: Cluster, lost: int) -> None:
    survivor = world.hosts[1 - lost]
    world.etcd.quorum = False
    assert world.serving(10) == [world.hosts[0]]
    world.hosts[lost].power_off()
    assert (world.serving(20), survivor.problem) == ([], "no-quorum")
    world.etcd.quorum = True
    assert world.settle() is survivor


def test_secondary_dies_during_cas_sends_nothing(world: Cluster) -> None:
    a, b, _ = world.hosts
    a.kill_agent()
    world.etcd.delay = 10
    world.network.cut |= world.links(a, b, "replication")
    world.wait(lambda: world.etcd.pending > 0)
    b.kill_secondary()
    world.network.cut.clear()
    blocked = world.serving(8) == []
    a.power_off()  # so that B cannot relinquish the guest
    world.etcd.delay = 0
    assert (world.settle(), blocked, causes(world)) == (b, True, [Cause.FAILOVER, Cause.BOOT])


def test_owner_reboots_gate_refuses_until_cas(world: Cluster) -> None:
    """B's claim is in flight, and B is unreachable, when A reads that it is still the owner."""
    a, b, _ = world.hosts
    world.etcd.delay = 20
    a.power_off()
    world.wait(lambda: world.etcd.pending > 0)
    world.etcd.delay = 0
    world.network.cut |= world.links(b, None, *Cluster.CHANNELS)
    a.power_on()
    refused = not a.create_domain()
    world.run(25)
    world.repair()
    assert (world.settle(), refused, causes(world)) == (a, True, [Cause.BOOT])


def test_guest_reboots_on_isolated_owner_standby_resumes(world: Cluster) -> None:
    a, b, _ = world.hosts
    world.network.cut |= world.links(a, None, *Cluster.CHANNELS)
    a.end_guest(EndReason.REBOOT)
    assert (world.serving(20), a.domain) == ([b], None)
    world.repair()
    assert (world.settle(), causes(world)) == (b, [Cause.FAILOVER])


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("announce-reboot a; announce-reboot b", ""),
        ("quorum lost", ""),
        ("quorum lost", "quorum regained"),
        ("quorum lost; power-off b", ""),
        ("cut a - all; cut b - all", ""),
        ("quorum lost; kill a agent", "start-agent a"),
    ],
)
def test_poweroff_shuts_guest_down_and_it_boots_with_its_host(world: Cluster, before: str, after: str) -> None:
    a, _, c = world.hosts
    c.power_off()
    apply_all(world, f"{before}; begin-poweroff a; begin-poweroff b; wait 3; {after}; wait 8")
    assert (world.guest_was_shut_down, [host.domain for host in world.hosts]) == (True, [None] * 3)
    apply_all(world, "power-off a; power-off b")
    world.repair()
    assert (world.etcd.spec.desired, a.domain) == (Desired.RUNNING, None)
    world.settle()


@pytest.mark.parametrize(
    ("seconds", "desired"), [(3, Desired.RUNNING), pytest.param(700, Desired.STOPPED, marks=pytest.mark.slow)]
)
def test_guest_that_fails_over_during_its_hosts_poweroff_boots_again(
    world: Cluster, seconds: int, desired: Desired
) -> None:
    world.guest_ignores_shutdown = True  # until the step `guest b poweroff`
    apply_all(world, "cut a - all etcd; begin-poweroff a; wait 5; power-off a; until b: guest resumes from the replica")
    apply_all(world, f"wait {seconds}; guest b poweroff; wait 20")
    assert (world.etcd.spec.desired, world.hosts[1].domain is not None) == (desired, desired is Desired.RUNNING)


def test_both_hosts_lose_power_owner_boots(world: Cluster) -> None:
    a, b, _ = world.hosts
    a.power_off()
    b.power_off()
    a.power_on()
    assert (world.settle(), causes(world)) == (a, [Cause.BOOT])


@pytest.mark.parametrize("returning", ["b", "ab", "ba"])
@pytest.mark.parametrize("delay", [0.0, 0.02, 0.05])
def test_both_hosts_lose_power_up_to_date_standby_boots(world: Cluster, returning: str, delay: float) -> None:
    a, b, _ = world.hosts
    world.run(delay)
    a.power_off()
    b.power_off()
    for name in returning:
        world.host(name).power_on()
        world.run(3)
    assert (world.settle(), causes(world)) == (b, [Cause.FAILOVER, Cause.BOOT])


@pytest.mark.parametrize("fault", ["volume b modified", "uplink b down", "storage b hangs", "cut b - all etcd"])
def test_both_hosts_lose_power_and_standby_cannot_claim_owner_boots(world: Cluster, fault: str) -> None:
    a, b, _ = world.hosts
    a.power_off()
    b.power_off()
    world.apply(fault)
    b.power_on()
    a.power_on()
    assert (world.serving(70 if "etcd" in fault else 20), causes(world)) == ([a], [Cause.BOOT])


@pytest.mark.parametrize("delay", [5, 30, 45])
def test_both_hosts_lose_power_and_standby_reaches_etcd_late_standby_boots(world: Cluster, delay: int) -> None:
    a, b, _ = world.hosts
    a.power_off()
    b.power_off()
    world.apply("cut b - all etcd")
    b.power_on()
    a.power_on()
    assert world.serving(delay) == []
    world.repair()
    assert (world.settle(), causes(world)) == (b, [Cause.FAILOVER, Cause.BOOT])


@pytest.mark.parametrize("quorum", [True, False], ids=["later-term", "same-term"])
def test_owner_continues_alone_then_fails_outdated_standby_never_boots(quorum: bool) -> None:
    """Without quorum, only the standby's own record can show that its disks are outdated."""
    world = Cluster(setup=WITHOUT_DISK_EPOCHS)
    a, b, c = world.hosts
    c.power_off()
    world.etcd.quorum = quorum
    if quorum:
        b.power_off()
    else:
        b.memory_full = True
    world.run(5)
    assert world.serving(1) == [a]
    a.power_off()
    b.power_off()
    world.etcd.quorum, b.memory_full = True, False
    b.power_on()
    assert (world.serving(100), b.create_domain(), causes(world)) == ([], False, [])


def test_standby_cannot_store_that_it_is_outdated_only_a_new_term_unblocks() -> None:
    world = Cluster(setup=WITHOUT_DISK_EPOCHS)
    a, b, _ = world.hosts
    world.etcd.quorum, b.store.condition, b.memory_full = False, "unsynced", True
    world.run(2)
    b.kill_secondary()
    assert world.serving(20) == []
    world.etcd.quorum = True
    assert world.serving(10) == [a]


def test_guest_reboots_without_a_session_outdates_standby(world: Cluster) -> None:
    """The next domain's output is not buffered, and only the start gate contacts the standby before that."""
    a, b, _ = world.hosts
    world.etcd.quorum = False
    a.frozen.add("agent")
    b.kill_secondary()
    a.kill_engine()
    a.end_guest(EndReason.REBOOT)
    b.store.condition = "full"
    assert world.serving(10) == []
    b.store.condition = "works"
    assert (world.serving(10), b.store.durable.up_to_date) == ([a], False)


def test_replaced_standby_returns_drops_replica(world: Cluster) -> None:
    """B even has a claim, and sends its compare-and-swap."""
    a, b, c = world.hosts
    a.frozen.add("agent")
    world.network.cut |= world.links(a, b, "replication")
    world.wait(lambda: b.replica_state is ReplicaState.CLAIMING)
    world.etcd.delay = 15
    world.wait(lambda: world.etcd.pending > 0)
    world.etcd.delay = 0
    world.network.cut |= world.links(b, None, *Cluster.CHANNELS)
    a.frozen.clear()
    world.run(20)
    world.repair()
    assert (world.settle(), world.etcd.record.standby, b.replica_state) == (a, c.id, None)


def test_volumes_on_three_hosts_former_owner_never_boots(world: Cluster) -> None:
    a, b, c = world.hosts
    for target in (b, c, a):
        world.etcd.edit_spec(move_to=target.id)
        assert world.settle() is target
    for host in world.hosts:
        host.power_off()
    b.power_on()
    assert (world.serving(30), b.create_domain()) == ([], False)
    c.power_on()
    assert world.settle() is c


def test_owner_dies_during_resync_guest_waits_for_it(world: Cluster) -> None:
    a, b, c = world.hosts
    c.power_off()
    a.power_off()
    assert world.serving(6) == [b]
    a.power_on()
    world.wait(lambda: a.replica_state is ReplicaState.SYNCING)
    b.power_off()
    assert (world.serving(30), a.create_domain()) == ([], False)
    b.power_on()
    assert world.settle() is b


@pytest.mark.parametrize("loss", ["backup", "marked as restored"])
def test_owner_with_lost_state_is_blocked(world: Cluster, loss: str) -> None:
    """A reinstalled host has another ID, so no record names it."""
    a, b, c = world.hosts
    backup = a.record, a.disk
    b.power_off()
    world.settle()
    c.power_off()
    world.run(10)
    a.power_off()
    a.store.record, a.disk = backup if loss == "backup" else (a.record.restored(), backup[1])
    world.repair()
    assert (world.serving(30), a.create_domain(), a.problem) == ([], False, "stale-state")


def test_restored_etcd_freezes_and_guest_continues(world: Cluster) -> None:
    """A has missed the later terms, so it agrees with the backup."""
    a, b, _ = world.hosts
    backup = world.etcd.record
    a.power_off()
    assert world.settle() is b
    world.etcd.restore(backup)
    world.run(3)
    world.network.cut |= world.links(a, None, "agents")
    a.power_on()
    assert (world.serving(30), a.domain, world.etcd.record) == ([b], None, backup)
    assert world.etcd.frozen is not None


# -------------------------------------------------------------------- the life cycle


@pytest.mark.parametrize("lost", [0, 1])
def test_host_lost_third_host_protects_and_clients_wait_under_four_seconds(world: Cluster, lost: int) -> None:
    world.hosts[lost].power_off()
    world.run(1)
    assert world.serving(3) == [world.hosts[1 - lost]]
    world.wait(world.is_protected, 5)


def test_host_lost_then_its_successor_before_the_start_boots_from_synced_disks(world: Cluster) -> None:
    a, b, _ = world.hosts
    a.power_off()
    world.wait(lambda: world.etcd.record.owner == b.id)
    b.power_off()
    b.power_on()
    assert (world.settle(), causes(world)) == (b, [Cause.FAILOVER, Cause.BOOT])


def test_unreachable_secondary_with_reachable_agent_is_retried_with_back_off(world: Cluster) -> None:
    a, b, c = world.hosts
    c.power_off()
    world.network.cut |= world.links(a, b, "replication")
    world.run(120)
    assert 3 <= sum(record.standby == b.id for record in world.etcd.history) <= 8
    assert world.serving(2) == [a]


def test_guest_reboots_without_agent_and_etcd(world: Cluster) -> None:
    a = world.hosts[0]
    world.etcd.quorum = False
    a.kill_agent()
    a.end_guest(EndReason.REBOOT)
    world.run(1)
    assert world.serving(5) == [a]


def test_guest_powered_off_stays_stopped_until_started(world: Cluster) -> None:
    a = world.hosts[0]
    for _ in range(2):
        a.end_guest(EndReason.POWEROFF)
        assert (world.serving(20), world.etcd.spec.desired, world.etcd.record.is_stopped) == ([], Desired.STOPPED, True)
        assert not a.create_domain()  # the standby could start it too
        world.etcd.edit_spec(desired=Desired.RUNNING)
        assert world.settle() is a


@pytest.mark.parametrize("fault", ["kill a agent", "quorum lost", "kill a engine"])
def test_guest_crashes_during_another_fault_and_is_protected_again(world: Cluster, fault: str) -> None:
    world.apply(fault)
    world.apply("guest a crash")
    world.run(20)
    world.repair()
    world.settle()


@pytest.mark.parametrize(
    ("commands", "owner"),
    [
        ("power-off b", "a"),
        ("power-off a; wait 4", "b"),
        ("switchover-to c; wait 0.1", "a"),
        ("drain a; drain b; drain c; wait 5", "a"),
        ("freeze b secondary", "a"),
        ("guest a poweroff; wait 20; start-guest; wait 5", "a"),
        ("kill a agent; guest a poweroff; wait 5; xl-create a; wait 1; xl-create a; wait 1", "a"),
    ],
)
def test_guest_that_crashes_during_a_transition_serves_again(world: Cluster, commands: str, owner: str) -> None:
    for command in commands.split("; "):
        world.apply(command)
    assert world.host(owner).end_guest(EndReason.CRASH)
    world.host(owner).start_agent()
    world.run(20)
    assert world.serving(1)


@pytest.mark.parametrize(
    "commands",
    [
        "storage b hangs",
        "state-dir b on-reserve",
        "uplink b down; wait 20; kill a agent; start-agent a",
        "uplink b down; uplink c down; wait 40; uplink c up",
        "uplink b down; wait 5; switchover-to b",
        "cut b - all etcd; wait 15; drain a",
        "uplink b down; wait 20; guest a reboot",
        "freeze b agent; wait 20; guest a crash",
    ],
)
def test_unfit_standby_is_replaced_despite_a_second_event(world: Cluster, commands: str) -> None:
    for command in commands.split("; "):
        world.apply(command)
    world.run(50)
    record = world.etcd.record
    assert world.host("b").id not in (record.owner, record.standby)
    assert world.host("c").id in (record.owner, record.standby)
    assert world.serving(1)


def test_owner_with_a_full_state_directory_serves_after_the_loss_of_its_standby(world: Cluster) -> None:
    for command in ("state-dir a on-reserve", "power-off b", "power-off c", "wait 10"):
        world.apply(command)
    assert world.serving(1) == [world.host("a")]


def test_crash_loop_delays_the_boot_and_keeps_the_guest_desired(world: Cluster) -> None:
    a = world.hosts[0]
    for _ in range(6):
        assert a.end_guest(EndReason.CRASH)
        assert world.settle() is a
    a.end_guest(EndReason.CRASH)
    assert (world.serving(30), a.problem, world.etcd.spec.desired) == ([], "guest-crashed", Desired.RUNNING)
    assert world.settle() is a


def test_switchover_to_a_host_that_is_down_fails_and_keeps_protection(world: Cluster) -> None:
    a, _, c = world.hosts
    record = world.etcd.record
    c.power_off()
    world.run(3)
    world.etcd.edit_spec(move_to=c.id)
    assert (world.settle(), world.etcd.record, a.problem) == (a, record, "switchover-failed")


@pytest.mark.parametrize("third_host", [True, False])
@pytest.mark.parametrize("drained", [0, 1])
def test_drain_empties_the_host(world: Cluster, drained: int, *, third_host: bool) -> None:
    host, other, c = world.hosts[drained], world.hosts[1 - drained], world.hosts[2]
    if not third_host:
        c.power_off()
        del world.etcd.hosts[c.id]
    world.etcd.hosts[host.id] = replace(host.member, drain=Drain.OPERATOR)
    world.run(15)
    assert (world.serving(1), host.domain, host.replica_state) == ([other], None, None)
    assert (world.is_protected(), other.problem) == (third_host, None if third_host else "no-standby")


@pytest.mark.representative
@pytest.mark.parametrize("lost", "abc")
def test_host_lost_at_each_step_of_a_learner_loses_no_write(lost: str) -> None:
    for step in count():
        world = Cluster()
        world.apply("drain b")
        steps = len(world.trace) + step
        world.wait(lambda: len(world.trace) >= steps)  # noqa: B023 - called at once
        is_last = "a: protected by c" in world.history
        with world.reporting(f"Step {step}."):
            has_replica = world.etcd.record.standby == world.host("b").id and not world.etcd.pending
            world.apply(f"power-off {lost}")
            if has_replica or lost != "a":
                world.require_survival(5)
            world.recover()
        if is_last:
            break
    assert any("learner caught-up" in entry for _, entry in world.trace)


def test_drain_of_both_hosts_without_a_third_keeps_protection(world: Cluster) -> None:
    a, b, c = world.hosts
    c.power_off()
    world.run(3)
    world.etcd.hosts |= {host.id: replace(host.member, drain=Drain.OPERATOR) for host in (a, b)}
    world.run(20)
    assert (world.is_protected(), a.problem) == (True, "drain-blocked")


def test_unprotect_leaves_the_guest_running_and_no_cluster_state(world: Cluster) -> None:
    world.etcd.edit_spec(desired=Desired.UNMANAGED)
    world.run(10)
    assert world.serving(1) == [world.hosts[0]]
    assert [(StoredRecord.of(host.record), host.replica_state) for host in world.hosts] == [(None, None)] * 3


# -------------------------------------------------------------------- planted bugs

STALE = "^(lost write|two copies|output commit):"


@pytest.mark.parametrize(
    ("plant", "schedule"),
    [
        (bugs.forget_claim_at_restart, test_secondary_dies_during_cas_sends_nothing),
        (bugs.boot_without_querying_the_peer, test_guest_reboots_on_isolated_owner_standby_resumes),
        (bugs.boot_after_a_read, test_owner_reboots_gate_refuses_until_cas),
        (bugs.claim_without_standby_and_term, test_replaced_standby_returns_drops_replica),
        (
            bugs.permit_a_boot_before_the_up_to_date_flag_is_cleared,
            test_guest_reboots_without_a_session_outdates_standby,
        ),
        (bugs.take_back_after_a_timeout, partial(test_switchover_winner_loses_power_former_owner_waits, has_run=True)),
        (bugs.ignore_a_restore, test_restored_etcd_freezes_and_guest_continues),
    ],
    ids=lambda each: getattr(each, "__name__", "schedule").removeprefix("test_")[:32],
)
def test_planted_bug_makes_a_stale_copy_reply(
    world: Cluster,
    monkeypatch: pytest.MonkeyPatch,
    plant: Callable[[pytest.MonkeyPatch], None],
    schedule: Callable[[Cluster], None],
) -> None:
    plant(monkeypatch)
    with pytest.raises(ViolationError, match=STALE):
        schedule(world)


def test_design_page_names_only_existing_tests() -> None:
    named = re.findall(r"`(test_\w+)`", (ROOT / "docs/design/cluster.md").read_text(encoding="utf-8"))
    assert named
    assert set(named) <= globals().keys()
