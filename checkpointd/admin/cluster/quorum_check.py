"""The line `etcd` of `checkpointd check`: whether etcd would accept a write after the loss of a guest's host."""

from __future__ import annotations

from typing import Final

from checkpointd.admin.cluster.client import ClusterClient, Survey
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.summary import host_name, on_host, spare_quorum_of
from checkpointd.ha.schema import Host
from checkpointd.ha.term import HostId
from checkpointd.util.check_result import CheckResult, failed, ok, refused, unknown
from checkpointd.util.errors import CheckpointdError, ClusterError

_NAME: Final = "etcd"


def check_quorum(membership: Membership, uuid: str) -> tuple[CheckResult, Host | None]:
    """Survey the cluster, and check a guest that runs on this host. Also return the standby that `protect` would try
    first. Raises nothing.
    """
    try:
        with ClusterClient(membership, saves_copy=False) as client:
            survey = client.survey()
    except CheckpointdError as error:
        return failed(_NAME, error), None
    return quorum_result(survey, membership.host, uuid), next(iter(survey.candidates(membership.host, uuid)), None)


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
