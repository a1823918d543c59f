"""The states that an operator sees, and their layout in `checkpointd status`."""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any

import pytest

from checkpointd.admin.daemons import DaemonStatus
from checkpointd.admin.status import Health, LocalFacts, Status, status_of
from checkpointd.cli import status_page
from checkpointd.cli.tables import WIDTH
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
from checkpointd.cluster.summary import EtcdSummary, summarize
from checkpointd.daemon.failure import Failure
from checkpointd.daemon.states import GuestState, PrimaryState, SecondaryState
from checkpointd.daemon.status import (
    Bottleneck,
    ColoStatus,
    GuestStatus,
    LatencyLimit,
    LightEpochStatus,
    PrimaryDiskStatus,
    PrimaryStatus,
    ReplicaStatus,
    SecondaryVmStatus,
    SyncStatus,
    ThrottleCause,
    ThrottleStatus,
)
from checkpointd.ha.ownership import Ownership
from checkpointd.ha.schema import ClusterState, Desired, Drain, Guest, GuestSpec, Host
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.primary.colo import problems as colo_problems
from checkpointd.primary.suspend_advice import suspend_advice
from checkpointd.secondary.guest.monitor import CHECK_PENDING
from checkpointd.util import codec
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.fitness import FIT, Condition, Evidence, Fitness
from checkpointd.util.problem import Problem, ProblemCode
from tests.support.examples.status import READY_PRIMARY, READY_REPLICA
from tests.support.fakes.etcd_members import ELSEWHERE

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
INFO = DomainInfo(UUID, 4, "web", 1000, 1000, "embedded", HostIdentity("", 1, 1))


def host(name: str) -> Host:
    return Host(name=name, key=name, address=name, agent_port=1, control_port=2, bulk_port=3)


ALPHA, BETA = host("alpha"), host("beta")
RECORD = TermRecord(2, ALPHA.id, BETA.id, Cause.STANDBY)
ALONE = RECORD.next(ALPHA.id, None, Cause.STANDBY)
QUORUM = EtcdSummary(quorum=True, members=3)
NO_QUORUM = EtcdSummary(quorum=False, members=3, error="No member responds.")
FULL = Problem("out-of-space", "beta has no space.", "Add some.")
NO_DAEMONS = LocalFacts("alpha", 0)
RUNNING = GuestReport(domain=DomainState.RUNNING)


def engine(state: EngineState, term: int = 2) -> GuestReport:
    return replace(RUNNING, engine=EngineReport(state=state, term=term), output_blocked=True)


def replica(state: ReplicaState, term: int = 2) -> GuestReport:
    return GuestReport(replica=ReplicaReport(state=state, term=term))


PROTECTING, STANDING_BY = engine(EngineState.PROTECTED), replica(ReplicaState.STANDBY)


def summary(
    alpha: GuestReport | None = PROTECTING,
    beta: GuestReport | None = STANDING_BY,
    *,
    record: TermRecord = RECORD,
    etcd: EtcdSummary = QUORUM,
    frozen: Problem | None = None,
    statuses: tuple[GuestStatus, ...] = (),
    without_status: Host | None = None,
    local: LocalFacts = NO_DAEMONS,
    **spec: Any,
) -> Status:
    """Summarize two hosts with one guest. A host without a report is down."""
    state = ClusterState(
        hosts={BETA.id: BETA, ALPHA.id: ALPHA},
        guests={UUID: Guest(GuestSpec(info=INFO, **spec), record)},
        frozen=frozen,
    )
    reports = {
        each.id: HostReport(guests={UUID: guest}, etcd_members=ELSEWHERE)
        for each, guest in ((ALPHA, alpha), (BETA, beta))
        if guest
    }
    statuses += (
        primary(),
        ReplicaStatus(uuid=UUID, state=SecondaryState.STANDBY, since=0, **READY_REPLICA),
    )  # the first of each role is used
    replies = {each: statuses for each in reports if state.hosts[each] != without_status}
    return status_of(local, summarize(state, reports, etcd, replies))


def page(status: Status, *, detailed: bool = False) -> list[str]:
    return status_page.page(status, 0, detailed=detailed)


