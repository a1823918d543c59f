"""Single decisions of the reconciler, and the order of candidates. test_schedules.py has entire failures."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import limits, placement, replacement, standby_choice
from checkpointd.cluster.machine.rules.reconciler import Reconciler
from checkpointd.cluster.machine.rules.running import ENGINE_STARTS_MAX
from checkpointd.cluster.machine.timers import BACKOFF_FIRST
from checkpointd.cluster.reports import (
    DomainState,
    EngineReport,
    EngineState,
    GuestReport,
    HostReport,
    LearnerReport,
    LearnerState,
    ReplicaReport,
    ReplicaState,
    StoredRecord,
    VolumeReport,
)
from checkpointd.cluster.summary import EtcdSummary, summarize
from checkpointd.daemon.failure import Failure
from checkpointd.daemon.protection import STANDBY_SLOW
from checkpointd.daemon.states import GuestState
from checkpointd.daemon.status_snapshot import HUNG
from checkpointd.daemon.units import SECOND
from checkpointd.ha.schema import ClusterState, Desired, Drain, Guest, GuestSpec, Host
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.primary.machine import late_acks
from checkpointd.util.cpu_policy import CpuPolicy
from checkpointd.util.domain_info import DomainInfo, EndReason, HostIdentity
from checkpointd.util.fitness import FIT, NO_EVIDENCE, UNKNOWN, Evidence
from checkpointd.util.problem import Problem

GIB = 1 << 30
UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
HOSTS = [
    Host(name=f"h{n:02}", key=f"key{n}", address="::1", agent_port=1, control_port=2, bulk_port=3) for n in range(16)
]
A, B, C = HOSTS[:3]
SPEC = GuestSpec(info=DomainInfo(UUID, 1, "web", 1 << 18, 1 << 18, "embedded", HostIdentity("boot", 1, 1)))  # 1 GiB
PAIRED = TermRecord(5, A.id, B.id, Cause.STANDBY)
ALONE = TermRecord(5, A.id, None, Cause.STANDBY)
WON = TermRecord(6, B.id, None, Cause.FAILOVER, previous=A.id)
REFUSAL = Problem("out-of-space", "The volume group is full.")
VOLUMES = {"xvda": VolumeReport(allocated=GIB)}
IDLE = HostReport(secondary_ready=True, free_memory=8 * GIB)


def view(record: TermRecord, spec: GuestSpec = SPEC, *, host: Host = A, intent: int = 0, **local: Any) -> a.View:
    """The view of a host that has adopted `record`, in a cluster of three whose other hosts are idle."""
    owner = {"domain": DomainState.RUNNING, "permitted": True} if record.owner == host.id else {}
    report = replace(GuestReport(stored=StoredRecord(host.id, record, intent)), **{**owner, **local})
    return a.View(
        host=host.id,
        cluster=ClusterState(hosts={each.id: each for each in (A, B, C)}, guests={UUID: Guest(spec, record)}),
        quorum=True,
        local=replace(IDLE, guests={UUID: report}),
        peers={each.id: IDLE for each in (A, B, C) if each != host},
    )


def with_peer(old: a.View, host: Host, **guest: Any) -> a.View:
    return replace(old, peers={**old.peers, host.id: replace(IDLE, guests={UUID: GuestReport(**guest)})})


def with_etcd(old: a.View, record: TermRecord) -> a.View:
    return replace(old, cluster=replace(old.cluster, guests={UUID: Guest(SPEC, record)}))


def drained(old: a.View, host: Host, drain: Drain = Drain.OPERATOR) -> a.View:
    return replace(old, cluster=replace(old.cluster, hosts={**old.cluster.hosts, host.id: replace(host, drain=drain)}))


def engine(state: EngineState) -> EngineReport:
    return EngineReport(state=state, term=5)


def code(reconciler: Reconciler) -> str | None:
    problem = reconciler.problem(UUID)
    return problem.code if problem else None


def first_action(current: a.View, reconciler: Reconciler | None = None, now: int = 0) -> tuple[a.Action, int]:
    """Step at each deadline of an unchanging view. Return the first action and its time."""
    reconciler = reconciler or Reconciler()
    while not (actions := reconciler.step(current, now)):
        deadline = reconciler.deadline()
        assert deadline is not None, "the reconciler waits indefinitely"
        now = deadline
    (action,) = actions
    return action, now


# -------------------------------------------------------------------- the owner


def test_protected_guest_needs_no_action_and_no_timer() -> None:
    reconciler = Reconciler()
    assert reconciler.step(view(PAIRED, engine=engine(EngineState.PROTECTED), output_blocked=True), 0) == []
    assert (reconciler.deadline(), reconciler.problem(UUID)) == (None, None)


def test_busy_guest_gets_no_action() -> None:
    assert Reconciler().step(view(ALONE), 0, {UUID}) == []


def test_output_is_unblocked_before_placement() -> None:
    assert first_action(view(ALONE, output_blocked=True)) == (a.UnblockOutput(UUID), 0)


@pytest.mark.parametrize(("blocked", "limit"), [(True, limits.HUNG_LIMIT), (False, limits.PROCESS_LIMIT)])
def test_unresponsive_engine_is_stopped_after_its_limit(*, blocked: bool, limit: int) -> None:
    current = view(PAIRED, engine=engine(EngineState.UNRESPONSIVE), output_blocked=blocked)
    assert first_action(current) == (a.StopEngine(UUID), limit)


def test_engine_that_responds_in_between_is_not_stopped() -> None:
    reconciler = Reconciler()
    for second in range(100):
        state = EngineState.UNRESPONSIVE if second % 5 else EngineState.PROTECTED
        assert reconciler.step(view(PAIRED, engine=engine(state), output_blocked=True), second * SECOND) == []


def with_replica(old: a.View) -> a.View:
    return with_peer(old, B, replica=ReplicaReport(state=ReplicaState.STANDBY, term=5))


def test_unknown_domain_with_a_working_engine_is_not_taken_for_a_reboot() -> None:
    reconciler = Reconciler()
    current = with_replica(view(PAIRED, domain=DomainState.UNKNOWN, engine=engine(EngineState.PROTECTED)))
    assert (reconciler.step(current, 0), reconciler.deadline()) == ([], None)


@pytest.mark.parametrize("state", [None, EngineState.PEER_LOST, EngineState.HANDED_OVER])
def test_unfit_owner_lets_its_standby_win_even_after_its_engine_has_died(state: EngineState | None) -> None:
    reconciler, unfit = Reconciler(), replace(engine(EngineState.PROTECTED), unfit=True)
    reconciler.step(view(PAIRED, engine=unfit), 0)
    current = view(PAIRED, engine=replace(unfit, state=state) if state else None, output_blocked=True)
    assert first_action(with_replica(current), reconciler)[1] >= limits.FAILOVER_LIMIT


def test_owner_with_failed_storage_keeps_its_standby_until_that_has_no_replica() -> None:
    reconciler = Reconciler()
    current = view(PAIRED, engine=replace(engine(EngineState.PEER_LOST), awaits_storage=True))
    for step, kept in enumerate([with_replica(current)] * 2 + [replace(current, peers={})] * 2):
        assert (reconciler.step(kept, step * limits.FAILOVER_LIMIT), code(reconciler)) == ([], "replica-kept")
    assert reconciler.step(current, 4 * limits.FAILOVER_LIMIT) == [a.StoreIntent(UUID, 6)]


@pytest.mark.parametrize(
    ("local", "action"),
    [({"output_blocked": True}, a.StartEngine), ({"domain": DomainState.ENDED}, a.CompleteShutdown)],
)
def test_replica_of_a_dead_engine_is_kept_until_the_volumes_pass_a_test(local: dict[str, Any], action: type) -> None:
    reconciler = Reconciler()
    assert reconciler.step(with_replica(view(PAIRED, storage_suspect=True, **local)), 0) == []
    assert code(reconciler) == "replica-kept"
    assert [type(each) for each in reconciler.step(with_replica(view(PAIRED, **local)), 0)] == [action]


def test_slow_sync_is_not_a_failure() -> None:
    current = view(PAIRED, engine=engine(EngineState.SYNCING))
    reconciler = Reconciler()
    for peers in (with_peer(current, B, replica=ReplicaReport(state=ReplicaState.SYNCING, term=5)).peers, {}):
        assert reconciler.step(replace(current, peers=peers), 0) == []
        assert reconciler.deadline() is None


def test_engine_that_keeps_exiting_loses_its_standby() -> None:
    current, reconciler, now = with_peer(view(PAIRED), B, stored=StoredRecord(B.id, PAIRED)), Reconciler(), 0
    for _ in range(ENGINE_STARTS_MAX):
        action, now = first_action(current, reconciler, now)
        assert action == a.StartEngine(UUID, SPEC)
        reconciler.completed(action, None, now)
    assert first_action(current, reconciler, now)[0] == a.StoreIntent(UUID, 6)


def test_standby_that_has_failed_twice_comes_last_although_its_backoff_has_passed() -> None:
    """On a busy host, a change of the term takes longer than the first back-offs."""
    reconciler, now, chosen = Reconciler(), 0, []
    for term in (5, 7):
        record = replace(PAIRED, term=term)
        failed = with_peer(view(record, domain=DomainState.PAUSED, held=True), B, stored=StoredRecord(B.id, record))
        assert first_action(failed, reconciler, now)[0] == a.StoreIntent(UUID, term + 1)
        alone = view(replace(PAIRED, term=term + 1, standby=None))
        action, now = first_action(alone, reconciler, now + BACKOFF_FIRST)
        assert isinstance(action, a.PrepareStandby)
        chosen.append(action.host)
    assert chosen == [B, C]


def test_dead_engine_without_quorum_is_restarted_in_its_term() -> None:
    current = replace(view(PAIRED, output_blocked=True), quorum=False, peers={})
    assert first_action(current) == (a.StartEngine(UUID, SPEC), 0)


@pytest.mark.parametrize("frozen", [None, REFUSAL])
def test_owner_without_a_current_state_sends_nothing_to_a_host_that_a_peer_has_removed(frozen: Problem | None) -> None:
    def step(old: a.View, *removed: str) -> list[a.Action]:
        cluster, peers = replace(old.cluster, frozen=frozen), {**old.peers, C.id: replace(IDLE, removed=removed)}
        return Reconciler().step(replace(old, quorum=bool(frozen), cluster=cluster, peers=peers), 0)

    aborted = view(PAIRED, output_blocked=True)
    assert (step(aborted), step(aborted, B.id)) == ([a.StartEngine(UUID, SPEC)], [])
    learner = LearnerReport(host=B.id, term=5, state=LearnerState.CAUGHT_UP)
    copying = view(ALONE, replace(SPEC, learner=B.id), learner=learner)
    assert (step(copying), step(copying, B.id)) == ([], [a.StopLearner(UUID)])


def test_standby_removed_from_the_cluster_is_replaced() -> None:
    current = view(PAIRED, intent=6, engine=engine(EngineState.PROTECTED))
    current = replace(current, cluster=replace(current.cluster, hosts={A.id: A}))
    assert first_action(current) == (a.CompareAndSwap(UUID, PAIRED, PAIRED.next(A.id, None, Cause.STANDBY)), 0)


@pytest.mark.parametrize("state", [EngineState.SYNCING, EngineState.PROTECTED, EngineState.HANDED_OVER])
def test_outdated_engine_ends_the_term_unless_handed_over(state: EngineState) -> None:
    assert Reconciler().step(view(PAIRED, engine=engine(state)), 0) == []
    outdated = view(PAIRED, engine=replace(engine(state), outdated=True))
    assert Reconciler().step(outdated, 0) == ([] if state is EngineState.HANDED_OVER else [a.StoreIntent(UUID, 6)])
    assert Reconciler().step(replace(outdated, quorum=False), 0) == []


@pytest.mark.parametrize("state", [EngineState.SYNCING, EngineState.PROTECTED])
def test_engine_with_other_options_is_reloaded_in_its_term(state: EngineState) -> None:
    other = replace(engine(state), options={"interval": "1s"})
    reconciler, reload, refusal = Reconciler(), a.ReloadEngine(UUID, SPEC.options), Problem("usage-error", "Invalid.")
    assert reconciler.step(replace(view(PAIRED, engine=other), quorum=False), 0) == []
    assert reconciler.step(view(PAIRED, engine=other), 0) == [reload]
    reconciler.completed(reload, refusal, 0)
    assert (reconciler.step(view(PAIRED, engine=other), 1), reconciler.problem(UUID)) == ([], refusal)
    assert reconciler.step(view(PAIRED, engine=replace(other, outdated=True)), 2) == [a.StoreIntent(UUID, 6)]


def test_domain_paused_by_operator_is_not_resumed() -> None:
    reconciler = Reconciler()
    assert reconciler.step(view(ALONE, domain=DomainState.PAUSED), 0) == []
    assert code(reconciler) == "guest-paused"
    assert reconciler.step(view(ALONE, domain=DomainState.PAUSED, held=True), 0) == [a.ResumeGuest(UUID)]


def test_spec_follows_new_disks_but_not_a_new_domid() -> None:
    protected, grown = engine(EngineState.PROTECTED), replace(SPEC.info, disks={"xvda": GIB})
    assert Reconciler().step(view(PAIRED, engine=protected, info=replace(SPEC.info, domid=9)), 0) == []
    update = a.UpdateSpec(UUID, SPEC, replace(SPEC, info=grown))
    assert Reconciler().step(view(PAIRED, engine=protected, info=grown), 0) == [update]


@pytest.mark.parametrize("end", [*EndReason, None])
@pytest.mark.parametrize("permitted", [True, False])
def test_only_a_deliberate_end_with_a_permit_stops_the_guest(end: EndReason | None, *, permitted: bool) -> None:
    action, _ = first_action(view(ALONE, domain=DomainState.ABSENT, end=end, permitted=permitted))
    if permitted and end not in (None, EndReason.REBOOT, EndReason.CRASH, EndReason.HOST_LOST):
        assert action == a.UpdateSpec(UUID, SPEC, replace(SPEC, desired=Desired.STOPPED, ended=end))
    else:
        assert action == a.StoreIntent(UUID, 6)


def test_crash_before_each_observation_doubles_the_delay_until_the_guest_is_stable() -> None:
    crashed, reconciler, now, delays = view(ALONE, domain=DomainState.ENDED, end=EndReason.CRASH), Reconciler(), 0, []
    for _ in range(12):
        action, due = first_action(replace(crashed, quorum=False), reconciler, now)
        assert action == a.CompleteShutdown(UUID)
        reconciler.completed(action, None, due)
        delays.append((due - now) // SECOND)
        now = due
    assert delays == [0, 1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]
    for seconds, crashes in ((599, 12), (600, 0)):
        reconciler.step(view(ALONE), now + seconds * SECOND)
        assert reconciler.recent_crashes(UUID) == crashes


def test_preserved_domain_counts_once_and_boots_only_after_it_is_destroyed() -> None:
    preserved, reconciler, now = view(ALONE, domain=DomainState.ENDED, end=EndReason.CRASH), Reconciler(), 0
    while now < 1000 * SECOND:
        action, now = first_action(preserved, reconciler, now)
        assert action == a.CompleteShutdown(UUID)
        reconciler.completed(action, REFUSAL, now)
    reconciler.step(view(ALONE, domain=DomainState.UNKNOWN), now)
    destroyed = view(ALONE, domain=DomainState.ABSENT, end=EndReason.CRASH)
    assert (reconciler.step(destroyed, now), reconciler.recent_crashes(UUID)) == ([a.StoreIntent(UUID, 6)], 1)


def test_preserved_domain_can_leave_the_cluster() -> None:
    current = view(ALONE, replace(SPEC, desired=Desired.UNMANAGED), domain=DomainState.ENDED, end=EndReason.CRASH)
    assert first_action(current) == (a.Unmanage(UUID), 0)


def test_domain_that_ends_during_a_poweroff_is_not_restarted() -> None:
    current = replace(view(ALONE, domain=DomainState.ENDED, end=EndReason.REBOOT), quorum=False)
    assert first_action(replace(current, local=replace(current.local, powering_off=True))) == (a.DestroyGuest(UUID), 0)


def test_guest_ended_by_host_shutdown_is_neither_stopped_nor_booted() -> None:
    current = drained(view(ALONE, domain=DomainState.ABSENT, end=EndReason.POWEROFF), A, Drain.SHUTDOWN)
    assert Reconciler().step(current, 0) == []


@pytest.mark.parametrize(
    ("reads", "grace"),  # for each read its seconds, and whether it succeeds
    [
        ([(0, True)], 0),
        ([(1, True)], 0),
        ([(3, True)], 2),
        ([(3, True), (0, True)], 2),
        ([(1, False), (1, False), (0, True)], 1),
        ([(6, False), (6, False), (2, True)], 3),
        ([(3, True), (3, True)], 0),
    ],
    ids=["prompt", "member down", "short outage", "next read", "election", "long outage", "slow etcd"],
)
@pytest.mark.parametrize("host", [A, B], ids=["owner", "standby"])
def test_lost_peer_after_an_outage_of_etcd_gets_time_to_reconnect(
    host: Host, reads: list[tuple[int, bool]], grace: int
) -> None:
    reconciler, now = Reconciler(), 0
    for seconds, quorum in reads:
        reconciler.read_completed(now, now := now + seconds * SECOND, quorum=quorum)
    owner = view(PAIRED, intent=6, engine=engine(EngineState.PEER_LOST))
    standby = view(PAIRED, host=B, replica=ReplicaReport(state=ReplicaState.PEER_LOST, term=5))
    action, time = first_action(owner if host is A else standby, reconciler, now)
    assert (a.needs_new_read(action), time) == (True, now + grace * SECOND)


@pytest.mark.parametrize(
    "current",
    [
        pytest.param(view(PAIRED, engine=engine(EngineState.HANDED_OVER)), id="handover"),
        pytest.param(view(PAIRED, domain=DomainState.UNKNOWN, engine=engine(EngineState.SYNCING)), id="reboot"),
        pytest.param(view(WON, host=B, domain=DomainState.ABSENT, never_ran=True), id="relinquish"),
    ],
)
def test_outage_does_not_count_towards_the_wait_for_another_host(current: a.View) -> None:
    current, reconciler = replace(current, peers={}), Reconciler()
    assert reconciler.step(replace(current, quorum=False), 0) == []
    assert first_action(current, reconciler, 100 * SECOND)[1] == 100 * SECOND + limits.PEER_GRACE


def test_boot_grace_is_counted_from_quorum() -> None:
    current, reconciler = replace(view(PAIRED, domain=DomainState.ABSENT, permitted=False), peers={}), Reconciler()
    assert reconciler.step(replace(current, quorum=False), 0) == []
    assert first_action(current, reconciler, 100 * SECOND) == (a.StoreIntent(UUID, 6), 100 * SECOND + limits.PEER_GRACE)


@pytest.mark.parametrize(
    ("standby", "wait"),
    [
        ({"replica": ReplicaReport(state=ReplicaState.STANDBY, term=5)}, limits.FAILOVER_LIMIT),
        ({"stored": StoredRecord(B.id, PAIRED, 6)}, limits.FAILOVER_LIMIT),
        ({"replica": ReplicaReport(state=ReplicaState.UNRESPONSIVE)}, limits.PEER_GRACE),
        ({"replica": ReplicaReport(state=ReplicaState.SYNCING, term=5)}, 0),
        ({}, 0),
    ],
)
def test_boot_waits_for_a_standby_that_can_fail_over(standby: dict[str, Any], wait: int) -> None:
    current = with_peer(view(PAIRED, domain=DomainState.ABSENT, permitted=False), B, **standby)
    assert first_action(current) == (a.StoreIntent(UUID, 6), wait)


@pytest.mark.parametrize("state", [ReplicaState.SYNCING, ReplicaState.STANDBY])
def test_exact_clone_does_not_boot_a_guest_that_the_original_replicates(state: ReplicaState) -> None:
    reconciler, replica = Reconciler(), ReplicaReport(state=state, term=5, peer_connected=True)
    clone = view(PAIRED, domain=DomainState.ABSENT, permitted=False)
    assert not any(reconciler.step(with_peer(clone, B, replica=replica), n * limits.FAILOVER_LIMIT) for n in range(3))
    assert code(reconciler) == "host-cloned"
    rebooted = with_peer(clone, B, replica=replace(replica, peer_connected=False))
    assert first_action(rebooted)[0] == a.StoreIntent(UUID, 6)


def test_missed_poll_does_not_let_a_clone_boot_however_long_it_has_waited() -> None:
    reconciler, replica = Reconciler(), ReplicaReport(state=ReplicaState.STANDBY, term=5, peer_connected=True)
    clone, late = view(PAIRED, domain=DomainState.ABSENT, permitted=False), 2 * limits.FAILOVER_LIMIT
    assert not any(reconciler.step(with_peer(clone, B, replica=replica), now) for now in (0, late))
    assert reconciler.step(replace(clone, peers={}), late) == []


def test_standby_that_returns_late_has_time_to_claim_a_guest_with_io_errors() -> None:
    damaged = replace(engine(EngineState.PEER_LOST), awaits_storage=True, fitness=FIT)
    current, reconciler, late = view(PAIRED, engine=damaged), Reconciler(), 2 * limits.FAILOVER_LIMIT
    assert not any(reconciler.step(replace(current, peers={}), now) for now in (0, late))
    returned = with_peer(current, B, up_to_date=True)
    assert first_action(returned, reconciler, late) == (a.StoreIntent(UUID, 6), late + limits.FAILOVER_LIMIT)


def test_unreachable_agent_of_the_owner_does_not_count_while_the_standby_has_a_replica() -> None:
    replicating = view(PAIRED, host=B, up_to_date=True, replica=ReplicaReport(state=ReplicaState.STANDBY, term=5))
    reconciler, late = Reconciler(), 2 * limits.FAILOVER_LIMIT
    assert not any(reconciler.step(replace(replicating, peers={}), now) for now in (0, late))
    restarted = replace(view(PAIRED, host=B, up_to_date=True), peers={})
    assert first_action(restarted, reconciler, late)[1] == late + limits.PEER_GRACE


def test_guest_without_its_device_model_is_crashed_only_if_it_can_boot_again() -> None:
    current = view(ALONE, device_model_lost=True)
    assert first_action(current) == (a.CrashGuest(UUID), 0)
    assert Reconciler().step(replace(current, quorum=False), 0) == []
    assert first_action(view(PAIRED, device_model_lost=True, output_blocked=True)) == (a.StoreIntent(UUID, 6), 0)
    unmanaged = view(ALONE, replace(SPEC, desired=Desired.UNMANAGED), device_model_lost=True)
    assert first_action(unmanaged) == (a.Unmanage(UUID), 0)


@pytest.mark.parametrize("state", [None, EngineState.PROTECTED, EngineState.PEER_LOST])
def test_guest_without_its_device_model_waits_for_a_takeover_only_while_one_is_possible(
    state: EngineState | None,
) -> None:
    current = view(PAIRED, device_model_lost=True, output_blocked=True, engine=state and engine(state))
    remove_standby = a.StoreIntent(UUID, 6)
    stale_for = (
        limits.PEER_GRACE if state is EngineState.PROTECTED else 0
    )  # the standby's report, which shows no replica
    assert first_action(current) == (remove_standby, stale_for)
    assert first_action(replace(current, peers={})) == (remove_standby, limits.PEER_GRACE)
    assert first_action(with_replica(current)) == (remove_standby, limits.YIELD_LIMIT)


def test_wait_for_a_takeover_without_device_model_pauses_without_quorum() -> None:
    lost = replace(engine(EngineState.PROTECTED), fitness=replace(FIT, device_model=Evidence.of(REFUSAL)))
    current, reconciler = with_replica(view(PAIRED, output_blocked=True, engine=lost)), Reconciler()
    assert reconciler.step(current, 0) == reconciler.step(replace(current, quorum=False), SECOND) == []
    assert first_action(current, reconciler, limits.YIELD_LIMIT)[1] == 2 * limits.YIELD_LIMIT - SECOND


def with_grown_device_model(spec: GuestSpec = SPEC) -> a.View:
    return with_replica(
        view(PAIRED, spec, engine=replace(engine(EngineState.PROTECTED), device_model_needs_renewal=True))
    )


def test_grown_device_model_is_renewed_by_a_switchover_in_its_turn() -> None:
    queued = replace(SPEC, move_term=5)
    assert first_action(with_grown_device_model()) == (a.UpdateSpec(UUID, SPEC, queued), 0)
    assert first_action(with_grown_device_model(queued)) == (a.StartSwitchover(UUID, renews_device_model=True), 0)


def test_grown_device_model_is_not_renewed_on_a_standby_that_is_drained_or_not_ready() -> None:
    current = with_grown_device_model(replace(SPEC, move_term=5))
    not_ready = ReplicaReport(state=ReplicaState.STANDBY, term=5, guest_state=GuestState.UNKNOWN)
    for each in (drained(current, B), with_peer(current, B, replica=not_ready), replace(current, quorum=False)):
        assert not any(isinstance(action, a.StartSwitchover) for action in Reconciler().step(each, 0))


def test_unmanaged_guest_still_completes_its_shutdown() -> None:
    current = view(ALONE, replace(SPEC, desired=Desired.UNMANAGED), stored=None, domain=DomainState.ENDED)
    assert first_action(current) == (a.CompleteShutdown(UUID), 0)


@pytest.mark.parametrize("problem", [REFUSAL, None])
def test_action_that_fails_or_has_no_effect_is_repeated_with_a_limited_back_off(problem: Problem | None) -> None:
    current, reconciler, times = view(ALONE, output_blocked=True), Reconciler(), [0]
    for _ in range(12):
        action, now = first_action(current, reconciler, times[-1])
        reconciler.completed(action, problem, now)
        times.append(now)
    assert times[-1] - times[-2] == limits.RETRY_MAX_URGENT
    assert reconciler.problem(UUID) == problem


# -------------------------------------------------------------------- the other roles, and etcd


def test_standby_claims_only_if_it_can_change_records() -> None:
    current = view(PAIRED, host=B, replica=ReplicaReport(state=ReplicaState.PEER_LOST, term=5))
    assert first_action(current) == (a.Claim(UUID, 5), 0)
    assert Reconciler().step(replace(current, quorum=False), 0) == []
    assert Reconciler().step(replace(current, cluster=replace(current.cluster, frozen=REFUSAL)), 0) == []
    assert Reconciler().step(with_peer(current, A, stored=StoredRecord(A.id, replace(ALONE, term=6))), 0) == []


def test_guest_is_relinquished_only_to_its_former_owner() -> None:
    won = TermRecord(6, B.id, None, Cause.FAILOVER, previous=A.id)
    current = view(won, host=B, intent=7, domain=DomainState.ABSENT, never_ran=True)
    current, reconciler = with_peer(current, C, stored=StoredRecord(C.id, won), domain=DomainState.PAUSED), Reconciler()
    assert reconciler.step(current, 0) == [a.CancelPromotion(UUID)]
    reconciler.completed(a.CancelPromotion(UUID), None, 0)
    assert reconciler.step(current, 0) == [a.CompareAndSwap(UUID, won, replace(won, term=7, cause=Cause.BOOT))]
    current = with_peer(current, A, stored=StoredRecord(A.id, won), domain=DomainState.PAUSED)
    assert reconciler.step(current, 0) == [a.CompareAndSwap(UUID, won, won.next(A.id, None, Cause.RELINQUISH))]


@pytest.mark.parametrize("has_failed", [False, True])
def test_report_from_before_the_failover_does_not_show_that_the_former_owner_runs(has_failed: bool) -> None:
    won = TermRecord(6, B.id, None, Cause.FAILOVER, previous=A.id)
    current = view(won, host=B, intent=7, domain=DomainState.ABSENT, never_ran=True)
    current, reconciler = (
        with_peer(current, A, stored=StoredRecord(A.id, PAIRED), domain=DomainState.RUNNING),
        Reconciler(),
    )
    assert reconciler.step(current, 0) == [a.CancelPromotion(UUID)]
    reconciler.completed(a.CancelPromotion(UUID), None, 0)
    assert reconciler.step(current, 0) == []
    if has_failed:
        current = replace(current, peers={})
    assert reconciler.step(current, 4 * SECOND) == []
    new = replace(won, term=7, cause=Cause.BOOT) if has_failed else won.next(A.id, None, Cause.RELINQUISH)
    assert reconciler.step(current, 15 * SECOND) == [a.CompareAndSwap(UUID, won, new)]


def test_guest_that_runs_although_its_promotion_has_failed_is_not_relinquished() -> None:
    """An operator has unpaused the restored domain, so it may have replied to clients."""
    current = view(WON, host=B, intent=7, never_ran=True, replica=ReplicaReport(state=ReplicaState.FAILED, term=6))
    current = with_peer(current, A, domain=DomainState.PAUSED)
    assert first_action(current) == (a.CompareAndSwap(UUID, WON, WON.next(B.id, None, Cause.BOOT)), 0)


@pytest.mark.parametrize("replica", [ReplicaReport(state=ReplicaState.UNRESPONSIVE), None])
def test_new_owner_does_not_boot_while_its_secondary_may_be_starting_the_guest(replica: ReplicaReport | None) -> None:
    current = view(WON, host=B, domain=DomainState.ABSENT, replica=replica)
    current = replace(current, local=replace(current.local, secondary_ready=False))
    assert first_action(current) == (a.StoreIntent(UUID, 7), limits.PROCESS_LIMIT)


def test_new_owner_does_not_boot_while_its_secondary_has_quarantined_the_replica() -> None:
    current = view(WON, host=B, domain=DomainState.ABSENT, replica=ReplicaReport(state=ReplicaState.UNRESPONSIVE))
    assert current.local.secondary_ready
    assert first_action(current) == (a.StoreIntent(UUID, 7), limits.PROCESS_LIMIT)


def test_former_owner_keeps_its_domain_while_the_owner_cannot_run_the_guest() -> None:
    current, stored = view(WON, domain=DomainState.PAUSED, held=True), StoredRecord(B.id, WON)
    assert Reconciler().step(with_peer(current, B, stored=stored, restored=True), 0) == []
    assert Reconciler().step(with_peer(current, B, stored=stored), 0) == [a.DestroyGuest(UUID, retain_memory=True)]


@pytest.mark.parametrize("drain", [None, *Drain])
@pytest.mark.parametrize("cause", [Cause.SWITCHOVER, Cause.FAILOVER])
def test_former_owner_retains_the_memory_unless_it_shuts_down(cause: Cause, drain: Drain | None) -> None:
    record = replace(WON, cause=cause)
    current = with_peer(view(record, domain=DomainState.PAUSED, held=True), B, stored=StoredRecord(B.id, record))
    cluster = replace(current.cluster, hosts={**current.cluster.hosts, A.id: replace(A, drain=drain)})
    expected = a.DestroyGuest(UUID, retain_memory=drain in (None, Drain.OPERATOR))
    assert Reconciler().step(replace(current, cluster=cluster), 0) == [expected]


@pytest.mark.parametrize("cause", [Cause.FAILOVER, Cause.BOOT, Cause.FORCED])
def test_former_owner_that_returns_after_unprotect_destroys_its_domain(cause: Cause) -> None:
    record, spec = replace(WON, cause=cause), replace(SPEC, desired=Desired.UNMANAGED)
    action, _ = first_action(view(record, spec, host=B, intent=0))
    if isinstance(action, a.StoreIntent):
        cas, _ = first_action(view(record, spec, host=B, intent=action.term))
        assert isinstance(cas, a.CompareAndSwap)
        record = cas.new
    assert first_action(view(record, spec, host=B))[0] == a.Unmanage(UUID)
    assert first_action(view(record, spec, domain=DomainState.PAUSED, held=True))[0] == a.DestroyGuest(UUID)


@pytest.mark.parametrize("found", [replace(PAIRED, term=4), ALONE, None])
def test_lost_record_freezes_only_with_quorum(found: TermRecord | None) -> None:
    current = view(PAIRED, engine=engine(EngineState.PEER_LOST))
    current = with_etcd(current, found) if found else replace(current, cluster=replace(current.cluster, guests={}))
    assert isinstance(first_action(current)[0], a.Freeze)
    assert Reconciler().step(replace(current, quorum=False), 0) == []
    assert Reconciler().step(replace(current, cluster=replace(current.cluster, frozen=REFUSAL)), 0) == []


@pytest.mark.parametrize(
    ("cause", "other", "publishes"),
    [
        (Cause.BOOT, {"domain": DomainState.ABSENT}, True),
        (Cause.FAILOVER, {"domain": DomainState.ABSENT, "never_ran": True}, True),
        (Cause.FAILOVER, {"domain": DomainState.ABSENT}, False),
        (Cause.BOOT, {"domain": DomainState.RUNNING}, False),
    ],
)
def test_forced_record_is_published_unless_another_host_has_run_the_guest_since(
    cause: Cause, other: dict[str, Any], publishes: bool
) -> None:
    forced, in_etcd = TermRecord(7, A.id, None, Cause.FORCED), TermRecord(6, B.id, None, cause)
    both = with_peer(with_etcd(view(forced), in_etcd), B, stored=StoredRecord(B.id, in_etcd), **other)
    assert Reconciler().step(both, 0) == [a.CompareAndSwap(UUID, in_etcd, forced)] * publishes
    (guest,) = summarize(both.cluster, {**both.peers, A.id: both.local}, EtcdSummary(quorum=True)).guests
    assert (guest.split_brain is not None) == (other["domain"] is DomainState.RUNNING)


@pytest.mark.parametrize("term", [7, 9])
def test_forced_record_that_etcd_has_overtaken_blocks_only_its_guest(term: int) -> None:
    reconciler, forced = Reconciler(), TermRecord(7, A.id, None, Cause.FORCED)
    assert reconciler.step(with_etcd(view(forced), TermRecord(term, B.id, None, Cause.FAILOVER)), 0) == []
    assert code(reconciler) == "forced"


@pytest.mark.parametrize("term", [4, 5, 6])
def test_frozen_guest_is_neither_adopted_nor_changed_and_freezes_no_other(term: int) -> None:
    current = with_etcd(
        view(PAIRED, engine=engine(EngineState.PEER_LOST)), replace(PAIRED, term=term, cause=Cause.PROTECT)
    )
    reconciler, cluster = Reconciler(), replace(current.cluster, frozen_guests={UUID: REFUSAL})
    assert reconciler.step(replace(current, cluster=cluster), 0) == []
    assert reconciler.problem(UUID) == REFUSAL
    assert reconciler.step(replace(current, cluster=replace(cluster, guests={})), 0) == []


def test_forced_record_in_etcd_promotes_a_claimed_replica() -> None:
    forced = TermRecord(7, B.id, None, Cause.FORCED)
    assert first_action(with_etcd(view(PAIRED, host=B, intent=6), forced)) == (a.Promote(UUID, forced), 0)


def test_removed_host_boots_nothing() -> None:
    current = view(replace(ALONE, cause=Cause.BOOT), domain=DomainState.ABSENT)
    assert first_action(current) == (a.BootGuest(UUID, SPEC), 0)
    assert Reconciler().step(replace(current, cluster=replace(current.cluster, hosts={})), 0) == []


# -------------------------------------------------------------------- placement


def test_candidates_are_ordered_by_preference_volumes_and_memory() -> None:
    current = view(ALONE)
    current = replace(current, peers={B.id: IDLE, C.id: replace(IDLE, free_memory=9 * GIB)})
    assert placement.Placement(current).candidates(UUID) == [C, B]
    current = with_peer(current, B, volumes=VOLUMES)
    assert placement.Placement(current).candidates(UUID) == [B, C]
    guests = {UUID: Guest(replace(SPEC, preferred_standby=C.id), ALONE)}
    changed = replace(current, cluster=replace(current.cluster, guests=guests))
    assert placement.Placement(changed).candidates(UUID) == [C, B]


@pytest.mark.parametrize(
    ("cause", "dirty_on_c", "first"),
    [
        (Cause.STANDBY, {"c": 1 << 20}, C),
        (Cause.STANDBY, {"c": GIB}, B),
        (Cause.STANDBY, {"unknown to the owner": 0}, B),
        (Cause.PROTECT, {}, C),
    ],
)
def test_preference_applies_only_among_similar_syncs(cause: Cause, dirty_on_c: dict[str, int], first: Host) -> None:
    def volumes(dirty: dict[str, int]) -> dict[str, VolumeReport]:
        return {"xvda": VolumeReport(allocated=99 * GIB, dirty=dirty)}

    spec = GuestSpec(info=replace(SPEC.info, disks={"xvda": 99 * GIB}), preferred_standby=C.id)
    current = view(replace(ALONE, cause=cause), spec, volumes=volumes({"b": 0, "c": 0}))
    current = with_peer(with_peer(current, B, volumes=volumes({"b": 0})), C, volumes=volumes(dirty_on_c))
    assert first_action(current) == (a.PrepareStandby(UUID, spec, first), 0)


@pytest.mark.parametrize(("current_host", "stale_host"), [(B, C), (C, B)])
def test_guest_that_has_left_the_cluster_is_placed_by_bytes_to_sync(current_host: Host, stale_host: Host) -> None:
    spec = GuestSpec(info=replace(SPEC.info, disks={"xvda": 99 * GIB}), desired=Desired.UNMANAGED)
    shared = {"xvda": VolumeReport(allocated=99 * GIB, dirty={"shared": 0})}
    current = with_peer(view(ALONE, spec, volumes=shared), current_host, volumes=shared)
    current = with_peer(current, stale_host, volumes={"xvda": VolumeReport(allocated=99 * GIB)})
    assert placement.Placement(current).candidates(UUID) == [current_host, stale_host]


def test_candidates_exclude_hosts_that_cannot_be_the_standby() -> None:
    current = view(ALONE)
    for without_b in (
        drained(current, B),
        with_peer(current, B, domain=DomainState.PAUSED),
        replace(current, peers={C.id: IDLE}),
        replace(current, peers={B.id: HostReport(), C.id: IDLE}),
    ):
        assert placement.Placement(without_b).candidates(UUID) == [C]


def taken_over(spec: GuestSpec = SPEC, cause: Cause = Cause.SWITCHOVER, *, by_yield: bool = False) -> a.View:
    """The view of B, while the former owner A has its stale domain."""
    current = view(replace(WON, cause=cause), spec, host=B, by_yield=by_yield)
    return with_peer(current, A, domain=DomainState.PAUSED, volumes=VOLUMES)


@pytest.mark.parametrize("third_has_volumes", [False, True])
def test_former_owner_is_awaited_after_switchover(*, third_has_volumes: bool) -> None:
    third = replace(IDLE, free_memory=9 * GIB, guests={UUID: GuestReport(volumes=VOLUMES if third_has_volumes else {})})
    current, reconciler = replace(taken_over(), peers={**taken_over().peers, C.id: third}), Reconciler()
    assert (reconciler.step(current, 0), code(reconciler)) == ([], None)
    assert reconciler.step(with_peer(current, A, volumes=VOLUMES), SECOND) == [a.PrepareStandby(UUID, SPEC, A)]


def test_former_owner_that_keeps_its_domain_is_awaited_once() -> None:
    reconciler, prepare = Reconciler(), a.PrepareStandby(UUID, SPEC, C)
    limit = standby_choice.HANDOVER_LIMIT + SECOND
    assert first_action(taken_over(), reconciler) == (prepare, limit)
    reconciler.completed(prepare, None, limit)
    assert reconciler.step(taken_over(), limit) == [a.StoreIntent(UUID, 7)]


@pytest.mark.parametrize(
    "current",
    [
        pytest.param(drained(taken_over(), A), id="drained"),
        pytest.param(replace(taken_over(), peers={C.id: IDLE}), id="down"),
        pytest.param(taken_over(cause=Cause.FAILOVER), id="failover"),
        pytest.param(taken_over(by_yield=True), id="yield"),
    ],
)
def test_former_owner_is_not_awaited(current: a.View) -> None:
    assert first_action(current) == (a.PrepareStandby(UUID, current.cluster.guests[UUID].spec, C), 0)


def test_choice_that_awaits_a_read_of_etcd_is_the_same_in_the_next_step() -> None:
    current, reconciler = view(ALONE, replace(SPEC, move_term=4)), Reconciler()
    (action,) = reconciler.step(current, 0)
    assert a.needs_new_read(action)
    assert reconciler.step(current, 1) == [action]


def test_refusing_hosts_are_asked_in_turn_with_a_back_off() -> None:
    current, reconciler, now, asked = view(ALONE), Reconciler(), 0, []
    for _ in range(6):
        action, now = first_action(current, reconciler, now)
        assert isinstance(action, a.PrepareStandby)
        reconciler.completed(action, REFUSAL, now)
        asked.append((action.host, now // SECOND))
    assert asked == [(B, 0), (C, 0), (B, 2), (C, 2), (B, 6), (C, 6)]
    reconciler.step(current, now)
    assert code(reconciler) == "no-standby"
    assert REFUSAL.message in str(reconciler.problem(UUID))


def test_refusing_hosts_are_asked_at_once_when_the_guest_has_another_cpu() -> None:
    current, reconciler, now = view(ALONE), Reconciler(), 0
    for _ in range(6):
        action, now = first_action(current, reconciler, now)
        reconciler.completed(action, REFUSAL, now)
    masked = Guest(replace(SPEC, info=SPEC.info.requiring(CpuPolicy((1,)), None)), ALONE)
    current = replace(current, cluster=replace(current.cluster, guests={UUID: masked}))
    action, asked = first_action(current, reconciler, now)
    assert (type(action), asked) == (a.PrepareStandby, now)


def test_many_guests_are_spread_with_two_preparations_per_host() -> None:
    uuids = [f"{n:08x}{UUID[8:]}" for n in range(200)]
    one = view(ALONE)
    current = replace(
        one,
        cluster=ClusterState(hosts={each.id: each for each in HOSTS}, guests=dict.fromkeys(uuids, Guest(SPEC, ALONE))),
        local=replace(IDLE, guests=dict.fromkeys(uuids, one.local.guests[UUID])),
        peers={each.id: IDLE for each in HOSTS[1:]},
    )
    reconciler = Reconciler()
    actions = reconciler.step(current, 0)
    asked = [action.host for action in actions if isinstance(action, a.PrepareStandby)]
    assert asked[:15] == HOSTS[1:]
    assert Counter(asked) == dict.fromkeys(HOSTS[1:], 2)
    assert reconciler.step(current, 0, {action.uuid for action in actions}) == []


# -------------------------------------------------------------------- an unfit standby

FIT_ENGINE = replace(engine(EngineState.PROTECTED), fitness=FIT)
FIT_REPLICA = ReplicaReport(state=ReplicaState.STANDBY, term=5, fitness=FIT)


def replicating(primary: EngineReport = FIT_ENGINE, **replica: Any) -> a.View:
    return with_peer(view(PAIRED, engine=primary), B, replica=replace(FIT_REPLICA, **replica))


def without_etcd(old: a.View, host: Host) -> a.View:
    return replace(old, peers={**old.peers, host.id: replace(old.peers[host.id], etcd_problem=REFUSAL)})


NO_REPLY = replace(FIT, client_network=Evidence.of(Problem("probe-address-unreachable", "No reply.")))
NO_CARRIER = replace(FIT, client_network=Evidence.of(REFUSAL))
UNANSWERED = replace(FIT_ENGINE, fitness=NO_REPLY)
UNFIT = {
    "no reply to its probe": replicating(fitness=NO_REPLY),
    "dead probe address, and no evidence": replicating(UNANSWERED, fitness=replace(NO_REPLY, storage=UNKNOWN)),
    "on the owner's failed switch": replicating(replace(FIT_ENGINE, fitness=NO_CARRIER), fitness=NO_CARRIER),
    "not ready": replicating(not_ready=REFUSAL),
    "no carrier": replicating(fitness=NO_CARRIER),
    "no evidence": replicating(fitness=NO_EVIDENCE),
    "secondary hangs": replicating(state=ReplicaState.UNRESPONSIVE),
    "agent hangs": replace(replicating(), peers={C.id: IDLE}),
    "action hangs": with_peer(replicating(), B, replica=FIT_REPLICA, overdue=REFUSAL),
    "no etcd": without_etcd(replicating(), B),
}
KEPT = {
    "fit": replicating(),
    "dead probe address": replicating(UNANSWERED, fitness=NO_REPLY),
    "probe address that drops requests": replicating(UNANSWERED, fitness=replace(FIT, client_network=UNKNOWN)),
    "no other host": drained(UNFIT["not ready"], C),
    "no other fit host": without_etcd(UNFIT["not ready"], C),
    "the other host's action hangs": with_peer(UNFIT["not ready"], C, overdue=REFUSAL),
    "owner takes no checkpoints": replicating(replace(FIT_ENGINE, problem=HUNG), not_ready=REFUSAL),
    "no quorum": replace(UNFIT["no etcd"], quorum=False),
    "owner's storage": replicating(replace(FIT_ENGINE, fitness=replace(FIT, storage=UNKNOWN)), not_ready=REFUSAL),
    "owner's storage during a back-off": replicating(
        replace(FIT_ENGINE, state=EngineState.SYNCING, backs_off=True, fitness=replace(FIT, storage=UNKNOWN))
    ),
}


@pytest.mark.parametrize("name", UNFIT)
def test_unfit_standby_is_removed_only_once_another_host_has_accepted(name: str) -> None:
    reconciler = Reconciler()
    action, now = first_action(UNFIT[name], reconciler)
    assert (action, now) == (a.PrepareStandby(UUID, SPEC, C), replacement.UNFIT_LIMIT)
    reconciler.completed(action, REFUSAL, now)
    retry, now = first_action(UNFIT[name], reconciler, now)
    assert retry == action
    reconciler.completed(action, None, now)
    assert reconciler.step(UNFIT[name], now) == [a.StoreIntent(UUID, 6)]


@pytest.mark.parametrize("name", KEPT)
def test_standby_is_kept_if_replacing_it_would_not_help(name: str) -> None:
    reconciler = Reconciler()
    actions = [each for n in range(5) for each in reconciler.step(KEPT[name], n * replacement.UNFIT_LIMIT)]
    assert all(each == a.UpdateSpec(UUID, SPEC, replace(SPEC, left_hosts=(C.id,))) for each in actions)


@pytest.mark.parametrize(("tenths", "replaced"), [(2, False), (7, True)])
def test_flapping_standby_is_replaced_only_if_it_is_mostly_unfit(tenths: int, replaced: bool) -> None:
    reconciler, step = Reconciler(), replacement.UNFIT_LIMIT // 30
    views = (UNFIT["not ready"] if n % 10 < tenths else KEPT["fit"] for n in range(300))
    assert any(reconciler.step(each, n * step) for n, each in enumerate(views)) is replaced


SLOW = replicating(replace(FIT_ENGINE, standby_slow=True))


@pytest.mark.parametrize("late_reports", [False, True])
def test_standby_is_not_replaced_for_the_late_acks_of_a_passing_overload(late_reports: bool) -> None:
    """Acks are late for two minutes, and count for the engine's whole window. A late report must not end the wait."""
    reconciler, late = (
        Reconciler(),
        replicating(replace(FIT_ENGINE, standby_slow=True), state=ReplicaState.UNRESPONSIVE),
    )
    views = [late if late_reports and n % 10 == 9 else SLOW for n in range(120 + late_acks.WINDOW)]
    assert not any(reconciler.step(each, n * SECOND) for n, each in enumerate(views + 600 * [KEPT["fit"]]))


