"""The commands start, stop, configure, `cluster shutdown` and `cluster start`.

Each makes one request per guest (cluster/machine/lifecycle.py), which the agents complete without the command.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias

from checkpointd.admin.cluster.client import UNCHANGED, Survey
from checkpointd.admin.cluster.forced_stop import forced_stop
from checkpointd.admin.cluster.procedure import Procedure
from checkpointd.cluster.machine import lifecycle, problems
from checkpointd.cluster.reports import DomainState
from checkpointd.daemon.states import GuestState
from checkpointd.daemon.waiting import Deadline
from checkpointd.ha import requests
from checkpointd.ha.schema import Change, Desired, Guest, GuestSpec, Host
from checkpointd.ha.term import HostId
from checkpointd.util.definition import Edit
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import CheckpointdError, ClusterError, UsageError, VolumeError
from checkpointd.util.problem import Problem

_UNLIMITED_WAITS: Final = (problems.REPLICA_KEPT, problems.PEER_AHEAD)
# Returns a guest's spec without this command's request, given the spec from before the wait and the cause of the
# failure. The request of another command stays, because that command may have reported that it continues.
_Withdrawal: TypeAlias = Callable[[Guest, GuestSpec, Problem | None], GuestSpec]


class Lifecycle(Procedure):
    """Implements the commands that start, stop and reconfigure guests. Each method raises a CheckpointdError if it is
    refused, or does not reach its goal.
    """

    # ------------------------------------------------------------ stop and cluster shutdown

    def stop(self, guest: str, *, force: bool = False) -> None:
        """Shut down a guest, and wait until no host can resume it. `force`: destroy it."""
        survey, uuid = self._begin_shutdown(guest)
        self._stop(survey, [uuid], force=force, with_cluster=False)

    def shut_down_cluster(self, *, force: bool = False) -> None:
        """Stop all guests, and mark the running ones so that start_cluster() boots them. `force`: destroy them."""
        survey = self._begin()
        uuids = [self._select(survey, each.uuid) for each in survey.summary.guests]
        self._stop(survey, uuids, force=force, with_cluster=True)
        survey = self._client.survey()
        if started := [each.name for each in survey.summary.guests if each.state is not GuestState.STOPPED]:
            raise ClusterError(f"{', '.join(started)} was started meanwhile. Repeat this command.")
        self._output.line("All guests of the cluster are stopped. The hosts can be powered off in any order.")
        self._output.line("When they are back, run `checkpointd cluster start`.")

    def _begin_shutdown(self, guest: str) -> tuple[Survey, str]:
        """Before `guest` is shut down, return a new survey and the guest's UUID. Raises ClusterError if the guest is to
        run and its owner is down or cannot use etcd, because a request would then take effect at an unknown time.
        """
        while True:
            survey = self._begin()
            uuid = self._select(survey, guest)
            if not lifecycle.is_to_run(survey.state.guests[uuid].spec):
                return survey, uuid
            owner = survey.owner(uuid)
            if not (problem := survey.reports[owner.id].etcd_problem):
                return survey, uuid
            refusal = f"{owner.name} cannot receive the request through etcd. {UNCHANGED} {problem}"
            if self._has_lasted("owner without etcd", True):
                raise ClusterError(refusal)
            self._deadline.sleep(self.interval, refusal)

    def _stop(self, survey: Survey, uuids: Sequence[str], *, force: bool, with_cluster: bool) -> None:
        def request(guest: Guest) -> GuestSpec:
            domain = survey.report(guest.record.owner, guest.spec.info.uuid).domain
            return lifecycle.stop(guest, has_domain=domain is not DomainState.ABSENT, with_cluster=with_cluster)

        guests = [survey.state.guests[uuid] for uuid in uuids]
        names = ", ".join(it.spec.name for it in guests if request(it) != it.spec or (force and it.spec.shutdown))
        self._output.plan(f"stop {names}" if names else None)
        running = {it.spec.info.uuid for it in guests if lifecycle.is_to_run(it.spec)}
        # The lease of a killed command may not have expired yet.
        self._client.store.end_forced_stops([uuid for uuid in survey.state.forced_stops if uuid in running])
        with forced_stop(self._client, uuids, self._output) if force else nullcontext():
            for uuid in uuids:
                self._modify(survey, uuid, request)
                self._output.changed |= bool(names)
            self._await_each(uuids, "Not stopped", self._has_stopped)

    def _has_stopped(self, survey: Survey, uuid: str) -> bool:
        guest, now = survey.state.guests[uuid], survey.guest(uuid)
        if lifecycle.is_to_run(guest.spec):
            raise ClusterError(str(guest.spec.failure or "Another command has started it. See `checkpointd history`."))
        if guest.spec.shutdown or now.state is not GuestState.STOPPED:
            if self._is_blocked(survey, uuid):
                why = now.detail if guest.record.owner in survey.reports else f"{now.host} is unreachable."
                raise ClusterError(f"{why} The guest stops when that is resolved.")
            return False
        # The record names the second copy a moment after the stop, unless the owner reports why it cannot.
        hosts = [host for host in (guest.record.owner, guest.record.standby) if host]
        has_fault = survey.report(guest.record.owner, uuid).problem or any(host not in survey.reports for host in hosts)
        if len(now.copies) < 2 and not has_fault and not self._has_lasted(f"second copy {uuid}", True):
            return False
        if len(now.copies) == 2:
            copies = f" {now.standby} has all its disk writes."
        else:
            copies = f" Only {(*now.copies, now.host)[0]} is known to have its last disk writes."
        self._output.line(f"{now.name} is stopped on {now.host}.{copies if guest.spec.info.disks else ''}")
        return True

    # ------------------------------------------------------------ start and cluster start

    def start(self, guest: str) -> None:
        """Boot a stopped guest, and wait until it is protected or cannot be."""
        survey = self._begin()
        uuid = self._select(survey, guest)
        owner, spec = _takes_over(survey, uuid) or survey.owner(uuid), survey.state.guests[uuid].spec
        runs = lifecycle.is_to_run(spec) and survey.is_running(uuid)
        self._output.plan(None if runs else f"boot {spec.name} on {owner.name}")
        self._modify(survey, uuid, lambda each: lifecycle.start(each.spec))  # the report may be out of date
        self._output.changed = not runs
        self._await_running(survey, [uuid], _withdraw_start)

    def start_cluster(self, host_timeout: int) -> None:
        """Boot the guests that shut_down_cluster() has stopped. `host_timeout`: ns to wait for etcd, and for the hosts
        with their volumes. After that, a guest starts on whichever of its two hosts is up.
        """
        limit = Deadline(host_timeout)
        while (missing := _missing_hosts(self._client.survey())) and not limit.has_expired:
            self._output.progress(f"Waiting for {', '.join(missing)}.")
            self._deadline.sleep(self.interval, f"{UNCHANGED} Still waiting for {', '.join(missing)}.")
        survey = self._begin()
        ready, failures = [], []
        for uuid, guest in _stopped_with_cluster(survey).items():
            if frozen := survey.state.frozen_guests.get(uuid):
                failures.append(f"{guest.spec.name}: {frozen}")
            elif _is_up(survey, guest.record.owner) or _takes_over(survey, uuid):
                ready.append(uuid)
            else:
                standby = survey.guest(uuid).standby
                failures.append(
                    f"{guest.spec.name}: Its host {survey.guest(uuid).host} is down. Start that, and repeat this "
                    "command. If it is lost, see `checkpointd runbook owner-unreachable`."
                    + (f" Its second copy, on {standby}, is unavailable too." if standby else "")
                )
        self._output.plan(f"boot {', '.join(survey.guest(each).name for each in ready)}" if ready else None)
        if not (ready or failures):
            self._output.line("No guest waits for the start of the cluster.")
        for uuid in ready:
            self._modify(survey, uuid, lambda it: lifecycle.start(it.spec) if it.spec.starts_with_cluster else it.spec)
            self._output.changed = True
        self._await_running(survey, ready, _withdraw_start, failures)
        for each in survey.summary.guests:
            if each.uuid not in ready and not each.is_settled:
                self.report_protection(each.uuid)  # an earlier command was interrupted

    def _await_running(
        self, before: Survey, uuids: Sequence[str], withdraw: _Withdrawal, failures: Sequence[str] = ()
    ) -> None:
        """Wait until the guests have booted, and then until they are protected or cannot be. `before` is the survey
        from before the start request. `withdraw` undoes that request for a guest whose boot is blocked. `failures` are
        earlier errors, which are raised together with those of the boots.
        """
        self._await_each(uuids, "Not started", partial(self._has_booted, before=before, withdraw=withdraw), failures)
        for uuid in uuids:
            self.report_protection(uuid)
        survey = self._client.survey()
        for uuid in uuids:
            if edited := survey.guest(uuid).edited_file:
                self._output.warn(str(edited))
        for uuid in uuids:
            spec = survey.state.guests[uuid].spec
            if spec.failure and before.state.guests[uuid].spec.change:
                raise ClusterError(f"{spec.name} runs with its previous definition. {spec.failure}")

    def _has_booted(self, survey: Survey, uuid: str, before: Survey, withdraw: _Withdrawal) -> bool:
        spec, now = survey.state.guests[uuid].spec, survey.guest(uuid)
        if survey.is_running(uuid) and not (spec.shutdown or spec.change or spec.is_start_pending):
            self._output.line(f"{spec.name} runs on {now.host}.")
            return True
        if not lifecycle.is_to_run(spec):
            raise ClusterError("It was shut down again. See `checkpointd history`.")
        if not self._is_blocked(survey, uuid):
            return False
        left = self._modify(survey, uuid, lambda it: withdraw(it, before.state.guests[uuid].spec, now.detail))
        if not lifecycle.is_to_run(left):
            raise ClusterError(f"It stays stopped. {now.detail}")
        raise ClusterError("The change was cancelled. " * bool(spec.change and not left.change) + str(now.detail))

    # ------------------------------------------------------------ configure

    def configure(self, guest: str, edit: Edit, *, restart: bool = False) -> None:
        """Apply `edit` to a guest's definition, after its owner and a standby have accepted the result. A running guest
        is restarted for the change, which is refused without `restart`.
        """
        survey, uuid = self._begin_shutdown(guest)
        owner, spec = survey.owner(uuid), survey.state.guests[uuid].spec
        try:
            new = self._client.rpc.call(owner, requests.Redefine(lifecycle.on_owner(spec, owner.id), edit))
        except CheckpointdError as error:
            raise type(error)(f"{owner.name} has not accepted the definition. {UNCHANGED} {error}") from error
        self._output.data["differences"] = list(new.differences)
        runs = lifecycle.is_to_run(spec)
        if not new.differences:
            self._output.plan(None)
            self._output.line(f"{spec.name} already has this definition.")
            if runs and spec.change:  # an earlier command was interrupted
                self._await_running(survey, [uuid], _withdraw_change)
            elif runs:
                self.report_protection(uuid)
            return
        self._output.line("\n  ".join([f"Changes to {spec.name}:", *new.differences]))
        if spec.shutdown or spec.move_to or (runs and spec.change):
            raise ClusterError(f"{spec.name} is being stopped, changed or moved. {UNCHANGED} Retry afterwards.")
        self._check_added_disks(survey, spec.info, new.info)
        self._output.plan(f"{'restart' if runs else 'store'} {spec.name} with these changes")
        if runs and not restart:
            raise UsageError(
                f"The changes need a restart of {spec.name}. {UNCHANGED} Add --restart, or first run `checkpointd stop "
                f"{shlex.quote(spec.name)}`."
            )
        self._change(survey, Change(new.info, owner.id))

    def _change(self, survey: Survey, new: Change) -> None:
        """Have a standby accept a guest's `new` definition, and store it in etcd. Await a running guest's restart."""
        uuid = new.info.uuid
        owner, spec = survey.owner(uuid), survey.state.guests[uuid].spec
        standby = self._prepare_standby(survey, replace(spec, info=new.info))
        requested = lifecycle.configure(spec, new, standby.id)
        # After a move, the guest would restart without the change.
        self._update(survey, uuid, requested, standby, survey.state.guests[uuid].record)
        self._output.line(f"{owner.name} and {standby.name} have accepted them.")
        if removed := sorted(spec.info.disks.keys() - new.info.disks.keys()):
            self._output.line(f"The volumes of {', '.join(removed)} are kept. {owner.name} has the current data.")
        if lifecycle.is_to_run(spec):
            guests = {uuid: replace(survey.state.guests[uuid], spec=requested)}
            self._await_running(replace(survey, state=replace(survey.state, guests=guests)), [uuid], _withdraw_change)
        else:
            self._output.line(f"They take effect with `checkpointd start {shlex.quote(spec.name)}`.")

    def _check_added_disks(self, survey: Survey, old: DomainInfo, new: DomainInfo) -> None:
        """Raise VolumeError if the owner's volume of an added disk is stale, or another host has other data at its
        path. A host that is down is not checked: a later sync refuses to overwrite data that the owner's copy lacks.
        """
        owner = survey.owner(old.uuid)
        added = self._client.rpc.call(owner, requests.CheckAddedDisks(old, new))
        disks = {disk: added.continued.get(disk) for disk in new.disks.keys() - old.disks.keys()}
        up = [host for host in survey.hosts_up if host != owner and disks]
        results = self._client.rpc.call_all(up, requests.OccupiedVolumes(new, disks))
        findings = [f"{owner.name}: {each}" for each in added.refusals]
        for host in sorted(up, key=lambda each: each.name):
            if not isinstance(result := results[host.id], str):
                raise VolumeError(
                    f"{host.name} may have newer data for an added disk than {owner.name}, and cannot be checked. "
                    f"{UNCHANGED} {result}"
                )
            if result:
                findings.append(f"{host.name}: {result}")
        if findings:
            heading = (
                f"An added disk may replace newer data. {UNCHANGED} Resolve the following, and repeat this command."
            )
            raise VolumeError("\n  ".join([heading, *findings]))

    def _prepare_standby(self, survey: Survey, spec: GuestSpec) -> Host:
        """Have a standby accept the definition in `spec` and create the added volumes, and return that host. Ask the
        guest's present or last standby if it is available, and otherwise each host that could become its standby.
        """
        uuid = spec.info.uuid
        owner, last = survey.owner(uuid), survey.state.guests[uuid].record.standby or spec.next_standby
        available = survey.alternatives_to(owner.id)
        wanted = next((host for host in available if host.id == last), None)
        return self._admit(survey, spec, owner, wanted)

    # ------------------------------------------------------------ waiting

    def _await_each(
        self, uuids: Sequence[str], heading: str, is_done: Callable[[Survey, str], bool], failed: Sequence[str] = ()
    ) -> None:
        """Wait until `is_done` has returned True or raised ClusterError for each guest. Then raise ClusterError with
        `heading`, all those errors and the earlier ones in `failed`, if there are any.
        """
        pending, failures = list(uuids), list(failed)
        for survey in self._surveys(f"{heading} yet"):
            for uuid in list(pending):
                try:
                    if not is_done(survey, uuid):
                        continue
                except ClusterError as error:
                    failures.append(f"{survey.state.guests[uuid].spec.name}: {error}")
                pending.remove(uuid)
            if not pending:
                break
            self._output.progress(f"Waiting for {', '.join(survey.guest(uuid).name for uuid in pending)}.")
        if failures:
            raise ClusterError("\n  ".join([f"{heading}:", *failures]))

    def _is_blocked(self, survey: Survey, uuid: str) -> bool:
        """Return whether to stop waiting for a guest's shutdown or boot, because a problem has prevented it for
        PATIENCE seconds. A problem that does not prevent it, such as a running guest's missing standby, does not count.
        """
        owner = survey.state.guests[uuid].record.owner
        host, report = survey.reports.get(owner), survey.report(owner, uuid)
        if host and (host.etcd_problem or report.restored or report.problem in _UNLIMITED_WAITS):
            return self._has_lasted(uuid, True)  # no timeout of the agent ends these
        if host and (report.domain is DomainState.RUNNING or not report.problem):
            return self._has_lasted(uuid, False)
        return self.is_stuck(survey, uuid)


def _withdraw_start(guest: Guest, before: GuestSpec, cause: Problem | None) -> GuestSpec:
    is_only_request = not lifecycle.is_to_run(before) and guest.spec.starts_requested == before.starts_requested + 1
    return lifecycle.withdraw_start(guest, cause) if is_only_request else guest.spec


def _withdraw_change(guest: Guest, before: GuestSpec, cause: Problem | None) -> GuestSpec:
    return lifecycle.withdraw_change(guest) if guest.spec.change == before.change else guest.spec


def _stopped_with_cluster(survey: Survey) -> dict[str, Guest]:
    guests = sorted(survey.state.guests.items(), key=lambda item: item[1].spec.name)
    return {uuid: it for uuid, it in guests if it.spec.starts_with_cluster and it.spec.desired is not Desired.UNMANAGED}


def _is_up(survey: Survey, host: HostId) -> bool:
    return host in survey.reports and not survey.state.hosts[host].is_shutting_down


def _takes_over(survey: Survey, uuid: str) -> Host | None:
    """Return a stopped guest's standby if it can take over: its copy is verified and current, and the owner is down."""
    record = survey.state.guests[uuid].record
    if record.standby is None or _is_up(survey, record.owner) or not _is_up(survey, record.standby):
        return None
    return survey.state.hosts[record.standby] if survey.report(record.standby, uuid).has_final_disks(record) else None


def _missing_hosts(survey: Survey) -> list[str]:
    """Return the names of the hosts that `cluster start` waits for: its guests' owners and standbys that are not ready.
    While etcd has no quorum, return ["etcd"].
    """
    if not survey.summary.etcd.quorum:
        return ["etcd"]
    missing = set()
    for guest in _stopped_with_cluster(survey).values():
        owner, standby = guest.record.owner, guest.record.standby
        if not _is_up(survey, owner) or survey.reports[owner].problem:
            missing.add(owner)
        elif standby:
            is_ready = _is_up(survey, standby) and survey.reports[standby].can_be_standby
            if not is_ready or standby not in survey.reports[owner].peers:
                missing.add(standby)
    return sorted(host.name for host in survey.state.hosts.values() if host.id in missing)
