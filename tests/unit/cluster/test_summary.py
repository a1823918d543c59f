"""The states that an operator sees, and their layout in `checkpointd status`."""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any

import pytest

from checkpointd.admin.daemons import DaemonStatus, HostOverview
from checkpointd.cli import cluster_status
from checkpointd.cli.status import MemberStatus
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
from checkpointd.cluster.schema import ClusterState, Desired, Drain, Guest, GuestSpec, Host
from checkpointd.cluster.summary import ClusterSummary, EtcdSummary, GuestState, Health, summarize
from checkpointd.daemon.status import (
    ColoStatus,
    GuestStatus,
    PrimaryDiskStatus,
    PrimaryStatus,
    ReplicaStatus,
    SecondaryVmStatus,
)
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.primary.colo import problems as colo_problems
from checkpointd.secondary.guest.monitor import CHECK_PENDING
from checkpointd.util import codec
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.problem import Problem

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
INFO = DomainInfo(UUID, 4, "web", 1000, 1000, "embedded", HostIdentity("", 1, 1))


def host(name: str) -> Host:
    return Host(name=name, key=name, address=name, agent_port=1, control_port=2, bulk_port=3)


ALPHA, BETA = host("alpha"), host("beta")
RECORD = TermRecord(2, ALPHA.id, BETA.id, Cause.STANDBY)
ALONE = RECORD.next(ALPHA.id, None, Cause.STANDBY)
QUORUM = EtcdSummary(quorum=True, members=3)
NO_QUORUM = EtcdSummary(quorum=False, members=3, error="No member responds.")
FULL = Problem("no-space", "beta has no space.", "Add some.")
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
    **spec: Any,
) -> ClusterSummary:
    """Summarize two hosts with one guest. A host without a report is down."""
    state = ClusterState(
        hosts={BETA.id: BETA, ALPHA.id: ALPHA},
        guests={UUID: Guest(GuestSpec(info=INFO, **spec), record)},
        frozen=frozen,
    )
    reports = {each.id: HostReport(guests={UUID: guest}) for each, guest in ((ALPHA, alpha), (BETA, beta)) if guest}
    return summarize(state, reports, etcd, dict.fromkeys(reports, statuses))


def primary(**fields: Any) -> PrimaryStatus:
    return PrimaryStatus(uuid=UUID, state="protected", since=0, **fields)


VM_LOST = ReplicaStatus(
    uuid=UUID,
    state="peer-lost",
    since=0,
    secondary_vm=SecondaryVmStatus(state="failed", lost=Problem("secondary-vm-lost", "It has ended.")),
)