def test_standby_that_stays_slow_is_replaced() -> None:
    turn = a.UpdateSpec(UUID, SPEC, replace(SPEC, move_term=PAIRED.term))
    assert first_action(SLOW) == (turn, replacement.SLOW_LIMIT)


def test_slow_standby_that_becomes_unfit_is_replaced_as_soon_as_any_other() -> None:
    reconciler, now = Reconciler(), 10 * SECOND
    assert not reconciler.step(SLOW, 0)
    assert first_action(UNFIT["secondary hangs"], reconciler, now)[1] == now + replacement.UNFIT_LIMIT


@pytest.mark.parametrize(("current", "is_replaced"), [(SLOW, False), (UNFIT["not ready"], True)])
def test_host_that_is_slow_for_another_guest_replaces_only_an_unfit_standby(current: a.View, is_replaced: bool) -> None:
    other = view(replace(PAIRED, standby=C.id), engine=replace(FIT_ENGINE, standby_slow=True)).local.guests[UUID]
    current = replace(current, local=replace(current.local, guests={**current.local.guests, "other": other}))
    cluster = {**current.cluster.guests, "other": Guest(SPEC, replace(PAIRED, standby=C.id))}
    current, reconciler = replace(current, cluster=replace(current.cluster, guests=cluster)), Reconciler()
    assert any(reconciler.step(current, n * 60 * SECOND, {"other"}) for n in range(20)) is is_replaced


