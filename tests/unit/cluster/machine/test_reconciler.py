"""Single decisions of the reconciler, and the order of candidates. test_schedules.py has entire failures."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.machine import placement
from checkpointd.cluster.machine import reconciler as r
from checkpointd.cluster.machine.reconciler import SECOND, Reconciler
from checkpointd.cluster.reports import (
    DomainState,
    EngineReport,
    EngineState,
    GuestReport,
    HostReport,
    ReplicaReport,
    ReplicaState,
    StoredRecord,
)
from checkpointd.ha.schema import ClusterState, Desired, Drain, Guest, GuestSpec, Host
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util.domain_info import DomainInfo, EndReason, HostIdentity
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


@pytest.mark.parametrize(("blocked", "limit"), [(True, r.HUNG_LIMIT), (False, r.PROCESS_LIMIT)])
def test_unresponsive_engine_is_stopped_after_its_limit(*, blocked: bool, limit: int) -> None:
    current = view(PAIRED, engine=engine(EngineState.UNRESPONSIVE), output_blocked=blocked)
    assert first_action(current) == (a.StopEngine(UUID), limit)


def test_engine_that_responds_in_between_is_not_stopped() -> None:
    reconciler = Reconciler()
    for second in range(100):
        state = EngineState.UNRESPONSIVE if second % 5 else EngineState.PROTECTED
        assert reconciler.step(view(PAIRED, engine=engine(state), output_blocked=True), second * SECOND) == []


def test_slow_sync_is_not_a_failure() -> None:
    current = view(PAIRED, engine=engine(EngineState.SYNCING))
    reconciler = Reconciler()
    for peers in (with_peer(current, B, replica=ReplicaReport(state=ReplicaState.SYNCING, term=5)).peers, {}):
        assert reconciler.step(replace(current, peers=peers), 0) == []
        assert reconciler.deadline() is None


def test_engine_that_keeps_exiting_loses_its_standby() -> None:
    current, reconciler, now = with_peer(view(PAIRED), B, stored=StoredRecord(B.id, PAIRED)), Reconciler(), 0
    for _ in range(r.ENGINE_STARTS_MAX):
        action, now = first_action(current, reconciler, now)
        assert action == a.StartEngine(UUID, SPEC)
        reconciler.completed(action, None, now)
    assert first_action(current, reconciler, now)[0] == a.StoreIntent(UUID, 6)


def test_standby_that_has_failed_twice_comes_last_although_its_backoff_has_passed() -> None:
    """On a busy host, a change of the term takes longer than the first back-offs."""
    reconciler, now, chosen = Reconciler(), 0, []
    for term in (5, 7):
        record = replace(PAIRED, term=term)
        failed = with_peer(view(record, output_blocked=True), B, stored=StoredRecord(B.id, record))
        assert first_action(failed, reconciler, now)[0] == a.StoreIntent(UUID, term + 1)
        alone = view(replace(PAIRED, term=term + 1, standby=None))
        action, now = first_action(alone, reconciler, now + r.BACKOFF_FIRST)
        assert isinstance(action, a.PrepareStandby)
        chosen.append(action.host)
    assert chosen == [B, C]


def test_dead_engine_without_quorum_is_restarted_in_its_term() -> None:
    current = replace(view(PAIRED, output_blocked=True), quorum=False, peers={})
    assert first_action(current) == (a.StartEngine(UUID, SPEC), 0)


def test_standby_removed_from_the_cluster_is_replaced() -> None:
    current = view(PAIRED, intent=6, engine=engine(EngineState.PROTECTED))
    current = replace(current, cluster=replace(current.cluster, hosts={A.id: A}))
    assert first_action(current) == (a.CompareAndSwap(UUID, PAIRED, PAIRED.next(A.id, None, Cause.STANDBY)), 0)


def test_changed_options_end_the_term() -> None:
    reconciler, protected = Reconciler(), engine(EngineState.PROTECTED)
    assert reconciler.step(view(PAIRED, engine=protected), 0) == []
    changed = replace(SPEC, options={"interval": "50ms"})
    assert reconciler.step(view(PAIRED, changed, engine=protected), 0) == [a.StoreIntent(UUID, 6)]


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
    if permitted and end not in (None, EndReason.REBOOT, EndReason.HOST_LOST):
        assert action == a.UpdateSpec(UUID, SPEC, replace(SPEC, desired=Desired.STOPPED, ended=end))
    else:
        assert action == a.StoreIntent(UUID, 6)


def test_guest_ended_by_host_shutdown_is_neither_stopped_nor_booted() -> None:
    current = drained(view(ALONE, domain=DomainState.ABSENT, end=EndReason.POWEROFF), A, Drain.SHUTDOWN)
    assert Reconciler().step(current, 0) == []


def test_boot_grace_is_counted_from_quorum() -> None:
    current, reconciler = replace(view(PAIRED, domain=DomainState.ABSENT, permitted=False), peers={}), Reconciler()
    assert reconciler.step(replace(current, quorum=False), 0) == []
    assert first_action(current, reconciler, 100 * SECOND) == (a.StoreIntent(UUID, 6), 100 * SECOND + r.PEER_GRACE)


@pytest.mark.parametrize(
    ("standby", "wait"),
    [
        ({"replica": ReplicaReport(state=ReplicaState.STANDBY, term=5)}, r.FAILOVER_LIMIT),
        ({"stored": StoredRecord(B.id, PAIRED, 6)}, r.FAILOVER_LIMIT),
        ({"replica": ReplicaReport(state=ReplicaState.UNRESPONSIVE)}, r.PEER_GRACE),
        ({"replica": ReplicaReport(state=ReplicaState.SYNCING, term=5)}, 0),
        ({}, 0),
    ],
)
def test_boot_waits_for_a_standby_that_can_fail_over(standby: dict[str, Any], wait: int) -> None:
    current = with_peer(view(PAIRED, domain=DomainState.ABSENT, permitted=False), B, **standby)
    assert first_action(current) == (a.StoreIntent(UUID, 6), wait)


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
    assert times[-1] - times[-2] == r.RETRY_MAX_URGENT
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
    assert reconciler.step(current, 0) == [a.CompareAndSwap(UUID, won, won.next(B.id, None, Cause.BOOT))]
    current = with_peer(current, A, domain=DomainState.PAUSED)
    assert reconciler.step(current, 0) == [a.CompareAndSwap(UUID, won, won.next(A.id, None, Cause.RELINQUISH))]


def test_guest_that_runs_although_its_promotion_has_failed_is_not_relinquished() -> None:
    """An operator has unpaused the restored domain, so it may have replied to clients."""
    current = view(WON, host=B, intent=7, never_ran=True, replica=ReplicaReport(state=ReplicaState.FAILED, term=6))
    current = with_peer(current, A, domain=DomainState.PAUSED)
    assert first_action(current) == (a.CompareAndSwap(UUID, WON, WON.next(B.id, None, Cause.BOOT)), 0)


@pytest.mark.parametrize("replica", [ReplicaReport(state=ReplicaState.UNRESPONSIVE), None])
def test_new_owner_does_not_boot_while_its_secondary_may_be_starting_the_guest(replica: ReplicaReport | None) -> None:
    current = view(WON, host=B, domain=DomainState.ABSENT, replica=replica)
    current = replace(current, local=replace(current.local, secondary_ready=False))
    assert first_action(current) == (a.StoreIntent(UUID, 7), r.PROCESS_LIMIT)


def test_new_owner_does_not_boot_while_its_secondary_has_quarantined_the_replica() -> None:
    current = view(WON, host=B, domain=DomainState.ABSENT, replica=ReplicaReport(state=ReplicaState.UNRESPONSIVE))
    assert current.local.secondary_ready
    assert first_action(current) == (a.StoreIntent(UUID, 7), r.PROCESS_LIMIT)


def test_former_owner_keeps_its_domain_while_the_owner_cannot_run_the_guest() -> None:
    current, stored = view(WON, domain=DomainState.PAUSED, held=True), StoredRecord(B.id, WON)
    assert Reconciler().step(with_peer(current, B, stored=stored, restored=True), 0) == []
    assert Reconciler().step(with_peer(current, B, stored=stored), 0) == [a.DestroyGuest(UUID)]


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


@pytest.mark.parametrize("term", [5, 7, 9])
def test_forced_record_blocks_only_its_guest_whatever_the_term_in_etcd(term: int) -> None:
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
    current = with_peer(current, B, has_volumes=True)
    assert placement.Placement(current).candidates(UUID) == [B, C]
    guests = {UUID: Guest(replace(SPEC, preferred_standby=C.id), ALONE)}
    changed = replace(current, cluster=replace(current.cluster, guests=guests))
    assert placement.Placement(changed).candidates(UUID) == [C, B]


def test_candidates_exclude_hosts_that_cannot_be_the_standby() -> None:
    current = view(ALONE)
    for without_b in (
        drained(current, B),
        with_peer(current, B, domain=DomainState.PAUSED),
        replace(current, peers={C.id: IDLE}),
        replace(current, peers={B.id: HostReport(), C.id: IDLE}),
    ):
        assert placement.Placement(without_b).candidates(UUID) == [C]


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


def test_many_guests_are_spread_with_two_first_copies_per_host() -> None:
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