CASES: dict[str, tuple[ClusterSummary, str]] = {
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
    "engine hangs": (summary(engine(EngineState.UNRESPONSIVE)), "unprotected daemon-unresponsive"),
    "first copy": (summary(engine(EngineState.SYNCING), replica(ReplicaState.SYNCING)), "syncing copying"),
    "no standby": (summary(RUNNING, record=ALONE), "unprotected awaiting-standby"),
    "standby refuses": (summary(replace(RUNNING, problem=FULL), record=ALONE), "unprotected no-space"),
    "switchover requested": (summary(move_to=BETA.id), "switching switching-over"),
    "handed over": (summary(engine(EngineState.HANDED_OVER)), "switching switching-over"),
    "promoting": (summary(replica(ReplicaState.PROMOTING), record=ALONE), "switching resuming"),
    "promotion has failed": (summary(replica(ReplicaState.FAILED), record=ALONE), "blocked promotion-failed"),
    "just added": (summary(GuestReport(), record=replace(ALONE, cause=Cause.PROTECT)), "unprotected awaiting-standby"),
    "booting": (summary(GuestReport(), record=ALONE), "switching booting"),
    "boot has failed": (summary(GuestReport(problem=FULL), record=ALONE), "blocked no-space"),
    "paused": (summary(GuestReport(domain=DomainState.PAUSED)), "blocked guest-paused"),
    "shut down": (summary(GuestReport(), desired=Desired.STOPPED), "stopped guest-stopped"),
    "shut down, host off": (summary(None, None, desired=Desired.STOPPED), "stopped guest-stopped"),
    "first readiness check": (
        summary(statuses=(ReplicaStatus(uuid=UUID, state="standby", since=0, not_ready=CHECK_PENDING),)),
        "syncing copying",
    ),
    "secondary VM is lost": (summary(statuses=(primary(not_ready=colo_problems.VM_LOST),)), "unprotected colo-vm-lost"),
    "secondary VM and guest are lost": (
        summary(GuestReport(), replica(ReplicaState.CLAIMING), statuses=(VM_LOST,)),
        "blocked secondary-vm-lost",
    ),
    "failover would fail": (
        summary(statuses=(ReplicaStatus(uuid=UUID, state="standby", since=0, not_ready=FULL),)),
        "unprotected no-space",
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_guest_in_situation_has_state_and_code(name: str) -> None:
    cluster, expected = CASES[name]
    (guest,) = cluster.guests
    assert guest.detail
    assert f"{guest.state} {guest.detail.code}" == expected
    assert cluster.protected == (guest.state is GuestState.STOPPED)
    assert (cluster.health is Health.CRITICAL) == (guest.state is GuestState.BLOCKED)
    assert codec.loads(ClusterSummary, codec.dumps(cluster)) == cluster
    page = cluster_status.page(cluster)
    assert max(map(len, page)) <= WIDTH
    assert str(guest.detail) in " ".join(" ".join(page).split())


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
    assert (cluster.guests[0].state, cluster.protected, cluster.health) == ("protected", False, "critical")
    assert "can fail over" in " ".join(cluster_status.page(cluster))


def test_cluster_with_unhealthy_etcd_member_is_protected_and_degraded() -> None:
    cluster = summary(etcd=replace(QUORUM, unhealthy=("https://gamma:2379",)))
    assert (cluster.protected, cluster.health) == (True, "degraded")
    assert "etcd: 2 of 3" in cluster_status.page(cluster)[0]


def test_unmanaged_guest_is_omitted() -> None:
    cluster = summary(RUNNING, desired=Desired.UNMANAGED)
    assert (cluster.guests, cluster.health, cluster.hosts[0].guests) == ((), "healthy", 0)


def test_page_of_healthy_cluster_has_one_line_per_guest() -> None:
    assert cluster_status.page(summary(statuses=(primary(epoch_age_ns=22_000_000),))) == [
        "Cluster: HEALTHY   etcd: 3 of 3   alpha: up   beta: up",
        "GUEST  STATE      HOST   STANDBY  LAG   DETAIL",
        "web    protected  alpha  beta     22ms",
    ]


def test_page_during_first_copy_shows_progress() -> None:
    status = primary(ram_pages=1000, copied_pages=250, disks=PrimaryDiskStatus(bytes=100, out_of_sync_bytes=60))
    cluster = summary(engine(EngineState.SYNCING), statuses=(status,))
    assert cluster_status.page(cluster)[2].endswith("Copying to beta: disks 40%, memory 25%.")


@pytest.mark.parametrize("problem", [None, FULL])
def test_member_with_pair_guest_shows_it_separately_and_counts_it(problem: Problem | None) -> None:
    mail = replace(primary(domain="mail", not_ready=problem), uuid="other")
    entry = DaemonStatus("primary", UUID, 1, 1, 4, None, "", domains=(primary(domain="web"),))
    host = HostOverview(daemons=(entry, replace(entry, id="other", domains=(mail,))))
    member = MemberStatus.of(summary(), host, ())
    cluster, _, pair = "\n".join(member.page(0)).partition("Outside the cluster")
    assert ("web" in cluster, "mail" in cluster, "web" in pair, "mail" in pair) == (True, False, False, True)
    assert member.protected == (problem is None)


def test_heading_with_many_hosts_wraps() -> None:
    hosts = [replace(host(f"host-{number:02}"), drain=Drain.OPERATOR) for number in range(16)]
    lines = cluster_status.heading(summarize(ClusterState(hosts={each.id: each for each in hosts}), {}, QUORUM))
    assert max(map(len, lines)) <= WIDTH
    assert " ".join(lines).count(": down, drained") == 16


def test_page_before_sync_has_started_shows_no_progress() -> None:
    """Until the disks are compared, no region counts as out of sync."""
    status = replace(primary(ram_pages=1000, disks=PrimaryDiskStatus(bytes=100)), state="connecting")
    cluster = summary(engine(EngineState.SYNCING), statuses=(status,))
    assert cluster_status.page(cluster)[2].endswith("Copying to beta.")


def test_page_with_colo_guest_shows_mode_and_no_lag_behind_a_matching_vm() -> None:
    colo = ColoStatus(mode="colo", released_by_comparison=99, released_by_checkpoint=1)
    matching = ReplicaStatus(uuid=UUID, state="standby", since=0, copy_to_promote="secondary-vm")
    assert cluster_status.page(summary(statuses=(primary(epoch_age_ns=9 * 10**9, colo=colo), matching)))[1:] == [
        "GUEST  STATE      HOST   STANDBY  LAG  MODE  COMPARED  DETAIL",
        "web    protected  alpha  beta     -    colo  99%",
    ]


def test_guest_that_has_fallen_back_to_remus_is_protected_and_shows_why() -> None:
    cluster = summary(statuses=(primary(colo=ColoStatus(reason=FULL)),))
    assert cluster.protected
    assert f"Remus is in effect. {FULL}" in " ".join(cluster_status.page(cluster))
    assert "COMPARED" in " ".join(MemberStatus.of(cluster, HostOverview(daemons=()), ["web"]).page(0))
