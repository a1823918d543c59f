"""`protected` needs positive evidence from both hosts, for every reader. A host that is alive is never down."""

from __future__ import annotations

from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.admin.cluster.client import Survey
from checkpointd.admin.cluster.guest_check import quorum_result, zone_results
from checkpointd.admin.status import LocalFacts, status_of
from checkpointd.cli.status_page import page
from checkpointd.cluster.local.daemon_replies import DaemonReplies
from checkpointd.cluster.machine import problems
from checkpointd.cluster.machine.actions import View
from checkpointd.cluster.machine.placement import Placement
from checkpointd.cluster.reports import (
    DomainState,
    GuestReport,
    HostReport,
    MemberReport,
    ReplicaReport,
    ReplicaState,
    Route,
    StoredRecord,
)
from checkpointd.cluster.summary import ClusterSummary, EtcdSummary, summarize
from checkpointd.daemon.states import PrimaryState, SecondaryState
from checkpointd.daemon.status import PrimaryStatus, ReplicaStatus
from checkpointd.daemon.status_snapshot import HUNG, StatusSnapshot
from checkpointd.ha.requests import AgentPoll
from checkpointd.ha.schema import ClusterState, Desired, Guest, GuestSpec, Host
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.secondary.guest.agent_contact import AGENT_DOWN, AgentContact
from checkpointd.util.clock import Clock
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.fitness import FIT, UNKNOWN, Evidence
from checkpointd.util.problem import Problem
from tests.support.fakes.etcd_members import ELSEWHERE, LOCAL

UUID = "2f1e8a34-5b0c-4d0e-9f57-0c6f2b7f4e11"
A, B, C = (Host(name=name, key=name, address=name, agent_port=1, control_port=2, bulk_port=3) for name in "abc")
RECORD = TermRecord(2, A.id, B.id, Cause.STANDBY)
SPEC = GuestSpec(info=DomainInfo(UUID, 4, "web", 1000, 1000, "embedded", HostIdentity("", 1, 1)))
STATE = ClusterState(hosts={each.id: each for each in (A, B, C)}, guests={UUID: Guest(SPEC, RECORD)})
QUORUM = EtcdSummary(quorum=True)
FAULT = Problem("local-io-error", "It has failed.")
COMMON: dict[str, Any] = {"uuid": UUID, "since": 0, "term": 2, "fitness": FIT, "peer_fitness": FIT}
PRIMARY = PrimaryStatus(state=PrimaryState.PROTECTED, standby_ready=True, **COMMON)
REPLICA = ReplicaStatus(state=SecondaryState.STANDBY, owner_ready=True, **COMMON)


def reports_of(primary: PrimaryStatus = PRIMARY, replica: ReplicaStatus = REPLICA) -> dict[str, HostReport]:
    daemons = DaemonReplies(primaries={UUID: primary}, replicas={UUID: replica}, is_secondary_unresponsive=False)
    owner = GuestReport(domain=DomainState.RUNNING, engine=daemons.engine(UUID))
    return {
        A.id: HostReport(secondary_ready=True, etcd_members=ELSEWHERE, guests={UUID: owner}),
        B.id: HostReport(
            secondary_ready=True, etcd_members=ELSEWHERE, guests={UUID: GuestReport(replica=daemons.replica(UUID))}
        ),
        C.id: HostReport(secondary_ready=True, etcd_members=ELSEWHERE),
    }


def cluster_states(primary: PrimaryStatus, replica: ReplicaStatus) -> set[str]:
    """Return the states that `status` and the agents' metrics show."""
    reports = reports_of(primary, replica)
    summaries = summarize(STATE, reports, QUORUM, {A.id: [primary], B.id: [replica]}), summarize(STATE, reports, QUORUM)
    return {each.guests[0].state for each in summaries}


def text_of(summary: ClusterSummary) -> str:
    return " ".join(" ".join(page(status_of(LocalFacts("c", 0), summary), 0)).split())


def test_guest_with_all_evidence_is_protected_for_every_reader() -> None:
    assert cluster_states(PRIMARY, REPLICA) | {PRIMARY.verdict[0], REPLICA.verdict[0]} == {"protected"}
    assert (PRIMARY.fault, REPLICA.fault) == (None, None)


