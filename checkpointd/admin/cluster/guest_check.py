"""The checks that `checkpointd check` adds in a cluster: a guest's needed changes, its standby, etcd and zones."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Final

from checkpointd.admin.cluster.client import UNCHANGED, ClusterClient, Survey
from checkpointd.admin.cluster.guest_commands import Operations
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.summary import host_name, on_host, spare_quorum_of
from checkpointd.cluster.zones import shared_zone_problem, zone_quorum_problem
from checkpointd.daemon.waiting import Deadline, Output
from checkpointd.ha.schema import GuestSpec, Host
from checkpointd.ha.term import HostId
from checkpointd.primary.preflight.facts import Facts
from checkpointd.primary.preflight.local_checks import ends_with_restart, run_checks
from checkpointd.util.check_result import CheckResult, Verdict, failed, ok, refused, unknown, warning
from checkpointd.util.definition import Conversion
from checkpointd.util.errors import CheckpointdError, ClusterError, RefusedError, UnsupportedGuestError

_NAME: Final = "etcd"
_ZONES: Final = "zones"


def check_in_cluster(
    membership: Membership, facts: Facts, uuid: str, output: Output
) -> tuple[list[CheckResult], Host | None]:
    """Run `checkpointd check` for a guest on this host, including the cluster's checks. Return the results, and the
    host that `protect` would try first as the guest's standby, if any. Raises nothing.
    """
    results = run_checks(facts)
    try:
        with ClusterClient(membership, saves_copy=False) as client:
            survey = client.survey()
            if not facts.config.secondary and survey.summary.etcd.quorum:
                results = _Preview(client, output, Deadline(None)).results(facts, uuid)
    except CheckpointdError as error:
        return [*results, failed(_NAME, error)], None
    results += [quorum_result(survey, membership.host, uuid), *zone_results(survey, membership.host, uuid)]
    return results, next(iter(survey.candidates(membership.host, uuid)), None)


class _Preview(Operations):
    """Runs the checks of `protect --dry-run` for a guest, and returns their results for `checkpointd check`."""

    def results(self, facts: Facts, uuid: str) -> list[CheckResult]:
        results = run_checks(facts)
        try:
            survey = self._await_standbys(None)
            if survey.find(uuid):
                return [*results, *self._standbys(survey, survey.state.guests[uuid].spec, survey.owner(uuid))]
            options = {"mode": "disks"} if facts.config.mode == "disks" else {}
            self._require_release(survey, options)
            owner, info, _, _, planned = self._examine(survey, uuid, None, virtio=False, mode=options.get("mode"))
            if planned.info:  # the changes replace the advice for each single fault
                files = [change.partition(": ")[0] for change in planned.changes]
                removed = [it for it in results if it.code == "autostart" and any(f in it.message for f in files)]
                results = [it for it in results if not (ends_with_restart(it, facts) or it in removed)]
            codes = {each.code for each in results if each.verdict is Verdict.REFUSED}
            results += (each for each in planned.refusals if each.code not in codes)
            results += _changes(info.name, planned, " --mode disks" * bool(options))
            results += (
                self._standbys(survey, GuestSpec(info=planned.info, options=options), owner) if planned.info else ()
            )
        except CheckpointdError as error:
            results.append(failed("cluster", type(error)(str(error).replace(f" {UNCHANGED}", ""))))
        return results

    def _standbys(self, survey: Survey, spec: GuestSpec, owner: Host) -> Iterator[CheckResult]:
        """Try the candidates for the standby until one accepts the guest, and yield the results of their checks."""
        chosen = None
        with suppress(RefusedError):  # the trials have the reasons
            chosen = self._admit(survey, spec, owner, None, trial=True)
            yield ok("standby", f"{chosen.name} accepts the guest, with any changes above.")
        for name, results in self.trials.items():
            for each in results:
                if chosen is None or name == chosen.name:
                    yield replace(each, message=f"{name}: {each.message}")
                elif each.verdict is Verdict.REFUSED:
                    yield warning(each.name, each.code, f"{name}: {each.message}", each.hint)


def _changes(name: str, planned: Conversion, flags: str) -> Iterator[CheckResult]:
    command = f"Run `checkpointd protect {shlex.quote(name)}{flags} --restart`. It makes these changes, and "
    command += "restarts the guest once." if planned.restarts else "need not restart the guest."
    for change in planned.changes:
        hint = command * (change == planned.changes[-1])
        needed = refused("change", "changes-needed", change, hint, UnsupportedGuestError)
        yield needed if planned.restarts else warning("change", "changes-needed", change, hint)
    if planned.effects:
        yield ok("effects", f"{'; '.join(planned.effects)}.")
    if planned.advice:
        yield ok("best type", planned.advice)


def quorum_result(survey: Survey, owner: HostId, uuid: str) -> CheckResult:
    """Check that etcd would keep its quorum after the loss of the guest's owner or of its standby. If the guest has no
    standby, one host that could become it has to pass. Pure.
    """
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
    """Check that the owner and the guest's standby or first candidate are in different zones, and that etcd would
    survive the loss of any zone. The result is empty without zones. Pure.
    """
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