@pytest.mark.parametrize(("fault", "most"), [(REFUSAL, 30), (STANDBY_SLOW, 5)])
def test_fault_of_every_standby_causes_few_replacements_in_a_day(fault: Problem, most: int) -> None:
    machine, record = replacement.Replacement(), PAIRED
    for now in range(0, 86400 * SECOND, 10 * SECOND):
        due = machine.observe(record, fault, now, protected=fault == STANDBY_SLOW)
        if due is not None and due <= now:
            record = record.next(A.id, C.id if record.standby == B.id else B.id, Cause.STANDBY)
    assert 2 < record.term - PAIRED.term <= most


def test_claim_with_an_older_status_of_its_replica_waits_for_its_cause() -> None:
    def claimed(state: ReplicaState, *, handover: bool) -> a.View:
        return view(PAIRED, host=B, intent=6, replica=ReplicaReport(state=state, term=5, handover=handover))

    action, time = first_action(claimed(ReplicaState.STANDBY, handover=False))
    assert (action, time > 0) == (a.CompareAndSwap(UUID, PAIRED, WON), True)
    switchover = a.CompareAndSwap(UUID, PAIRED, replace(WON, cause=Cause.SWITCHOVER))
    assert first_action(claimed(ReplicaState.CLAIMED, handover=True)) == (switchover, 0)