@pytest.mark.parametrize("on_owner", [True, False])
@pytest.mark.parametrize("resource", ["storage", "state_directory", "client_network"])
@pytest.mark.parametrize("evidence", [UNKNOWN, Evidence.of(FAULT)], ids=["unknown", "failed"])
def test_resource_that_is_not_ok_gives_one_state_for_every_reader(
    on_owner: bool, resource: str, evidence: Evidence
) -> None:
    unfit = replace(FIT, **{resource: evidence})
    owner, standby = (unfit, FIT) if on_owner else (FIT, unfit)
    primary = replace(PRIMARY, fitness=owner, peer_fitness=standby)
    replica = replace(REPLICA, fitness=standby, peer_fitness=owner)
    failed = "blocked" if on_owner and resource != "state_directory" else "unprotected"
    states = cluster_states(primary, replica) | {primary.verdict[0], replica.verdict[0]}
    assert states == {failed if evidence.failed else "unknown"}
    assert primary.fault == replica.fault is not None


@pytest.mark.parametrize(
    ("problem", "state"),
    [(FAULT, "unprotected"), (HUNG, "unknown"), (Problem("output-blocked", "Blocked."), "blocked")],
)
def test_problem_of_one_daemon_shows_on_the_other_and_in_the_cluster(problem: Problem, state: str) -> None:
    primary, replica = replace(PRIMARY, standby_ready=False), replace(REPLICA, owner_ready=False)
    assert None not in (primary.fault, replica.fault)
    assert cluster_states(replace(PRIMARY, not_ready=problem), replica) == {state}
    assert cluster_states(primary, replace(REPLICA, not_ready=problem)) == {state}


@pytest.mark.parametrize("fault", [{"etcd_problem": FAULT}, {"state_problem": FAULT}])
@pytest.mark.parametrize(("host", "state"), [(A, "unprotected"), (B, "unprotected"), (C, "protected")])
def test_host_that_cannot_change_a_record_is_named(host: Host, state: str, fault: dict[str, Any]) -> None:
    reports = reports_of()
    summary = summarize(STATE, reports | {host.id: replace(reports[host.id], **fault)}, QUORUM)
    assert summary.guests[0].state == state
    assert all(each in text_of(summary) for each in ("DEGRADED", f"{host.name} unfit", f"On {host.name}: {FAULT}"))


@pytest.mark.parametrize("host", [A, B], ids=["owner", "standby"])
@pytest.mark.parametrize(
    "fault",
    [
        {"overdue": problems.action_overdue("busy")},
        {"restored": True, "problem": FAULT},
        {"problem": problems.stale_state("web", 2)},
    ],
    ids=["hung action", "unreadable record", "lost record"],
)
def test_host_that_cannot_act_for_one_guest_leaves_it_unprotected(host: Host, fault: dict[str, Any]) -> None:
    reports = reports_of()
    reports[host.id] = HostReport(guests={UUID: replace(reports[host.id].guests[UUID], **fault)})
    (guest,) = summarize(STATE, reports, QUORUM).guests
    assert (guest.state, str(guest.detail).count(f"On {host.name}: ")) == ("unprotected", 1)


def test_boot_that_hangs_is_named() -> None:
    owner = HostReport(guests={UUID: GuestReport(overdue=problems.action_overdue("booting it"))})
    assert "Booting on a. On a: The agent is still booting it" in text_of(summarize(STATE, {A.id: owner}, QUORUM))


SYNCING = GuestReport(
    stored=StoredRecord(B.id, RECORD), replica=ReplicaReport(state=ReplicaState.SYNCING, term=2, peer_connected=True)
)
ALIVE = {
    "etcd": summarize(replace(STATE, heartbeats=(A.id,)), {}, QUORUM),
    "third host": summarize(STATE, {C.id: HostReport(peers=(A.id,))}, QUORUM),
    "replication": summarize(STATE, {B.id: HostReport(guests={UUID: SYNCING})}, QUORUM),
    "hung agent": summarize(STATE, {}, QUORUM, {A.id: []}),
}


@pytest.mark.parametrize("path", ALIVE)
def test_owner_that_is_alive_by_one_path_is_not_down(path: str) -> None:
    summary = ALIVE[path]
    assert (summary.hosts[0].up, summary.hosts[0].reachable, summary.guests[0].state) == (True, False, "unknown")
    assert "a unreachable" in text_of(summary)
    assert "runbook owner-unreachable" not in text_of(summary)


@pytest.mark.parametrize("path", ALIVE)
def test_advice_for_a_live_host_without_a_report_tests_the_mtu_before_a_restart(path: str) -> None:
    advice, restart, _ = " ".join(text_of(ALIVE[path]).split()).partition("systemctl restart")
    assert restart
    assert "MTU" in advice
    assert f"`ping -s 9000 {A.address}`" in advice