def primary(**fields: Any) -> PrimaryStatus:
    return PrimaryStatus(uuid=UUID, state=PrimaryState.PROTECTED, since=0, **READY_PRIMARY | fields)


VM_LOST = ReplicaStatus(
    uuid=UUID,
    state=SecondaryState.PEER_LOST,
    since=0,
    secondary_vm=SecondaryVmStatus(state="failed", lost=Problem("secondary-vm-lost", "It has ended.")),
)

CASES: dict[str, tuple[Status, str]] = {
    "standby's agent is down": (summary(beta=None), "unprotected agent-unreachable"),
    "owner's agent is down": (summary(None), "unprotected agent-unreachable"),
    "owner is lost": (summary(None, replica(ReplicaState.PEER_LOST)), "switching failing-over"),
    "owner and secondary VM are lost": (
        summary(None, replica(ReplicaState.PEER_LOST), statuses=(VM_LOST,)),
        "blocked secondary-vm-lost",
    ),
    "owner and etcd are lost": (summary(None, replica(ReplicaState.PEER_LOST), etcd=NO_QUORUM), "blocked no-quorum"),
    "owner is lost, frozen": (summary(None, replica(ReplicaState.CLAIMED), frozen=FULL), "blocked cluster-frozen"),
    "owner is lost, stale replica": (summary(None, replica(ReplicaState.PEER_LOST, 1)), "blocked owner-unreachable"),
    "owner is lost during a sync": (summary(None, replica(ReplicaState.SYNCING)), "blocked owner-unreachable"),
    "standby is lost": (summary(engine(EngineState.PEER_LOST), None), "blocked standby-lost"),
    "standby and etcd are lost": (summary(engine(EngineState.PEER_LOST), None, etcd=NO_QUORUM), "blocked no-quorum"),
    "engine has died": (summary(replace(RUNNING, output_blocked=True)), "blocked standby-lost"),
    "engine hangs": (summary(engine(EngineState.UNRESPONSIVE)), "unknown daemon-unresponsive"),
    "primary's status is missing": (summary(without_status=ALPHA), "unknown daemon-unresponsive"),
    "secondary's status is missing": (summary(without_status=BETA), "unknown daemon-unresponsive"),
    "first copy": (summary(engine(EngineState.SYNCING), replica(ReplicaState.SYNCING)), "syncing full-sync"),
    "no standby": (summary(RUNNING, record=ALONE), "unprotected awaiting-standby"),
    "standby refuses": (summary(replace(RUNNING, problem=FULL), record=ALONE), "unprotected out-of-space"),
    "switchover requested": (summary(move_to=BETA.id), "switching switching-over"),
    "handed over": (summary(engine(EngineState.HANDED_OVER)), "switching switching-over"),
    "handed over to a hung agent": (summary(engine(EngineState.HANDED_OVER), None), "unknown agent-unreachable"),
    "promoting": (summary(replica(ReplicaState.PROMOTING), record=ALONE), "switching resuming"),
    "promotion has failed": (summary(replica(ReplicaState.FAILED), record=ALONE), "blocked promotion-failed"),
    "just added": (summary(GuestReport(), record=replace(ALONE, cause=Cause.PROTECT)), "unprotected awaiting-standby"),
    "booting": (summary(GuestReport(), record=ALONE), "switching booting"),
    "boot has failed": (summary(GuestReport(problem=FULL), record=ALONE), "blocked out-of-space"),
    "paused": (summary(GuestReport(domain=DomainState.PAUSED)), "blocked guest-paused"),
    "shut down": (summary(GuestReport(), desired=Desired.STOPPED), "stopped single-copy"),
    "shut down, host off": (summary(None, None, desired=Desired.STOPPED), "stopped single-copy"),
    "first readiness check": (
        summary(
            statuses=(
                ReplicaStatus(
                    uuid=UUID, state=SecondaryState.STANDBY, since=0, **READY_REPLICA, not_ready=CHECK_PENDING
                ),
            )
        ),
        "syncing readiness-check-pending",
    ),
    "secondary VM is lost": (
        summary(statuses=(primary(not_ready=colo_problems.VM_LOST),)),
        "unprotected secondary-vm-lost",
    ),
    "secondary VM and guest are lost": (
        summary(GuestReport(), replica(ReplicaState.CLAIMING), statuses=(VM_LOST,)),
        "blocked secondary-vm-lost",
    ),
    "failover would fail": (
        summary(
            statuses=(ReplicaStatus(uuid=UUID, state=SecondaryState.STANDBY, since=0, **READY_REPLICA, not_ready=FULL),)
        ),
        "unprotected out-of-space",
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_guest_in_situation_has_state_and_code(name: str) -> None:
    cluster, expected = CASES[name]
    (guest,) = cluster.guests
    assert guest.detail
    assert f"{guest.state} {guest.detail.code}" == expected
    assert not cluster.protected
    assert (cluster.health is Health.CRITICAL) == (guest.state is GuestState.BLOCKED)
    assert codec.loads(Status, codec.dumps(cluster)) == cluster
    for lines in (page(cluster), page(cluster, detailed=True)):
        assert max(map(len, lines)) <= WIDTH
        assert str(guest.detail) in " ".join(" ".join(lines).split())


def test_guest_is_protected_only_if_engine_and_replica_agree_in_term() -> None:
    owners = [None, RUNNING, *itertools.starmap(engine, itertools.product(EngineState, (0, 1, 2, 3)))]
    standbys = [None, GuestReport(), *itertools.starmap(replica, itertools.product(ReplicaState, (0, 1, 2, 3)))]
    pairs = itertools.product(owners, standbys)
    assert [pair for pair in pairs if summary(*pair).guests[0].state == "protected"] == [(PROTECTING, STANDING_BY)]


def test_summary_with_outdated_state_uses_newest_adopted_record() -> None:
    stored = StoredRecord(BETA.id, RECORD.next(BETA.id, None, Cause.FAILOVER))
    (guest,) = summary(PROTECTING, replace(RUNNING, stored=stored), etcd=NO_QUORUM).guests
    assert (guest.host, guest.standby, guest.term, guest.state) == ("beta", None, 3, "unprotected")


@pytest.mark.parametrize("obstacle", [{"etcd": NO_QUORUM}, {"frozen": FULL}])
def test_cluster_that_cannot_change_records_is_not_protected(obstacle: dict[str, Any]) -> None:
    cluster = summary(**obstacle)
    assert (cluster.guests[0].state, cluster.protected, cluster.health) == ("unprotected", False, "critical")
    assert "can fail over" in " ".join(page(cluster))


def test_cluster_with_unhealthy_etcd_member_is_protected_and_degraded() -> None:
    cluster = summary(etcd=replace(QUORUM, unhealthy=("https://gamma:2379",)))
    assert (cluster.protected, cluster.health) == (True, "degraded")
    assert "etcd:   2 of 3 members healthy; unhealthy: https://gamma:2379" in page(cluster)


def test_unmanaged_guest_is_omitted() -> None:
    cluster = summary(RUNNING, desired=Desired.UNMANAGED)
    assert (cluster.guests, cluster.health, cluster.hosts[0].guests) == ((), "healthy", 0)


def test_page_of_healthy_cluster_has_one_line_per_guest() -> None:
    assert page(
        summary(
            statuses=(primary(epoch_age_ns=22_000_000, latency_ns=9_000_000, latency_limit=LatencyLimit.CHECKPOINT),)
        )
    ) == [
        "Health: HEALTHY",
        "Guests: 1 protected",
        "Hosts:  alpha up, beta up",
        "etcd:   3 of 3 members healthy",
        "",
        "GUEST  STATE      HOST   STANDBY  MODE   LAG   PAUSE P99  LATENCY",
        "web    protected  alpha  beta     remus  22ms  -          9ms (checkpoint)",
    ]


def test_page_during_first_copy_shows_progress() -> None:
    status = primary(ram_pages=1000, copied_pages=250, disks=PrimaryDiskStatus(bytes=100, out_of_sync_bytes=60))
    cluster = summary(engine(EngineState.SYNCING), statuses=(replace(status, state=PrimaryState.SYNCING),))
    assert "web: Copying to beta: disks 40%, memory 25%." in page(cluster)


def test_throttle_is_in_the_progress_of_a_sync_and_leaves_a_guest_protected() -> None:
    throttle = ThrottleStatus(
        share=0.6, cause=ThrottleCause.SYNC, bottleneck=Bottleneck.LINK, bytes_per_s=1, at_limit=False
    )
    status = primary(ram_pages=1000, copied_pages=1000, throttle=throttle)
    cluster = summary(engine(EngineState.SYNCING), statuses=(replace(status, state=PrimaryState.SYNCING),))
    assert "web: Copying to beta: memory 100%, guest throttled by 60%." in page(cluster)
    assert "Health: HEALTHY" in page(summary(statuses=(status,)))


@pytest.mark.parametrize("report", [PROTECTING, engine(EngineState.SYNCING)], ids=["current report", "old report"])
def test_details_do_not_contradict_a_primary_that_has_completed_its_sync(report: GuestReport) -> None:
    text = " ".join(page(summary(report, replica(ReplicaState.SYNCING)), detailed=True))
    assert "The copy to beta is complete" in text
    assert "protected for" not in text


@pytest.mark.parametrize(
    ("ahead", "text"),
    [
        (0, "Copying to beta: memory 0%. 1m30s left at 2.0MiB/s."),
        (2, "Queued behind 2 syncs on the owner. Copied to beta: memory 0%."),
    ],
)
def test_detail_of_a_sync_has_its_speed_or_its_place_in_the_queue(ahead: int, text: str) -> None:
    sync = SyncStatus(remaining_bytes=1, bytes_per_s=2 << 20, eta_ns=90 * 10**9, ahead_on_owner=ahead)
    status = replace(primary(ram_pages=1000, sync=sync), state=PrimaryState.SYNCING)
    cluster = summary(engine(EngineState.SYNCING), statuses=(status,))
    assert (str(cluster.guests[0].detail), page(cluster)[-1]) == (text, f"web: {text}")
    assert cluster.guests[0].is_progressing, "`protect` keeps waiting"


def test_age_of_a_state_does_not_depend_on_the_clock_of_the_reader() -> None:
    status = summary(statuses=(primary(state_age_ns=40 * 10**9),))
    assert "Primary:        protected for 40s" in status_page.page(status, 26 * 60, detailed=True)


def local_daemons(*guests: GuestStatus) -> LocalFacts:
    roles = {PrimaryStatus: "primary", ReplicaStatus: "secondary"}
    return LocalFacts(
        "alpha", 0, [DaemonStatus(roles[type(g)], g.uuid, 1, 1, 4, None, "", domains=(g,)) for g in guests]
    )


@pytest.mark.parametrize(("problem", "state"), [(None, "protected"), (FULL, "unprotected")])
def test_member_with_pair_guest_lists_it_in_the_same_table_and_counts_it(problem: Problem | None, state: str) -> None:
    mail = primary(domain="mail", not_ready=problem, peer="192.0.2.9", peer_connected=True, standby_ready=True)
    status = summary(local=local_daemons(primary(domain="web"), replace(mail, uuid="other")))
    assert [line.split()[:4] for line in page(status)[6:8]] == [
        ["mail", state, "alpha", "192.0.2.9"],
        ["web", "protected", "alpha", "beta"],
    ]
    assert page(status)[2] == "Hosts:  alpha up, beta up, 192.0.2.9 up"
    assert ([guest.arbiter for guest in status.guests], status.protected) == (["pair", "cluster"], problem is None)


@pytest.mark.parametrize(("term", "protected"), [(RECORD.term, True), (RECORD.term + 1, False)])
def test_guest_that_has_left_the_cluster_counts_only_after_a_failover_in_a_pair(term: int, protected: bool) -> None:
    active = ReplicaStatus(uuid=UUID, state=SecondaryState.ACTIVE, since=0, term=term)
    assert summary(RUNNING, desired=Desired.UNMANAGED, local=local_daemons(active)).protected is protected


OUTPUT_BLOCKED = primary(term=2, not_ready=Problem("output-blocked", "Output is blocked."))


def secondary(state: SecondaryState, code: ProblemCode) -> ReplicaStatus:
    return ReplicaStatus(uuid=UUID, state=state, since=0, term=2, reason=Problem(code, "It has failed."))


@pytest.mark.parametrize(
    ("owner", "standby", "role"),
    [
        (engine(EngineState.SYNCING), STANDING_BY, replace(OUTPUT_BLOCKED, state=PrimaryState.SYNCING)),
        (PROTECTING, None, OUTPUT_BLOCKED),
        (None, STANDING_BY, secondary(SecondaryState.ENGINE_LOST, "engine-lost")),
        (None, replica(ReplicaState.CLAIMING), secondary(SecondaryState.CLAIMING, "claim-failed")),
    ],
    ids=["resync", "standby's agent is down", "engine and agent are down", "claim is not stored"],
)
def test_guest_that_is_blocked_in_a_pair_is_blocked_in_a_cluster(
    owner: GuestReport | None, standby: GuestReport | None, role: GuestStatus
) -> None:
    (pair,), (cluster,) = status_of(local_daemons(role), None).guests, summary(owner, standby, statuses=(role,)).guests
    assert pair.detail
    assert cluster.detail
    assert (pair.state, cluster.state, cluster.detail.code) == ("blocked", "blocked", pair.detail.code)
    assert cluster.is_progressing == (role.state is PrimaryState.SYNCING)
    assert summary(owner, standby, statuses=(replace(role, term=1),)).guests[0].state != "blocked"


@pytest.mark.parametrize(("name", "state"), [("alpha", "unknown"), ("beta", "unknown"), ("gamma", "protected")])
def test_damaged_record_counts_on_the_owner_and_the_standby(name: str, state: str) -> None:
    local = LocalFacts(name, 0, unreadable={UUID: Problem("state-error", "It is damaged.")})
    assert [guest.state for guest in summary(local=local).guests] == [state]


def test_split_brain_on_a_third_host_is_critical_there() -> None:
    record = replace(Ownership(UUID), conflict=Problem("split-brain", "Split brain."))
    status = summary(local=LocalFacts("gamma", 0, records=[record]))
    assert (status.guests[0].state, status.protected, status.health) == ("protected", False, "critical")
    assert page(status)[-1] == "web: On this host: Split brain."


def test_heading_with_many_hosts_wraps() -> None:
    hosts = [replace(host(f"host-{number:02}"), drain=Drain.OPERATOR) for number in range(16)]
    lines = page(status_of(NO_DAEMONS, summarize(ClusterState(hosts={each.id: each for each in hosts}), {}, QUORUM)))
    assert max(map(len, lines)) <= WIDTH
    assert " ".join(" ".join(lines).split()).count(" down (drained)") == 16


def test_page_before_sync_has_started_shows_no_progress() -> None:
    """Until the disks are compared, no region counts as out of sync."""
    status = replace(primary(ram_pages=1000, disks=PrimaryDiskStatus(bytes=100)), state=PrimaryState.CONNECTING)
    cluster = summary(engine(EngineState.SYNCING), statuses=(status,))
    assert page(cluster)[-1].endswith("Copying to beta.")


def test_page_with_colo_guest_shows_mode_and_no_lag_behind_a_matching_vm() -> None:
    colo = ColoStatus(mode="colo", released_by_comparison=99, released_by_checkpoint=1)
    matching = ReplicaStatus(
        uuid=UUID, state=SecondaryState.STANDBY, since=0, **READY_REPLICA, copy_to_promote="secondary-vm"
    )
    assert page(summary(statuses=(primary(epoch_age_ns=9 * 10**9, colo=colo), matching)))[-1:] == [
        "web    protected  alpha  beta     colo  -    -          -"
    ]


def test_guest_that_has_fallen_back_to_remus_is_protected_and_shows_why() -> None:
    cluster = summary(statuses=(primary(colo=ColoStatus(reason=FULL)),))
    assert cluster.protected
    assert f"Remus is in effect. {FULL}" in " ".join(page(cluster))
    assert "Compared" in " ".join(page(cluster, detailed=True))


@pytest.mark.parametrize("resource", ["storage", "state_directory", "client_network"])
@pytest.mark.parametrize("step", ["peer-lost", "claiming", "claimed", "promoting"])
def test_move_is_blocked_by_a_fault_of_the_new_host_only(step: str, resource: str) -> None:
    unfit = Fitness(**{resource: Evidence.of(FULL)})
    status = ReplicaStatus(uuid=UUID, state=SecondaryState(step), since=0, peer_fitness=unfit)
    assert status.verdict[0] is GuestState.SWITCHING
    state, problem = replace(status, fitness=unfit).verdict
    target = GuestReport(replica=ReplicaReport(state=ReplicaState(step), term=2, guest_state=state, problem=problem))
    statuses = (replace(status, fitness=unfit, term=2),)
    for each in (
        summary(None, target, statuses=statuses),
        summary(engine(EngineState.HANDED_OVER), target, statuses=statuses),
        summary(None, target, record=RECORD.next(BETA.id, None, Cause.FAILOVER)),
    ):
        (guest,) = each.guests
        assert (guest.state, guest.detail and guest.detail.code) == (GuestState.BLOCKED, FULL.code)


@pytest.mark.parametrize("in_cluster", [True, False])
def test_suspend_advice_keeps_the_health_and_a_large_device_model_degrades_it(in_cluster: bool) -> None:
    def status(**fields: Any) -> Status:
        role = primary(domain="web", **fields)
        return summary(statuses=(role,)) if in_cluster else status_of(local_daemons(role), None)

    advised, warned = status(suspend_advice=suspend_advice(10**8, 10**8)), status(device_model_warning=FULL)
    assert (advised.health, warned.health, warned.protected) == (Health.HEALTHY, Health.DEGRADED, True)
    assert "guest-types.md" in " ".join(page(advised))
    assert f"web on alpha: {FULL}" in page(warned)


@pytest.mark.parametrize("in_cluster", [True, False])
def test_advice_about_full_epochs_names_the_guest_and_keeps_the_health(in_cluster: bool) -> None:
    advice = Problem("full-epochs", "Most are full.", "Run `checkpointd switchover GUEST`.")
    epochs = LightEpochStatus(full={"serial-port": 99}, advice=advice)
    role = codec.loads(PrimaryStatus, codec.dumps(primary(domain="web", light_epochs=epochs)))
    status = summary(statuses=(role,)) if in_cluster else status_of(local_daemons(role), None)
    assert status.health is Health.HEALTHY
    assert "Most are full. Run `checkpointd switchover web`" in " ".join(" ".join(page(status)).split())


@pytest.mark.parametrize("hosts", ["alpha", "beta", "alpha and beta"])
@pytest.mark.parametrize("reader", ["cluster", "owner", "standby"])
def test_host_only_bridge_degrades_the_health_and_keeps_the_guest_protected(reader: str, hosts: str) -> None:
    problem = Problem("host-only-bridge", "The bridge has no uplink.", "Add one.")
    warned = replace(FIT, client_network=Evidence(Condition.OK, problem))
    alpha, beta = (warned if name in hosts else FIT for name in ("alpha", "beta"))
    owner = primary(domain="web", peer="beta", fitness=alpha, peer_fitness=beta)
    fields: dict[str, Any] = READY_REPLICA | {"fitness": beta, "peer_fitness": alpha}
    standby = ReplicaStatus(uuid=UUID, domain="web", peer="alpha", state=SecondaryState.STANDBY, since=0, **fields)
    status = {
        "cluster": summary(statuses=(owner, standby)),
        "owner": status_of(local_daemons(owner), None),
        "standby": status_of(replace(local_daemons(standby), name="beta"), None),
    }[reader]
    assert (status.health, status.protected, status.guests[0].can_move) == (Health.DEGRADED, True, True)
    assert [line for line in page(status) if "uplink" in line] == [f"web on {hosts}: {problem}"]


@pytest.mark.parametrize("state", [None, EngineState.UNRESPONSIVE, EngineState.SYNCING, EngineState.PEER_LOST])
@pytest.mark.parametrize("record", [RECORD, ALONE])
def test_last_failure_is_shown_in_each_phase_of_a_retry(state: EngineState | None, record: TermRecord) -> None:
    owner = replace(engine(state) if state else RUNNING, last_failure=Failure(1, FULL))
    connecting = replace(primary(), state=PrimaryState.CONNECTING)
    (guest,) = summary(owner, GuestReport(), record=record, statuses=(connecting,)).guests
    assert FULL.message in guest.activity
    assert "Copying" not in guest.activity