# -------------------------------------------------------------------- failed attempts


@pytest.mark.parametrize("source", ["start", "exit", "candidate", "session", "standby's agent"])
def test_cause_of_a_failed_attempt_is_reported_across_terms_until_the_guest_is_protected(source: str) -> None:
    reconciler = Reconciler()
    reconciler.step(view(PAIRED), 0)
    match source:
        case "start":
            for _ in range(ENGINE_STARTS_MAX):
                reconciler.completed(a.StartEngine(UUID, SPEC), REFUSAL, 1)
            reconciler.step(view(PAIRED), 1)
        case "exit":  # systemd has already restarted the primary
            reconciler.step(view(PAIRED, engine=engine(EngineState.SYNCING), engine_exit=Failure(1, REFUSAL)), 1)
        case "candidate":
            reconciler.completed(a.PrepareStandby(UUID, SPEC, B), REFUSAL, 1)
        case "session":
            reconciler.step(view(PAIRED, engine=replace(engine(EngineState.PEER_LOST), problem=REFUSAL)), 1)
        case _:
            reconciler.step(with_peer(view(PAIRED), B, problem=REFUSAL), limits.PEER_GRACE)
    later = replace(PAIRED, term=7)
    reconciler.step(view(later, engine=EngineReport(state=EngineState.SYNCING, term=7)), limits.PEER_GRACE)
    assert REFUSAL.message in str(reconciler.last_failure(UUID))
    reconciler.step(view(later, engine=EngineReport(state=EngineState.PROTECTED, term=7)), limits.PEER_GRACE)
    assert reconciler.last_failure(UUID) is None


def test_old_exit_and_loss_of_a_working_standby_are_no_failed_attempts() -> None:
    reconciler = Reconciler()
    for state in (EngineState.SYNCING, EngineState.SYNCING, EngineState.PROTECTED, EngineState.PEER_LOST):
        reconciler.step(view(PAIRED, engine=engine(state), engine_exit=Failure(1, REFUSAL)), 0)
        assert reconciler.last_failure(UUID) is None


def test_primary_that_is_killed_during_its_sync_is_a_failed_attempt() -> None:
    reconciler = Reconciler()
    reconciler.step(view(PAIRED), 0)
    reconciler.completed(a.StartEngine(UUID, SPEC), None, 1)
    reconciler.step(view(PAIRED), 2)
    assert "engine-failed" in str(reconciler.last_failure(UUID))