IDLE = HostReport(secondary_ready=True)
WITHOUT_HEARTBEATS = {
    "isolated": summarize(STATE, {C.id: IDLE}, EtcdSummary(quorum=False)),
    "minority": summarize(STATE, {B.id: IDLE, C.id: IDLE}, EtcdSummary(quorum=False)),
    "restored etcd": summarize(replace(STATE, frozen=Problem("etcd-restored", "")), {C.id: IDLE}, QUORUM),
}


@pytest.mark.parametrize("reader", WITHOUT_HEARTBEATS)
def test_host_is_down_only_if_etcd_shows_that_its_heartbeat_has_expired(reader: str) -> None:
    summary = WITHOUT_HEARTBEATS[reader]
    assert (summary.hosts[0].up, summary.guests[0].state) == (None, "unknown")
    assert all(each in text_of(summary) for each in ("CRITICAL", "a unknown", "runbook owner-unreachable"))
    assert "a down" in text_of(summarize(STATE, {C.id: IDLE}, QUORUM))


def test_lost_owner_with_a_live_but_unresponsive_standby_advises_its_repair() -> None:
    summary = summarize(replace(STATE, heartbeats=(B.id,)), {C.id: IDLE}, QUORUM)
    (guest,) = summary.guests
    assert guest.state == "blocked"
    assert "b may have a current replica" in str(guest.detail)
    assert "runbook owner-unreachable" not in text_of(summary)


def test_idle_host_without_a_secondary_is_unfit() -> None:
    assert "HEALTHY" in text_of(summarize(STATE, reports_of(), QUORUM))
    text = text_of(
        summarize(STATE, reports_of() | {C.id: HostReport(secondary_problem=problems.SECONDARY_DOWN)}, QUORUM)
    )
    assert all(each in text for each in ("DEGRADED", "1 protected", "c unfit", "On c: The secondary"))


def test_hung_daemon_is_no_evidence_that_its_peer_is_alive() -> None:
    source = Mock(add_measurements=lambda status, _: status)
    snapshot = StatusSnapshot(
        status=REPLICA,
        alarms=0,
        peer_connected=True,
        protection_since=0,
        published_ns=0,
        peer_timeout_ns=1,
        source=source,
    )
    for late, connected in ((0, True), (1, False)):
        read = snapshot.read(snapshot.expires_ns + late, 0)
        assert read.peer_connected is read.status.peer_connected is connected


def test_split_brain_on_a_former_standby_is_critical_on_every_host() -> None:
    former = HostReport(guests={UUID: GuestReport(split_brain=Problem("split-brain", "Split brain."))})
    status = status_of(LocalFacts("a", 0), summarize(STATE, reports_of() | {C.id: former}, QUORUM))
    assert (status.health, page(status, 0)[-1]) == ("critical", "web: On c: Split brain.")


def test_guest_that_was_never_protected_is_mentioned() -> None:
    summary = summarize(STATE, reports_of() | {C.id: HostReport(other_guests=("mail",))}, QUORUM)
    assert "Running without protection: mail on c." in text_of(summary)


def test_secondary_needs_a_recent_poll_of_a_working_agent() -> None:
    now = 1
    contact = AgentContact(Clock(lambda: now))
    assert contact.problem(UUID) == AGENT_DOWN
    contact.polled(AgentPoll(FAULT, 10))
    assert FAULT.message in str(contact.problem(UUID))
    contact.polled(AgentPoll(None, 10, {"other": FAULT}))
    assert FAULT.message in str(contact.problem("other"))
    assert contact.problem(UUID) is None
    now += 10
    assert contact.problem(UUID) == AGENT_DOWN


def with_only_member_on(host: Host) -> dict[str, HostReport]:
    reports = reports_of()
    return reports | {host.id: replace(reports[host.id], etcd_members=LOCAL)}


@pytest.mark.parametrize("host", [A, B, C], ids=lambda host: host.name)
def test_quorum_that_needs_a_host_of_the_guest_fails_status_and_check(host: Host) -> None:
    reports = with_only_member_on(host)
    summary = summarize(STATE, reports, QUORUM)
    assert status_of(LocalFacts("a", 0), summary).protected is (host is C)
    result = quorum_result(Survey(STATE, reports, summary), A.id, UUID)
    assert (result.code, result.exit_code) == (("ok", 0) if host is C else ("no-spare-quorum", 22))
    assert summary.guests[0].can_move


@pytest.mark.parametrize(("host", "code"), [(A, "no-spare-quorum"), (B, "ok")])
def test_check_without_a_standby_needs_one_host_with_a_spare_quorum(host: Host, code: str) -> None:
    reports = with_only_member_on(host)
    assert quorum_result(Survey(STATE, reports, summarize(STATE, reports, QUORUM)), A.id, "new").code == code


