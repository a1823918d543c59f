"""The lines `etcd` and `zones` of `checkpointd check`: whether a guest would survive the loss of a host or a zone."""

from __future__ import annotations

from typing import Final

from checkpointd.admin.cluster.client import ClusterClient, Survey
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.summary import host_name, on_host, spare_quorum_of
from checkpointd.cluster.zones import shared_zone_problem, zone_quorum_problem
from checkpointd.ha.schema import Host
from checkpointd.ha.term import HostId
from checkpointd.util.check_result import CheckResult, failed, ok, refused, unknown, warning
from checkpointd.util.errors import CheckpointdError, ClusterError

_NAME: Final = "etcd"
_ZONES: Final = "zones"


def check_quorum(membership: Membership, uuid: str) -> tuple[list[CheckResult], Host | None]:
    """Survey the cluster, and check a guest that runs on this host. Also return the standby that `protect` would try
    first. Raises nothing.
    """
    try:
        with ClusterClient(membership, saves_copy=False) as client:
            survey = client.survey()
    except CheckpointdError as error:
        return [failed(_NAME, error)], None
    results = [quorum_result(survey, membership.host, uuid), *zone_results(survey, membership.host, uuid)]
    return results, next(iter(survey.candidates(membership.host, uuid)), None)


def quorum_result(survey: Survey, owner: HostId, uuid: str) -> CheckResult:
    """Check `owner` with the guest's standby. If it has none, one host that could become it has to pass. Pure."""
    state, reports, guest = survey.state, survey.reports, survey.state.guests.get(uuid)
    standby = guest.record.standby if guest else None
    candidates = [standby] if standby else [each.id for each in survey.alternatives_to(owner)]
    problem = next(survey.summary.problems, None)
    for host in () if problem else candidates:
        name, failure = host_name(state, host), reports[host].etcd_problem if host in reports else None
        problem = on_host(name, failure) if failure else spare_quorum_of(owner, host, state, reports)
        if problem is None:
            return ok(_NAME, f"A quorum remains after the loss of {host_name(state, owner)} or {name}.")
    if problem:
        return refused(_NAME, problem.code, problem.message, problem.hint, ClusterError)
    return unknown(_NAME, "awaiting-standby", "No other host could be the standby.", "Start or undrain one.")


def zone_results(survey: Survey, owner: HostId, uuid: str) -> list[CheckResult]:
    """Check the zones of etcd, and of `owner` and the guest's standby or first candidate. Empty without zones. Pure."""
    state, guest = survey.state, survey.state.guests.get(uuid)
    if not state.has_zones:
        return []
    standby = state.hosts.get(guest.record.standby or "") if guest else None
    standby = standby or next(iter(survey.candidates(owner, uuid)), None)
    if not (survey.summary.etcd.quorum and standby and owner in state.hosts and standby.id in survey.reports):
        return [
            unknown(_ZONES, "awaiting-standby", "This check needs etcd and a standby.", "See `checkpointd status`.")
        ]
    problems = (
        shared_zone_problem(state, "the guest", state.hosts[owner], standby),
        zone_quorum_problem(state, survey.reports, state.hosts[owner], standby),
    )
    passed = ok(_ZONES, f"{standby.name} is in another zone, and etcd keeps its quorum after the loss of any zone.")
    return [warning(_ZONES, each.code, each.message, each.hint) for each in problems if each] or [passed]
