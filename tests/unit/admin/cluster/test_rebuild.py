"""The decisions of `cluster rebuild`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.admin.cluster import rebuild
from checkpointd.admin.cluster.rebuild import Evidence, GuestPlan
from checkpointd.cluster.reports import GuestReport, HostReport, StoredRecord
from checkpointd.ha.schema import Change, ClusterState, Desired, Guest, Host
from checkpointd.ha.term import Cause, TermRecord
from checkpointd.util.problem import Problem
from tests.support.rigs.etcd import example_guest, example_host

A, B, C = (example_host(name, number) for number, name in enumerate(("alpha", "beta", "gamma"), 1))
HOSTS = {host.id: host for host in (A, B, C)}
SPEC = example_guest(1, A).spec
UUID = SPEC.info.uuid

BACKUP = TermRecord(2, C.id, A.id, Cause.STANDBY)
PAIR = TermRecord(5, A.id, B.id, Cause.STANDBY)
ALONE = TermRecord(6, A.id, None, Cause.STANDBY)
FAILED_OVER = TermRecord(6, B.id, None, Cause.FAILOVER, A.id)
STOPPED = TermRecord(5, A.id, B.id, Cause.STOP, generation="last")
EXCHANGED = TermRecord(6, B.id, A.id, Cause.STOP, generation="last")


def forced(host: Host, term: int = 7) -> TermRecord:
    return TermRecord(term, host.id, None, Cause.FORCED)


def state(record: TermRecord | None) -> ClusterState:
    return ClusterState(hosts=HOSTS, guests={UUID: Guest(SPEC, record)} if record else {})


def has(host: Host, record: TermRecord, intent: int = 0) -> GuestReport:
    return GuestReport(stored=StoredRecord(host.id, record, intent))


def decide(
    reports: dict[Host, GuestReport],
    copy: TermRecord | None = PAIR,
    found: ClusterState = state(BACKUP),  # noqa: B008
    restored: bool = True,
) -> GuestPlan | None:
    evidence = Evidence(
        reports={host.id: HostReport(guests={UUID: report}) for host, report in reports.items()},
        copies={host.id: state(copy) for host in reports},
        own=next(iter(reports)).id,
    )
    return rebuild.plan(found, evidence, restored=restored).guests.get(UUID)


@pytest.mark.parametrize(
    ("reports", "expected"),
    [
        pytest.param({A: has(A, PAIR), B: has(B, PAIR)}, PAIR, id="unchanged, without the backup's owner"),
        pytest.param({A: has(A, PAIR), B: has(B, FAILED_OVER)}, FAILED_OVER, id="highest term"),
        pytest.param({B: has(B, FAILED_OVER)}, FAILED_OVER, id="former owner is down"),
        pytest.param({A: has(A, PAIR), B: has(B, PAIR, 6)}, FAILED_OVER, id="claim"),
        pytest.param({A: has(A, STOPPED), B: has(B, STOPPED, 6)}, EXCHANGED, id="claim of a stopped guest"),
        pytest.param({A: has(A, PAIR, 6), B: has(B, PAIR)}, forced(A, 8), id="intent"),
        pytest.param({A: has(A, PAIR, 6), B: has(B, PAIR, 6)}, forced(A, 8), id="intent and claim"),
        pytest.param({A: has(A, ALONE), B: has(B, PAIR, 6)}, ALONE, id="lost claim"),
        pytest.param({B: has(B, forced(B))}, forced(B), id="override"),
        pytest.param({A: has(A, PAIR, 6), B: has(B, forced(B))}, forced(B), id="override, and owner is back"),
        pytest.param(
            {A: GuestReport(), B: has(B, forced(B)), C: has(C, replace(ALONE, term=9))}, forced(B, 11), id="discarded"
        ),
    ],
)
def test_plan_with_enough_hosts_unfreezes_guest(reports: dict[Host, GuestReport], expected: TermRecord) -> None:
    assert decide(reports) == GuestPlan(SPEC, expected)


RELINQUISHING = replace(has(B, FAILED_OVER, 7), never_ran=True)


@pytest.mark.parametrize(
    ("reports", "code", "hosts"),
    [
        ({A: has(A, PAIR), C: GuestReport()}, "rebuild-incomplete", "beta"),
        ({B: has(B, PAIR, 6)}, "rebuild-incomplete", "alpha"),
        ({C: has(C, BACKUP)}, "rebuild-incomplete", "alpha and beta"),
        ({A: has(A, PAIR), B: replace(has(B, PAIR), restored=True)}, "rebuild-incomplete", "beta"),
        ({A: has(A, STOPPED)}, "rebuild-incomplete", "beta"),
        ({B: RELINQUISHING}, "rebuild-incomplete", "alpha"),
        ({B: has(B, forced(B)), C: has(C, replace(ALONE, term=9))}, "rebuild-incomplete", "alpha"),
        ({A: has(A, ALONE), B: has(B, forced(B))}, "rebuild-conflict", "alpha and beta"),
        ({A: has(A, forced(A)), B: has(B, forced(B))}, "rebuild-conflict", "alpha and beta"),
    ],
)
def test_plan_without_proof_keeps_guest_frozen(reports: dict[Host, GuestReport], code: str, hosts: str) -> None:
    planned = decide(reports)
    assert planned
    assert planned.frozen
    assert (planned.frozen.code, hosts in planned.frozen.message) == (code, True)


def test_plan_ignores_cas_that_only_restored_etcd_has_applied() -> None:
    planned = decide({B: has(B, PAIR, 6)}, found=state(FAILED_OVER))
    assert planned
    assert (planned.record, planned.frozen is not None) == (PAIR, True)


def test_plan_with_hosts_behind_backup_needs_backups_owner() -> None:
    later = TermRecord(9, C.id, None, Cause.FAILOVER)
    planned = decide({A: has(A, PAIR), B: has(B, PAIR)}, found=state(later))
    assert planned
    assert (planned.record, planned.frozen is not None) == (later, True)


def test_plan_with_intact_etcd_changes_only_overrides_and_frozen_guests() -> None:
    assert decide({A: has(A, PAIR, 6)}, found=state(PAIR), restored=False) is None
    assert decide({B: has(B, forced(B))}, found=state(PAIR), restored=False) == GuestPlan(SPEC, forced(B))
    assert decide({B: has(B, forced(B))}, found=state(forced(B)), restored=False) is None
    frozen = replace(state(PAIR), frozen_guests={UUID: Problem("rebuild-incomplete", "Frozen.")})
    assert decide({A: has(A, PAIR), B: has(B, PAIR)}, found=frozen, restored=False) == GuestPlan(SPEC, PAIR)


def test_plan_without_any_spec_uses_running_domain_or_freezes() -> None:
    assert decide({A: replace(has(A, ALONE), info=SPEC.info)}, None, state(None)) == GuestPlan(SPEC, ALONE)
    planned = decide({A: has(A, ALONE)}, None, state(None))
    assert planned
    assert planned.frozen


def test_plan_takes_specs_and_hosts_from_copies() -> None:
    stopped, new = replace(SPEC, desired=Desired.STOPPED, change=Change(SPEC.info, A.id)), example_host("delta", 4)
    copy = ClusterState(hosts={A.id: A, new.id: new}, guests={UUID: Guest(replace(stopped, move_to=B.id), ALONE)})
    evidence = Evidence(reports={A.id: HostReport()}, copies={A.id: copy}, own=A.id)
    assert rebuild.plan(state(BACKUP), evidence, restored=True) == rebuild.Plan(
        copy.hosts, {UUID: GuestPlan(stopped, ALONE)}, omitted=("beta", "gamma")
    )


@pytest.mark.parametrize("accused", [(), (B.id,)])
def test_plan_takes_nothing_from_a_removed_host_that_replies(accused: tuple[str, ...]) -> None:
    spare = example_host("spare", 4)
    forged = replace(state(forced(C, 99)), hosts={C.id: C, spare.id: spare}, removed=accused)
    copies = {A.id: state(ALONE), B.id: state(ALONE).without([C.id]), C.id: forged, spare.id: forged}
    evidence = Evidence(reports=dict.fromkeys(copies, HostReport()), copies=copies, own=A.id)
    planned = rebuild.plan(state(BACKUP), evidence, restored=True)
    assert planned.hosts.keys() == {A.id, B.id} - set(accused)
    assert (B.id in planned.removed, planned.guests[UUID].record) == (False, ALONE)