@pytest.mark.parametrize(("host", "ranking"), [(B, [C, B]), (C, [B, C])])
def test_placement_prefers_a_standby_with_a_spare_quorum(host: Host, ranking: list[Host]) -> None:
    reports = with_only_member_on(host)
    view = View(host=A.id, cluster=STATE, quorum=True, local=reports[A.id], peers=reports)
    assert Placement(view).candidates(UUID) == ranking


@pytest.mark.parametrize("host", [A, B, C], ids=lambda host: host.name)
def test_placement_of_an_unprotected_guest_ignores_its_former_owner(host: Host) -> None:
    guest = STATE.guests[UUID]
    reports = {id_: replace(report, guests={}) for id_, report in with_only_member_on(C).items()}  # without domains
    state = replace(STATE, guests={UUID: replace(guest, spec=replace(guest.spec, desired=Desired.UNMANAGED))})
    view = View(host=host.id, cluster=state, quorum=True, local=reports[host.id], peers=reports)
    assert {each.id for each in Placement(view).candidates(UUID)} == {A.id, B.id, C.id} - {host.id}


def survey_with_zones(zones: str, members: str, router: str = "router", **declared: str) -> Survey:
    """`zones`: of a, b and c; "-": none. `members`: the machines of etcd's members. `router`: the next hop to each."""
    hosts = [replace(host, zone=zone.strip("-")) for host, zone in zip((A, B, C), zones, strict=True)]
    hosts[2] = replace(hosts[2], etcd_zones=declared)
    state, reports = replace(STATE, hosts={host.id: host for host in hosts}), reports_of()
    for host in hosts:
        member = MemberReport(
            name="", healthy=True, usable=True, peers=tuple(members), client_routes=(Route("", router),)
        )
        found = {name: replace(member, name=name, local=name == host.name) for name in members}
        reports[host.id] = replace(reports[host.id], etcd_members=found, addresses=host.addresses)
    return Survey(state, reports, summarize(state, reports, QUORUM))


@pytest.mark.parametrize(
    ("survey", "code", "text"),
    [
        (survey_with_zones("123", "abc"), "ok", "a up (zone 1), b up (zone 2)"),
        (survey_with_zones("121", "abw", w="3"), "ok", "HEALTHY"),
        (survey_with_zones("123", "abcwx"), "no-zone-quorum", "zone is not known: w, x."),
        (survey_with_zones("121", "abw"), "no-zone-quorum", "`--etcd-zone w=ZONE`"),
        (survey_with_zones("121", "abc"), "no-zone-quorum", "Members in that zone: a, c."),
        (survey_with_zones("123", "abc", c="1"), "no-zone-quorum", "give the member c different zones."),
        (survey_with_zones("122", "w", w="3"), "no-zone-quorum", "the zone 3"),
        (survey_with_zones("121", "wxy", "c", w="1", x="2", y="3"), "no-zone-quorum", "only through the zone 1"),
        (survey_with_zones("112", "acw", w="3"), "shared-zone", "are in the zone 1, on a and b."),
        (survey_with_zones("1-2", "acw", w="3"), "shared-zone", "because b has none."),
    ],
)
def test_status_and_check_warn_unless_the_guest_survives_the_loss_of_any_zone(
    survey: Survey, code: str, text: str
) -> None:
    status = status_of(LocalFacts("c", 0), survey.summary)
    assert [each.code for each in zone_results(survey, A.id, UUID)] == [code]
    assert ([each.code for each in status.warnings] or ["ok"], status.health == "healthy") == ([code], code == "ok")
    assert status.protected
    assert text in text_of(survey.summary)


def test_host_without_a_role_needs_no_evidence_about_etcd() -> None:
    survey = survey_with_zones("121", "abw", w="3")
    reports = {**survey.reports, C.id: HostReport()}
    assert summarize(survey.state, reports, QUORUM).guests[0].zone_problem is None


def test_cluster_without_zones_has_no_warning_about_them() -> None:
    survey = survey_with_zones("---", "abw")
    assert (zone_results(survey, A.id, UUID), survey.summary.guests[0].zone_problem) == ([], None)


@pytest.mark.parametrize(("zones", "first"), [("112", "c"), ("121", "b"), ("1-2", "c")])
def test_new_guest_gets_a_standby_in_another_zone(zones: str, first: str) -> None:
    assert survey_with_zones(zones, "abc").candidates(A.id, "new")[0].name == first
