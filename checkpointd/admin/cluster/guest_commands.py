"""The operator's commands for a cluster: protect, unprotect, and the request of switchover.

A command validates its input, changes one spec in etcd, wakes the agents, and then watches their reports. The
agents do the work, so it continues if the command is interrupted. An error that is raised before any change includes
"Nothing was changed."
"""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple, TypeAlias

from checkpointd.admin.cluster import probed_restart
from checkpointd.admin.cluster.client import UNCHANGED, Survey
from checkpointd.admin.cluster.procedure import Procedure
from checkpointd.cluster.etcd import EtcdError
from checkpointd.cluster.machine import lifecycle
from checkpointd.cluster.reports import DomainState
from checkpointd.cluster.zones import shared_zone_problem
from checkpointd.daemon.states import GuestState
from checkpointd.daemon.units import SECOND
from checkpointd.ha import requests
from checkpointd.ha.schema import Desired, Guest, GuestSpec, Host
from checkpointd.ha.term import Cause, HostId, TermRecord
from checkpointd.util import selector
from checkpointd.util.definition import Conversion
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import (
    CheckpointdError,
    ClusterError,
    HypervisorError,
    NoSuchDomainError,
    OwnershipError,
    ProtectionLostError,
    RefusedError,
    RestartPendingError,
    StateError,
    UnsupportedGuestError,
    UsageError,
    WrongHostError,
)
from checkpointd.util.later_effects import continuing

Options: TypeAlias = Mapping[str, str]  # of a guest's primary, as in GuestSpec


class Restart(NamedTuple):
    """The options of `protect --restart`."""

    virtio: bool
    timeout_ns: int
    file: str = ""  # the absolute path of the xl file to apply, on this host; "": the one that equals the guest
    probe: str = ""  # a shell command that must succeed after the restart


class NewGuest(NamedTuple):
    """A running guest that is to join the cluster."""

    owner: Host
    info: DomainInfo
    term: int  # its first one in the cluster
    request: requests.PlanConversion
    planned: Conversion  # the reply


def _way_back(new: NewGuest, backup: str) -> str:
    """Return the advice after a restart without a probe: what was tested, and how to boot the former configuration.
    `backup`: the path of the guest's former file; "": the file is unchanged.
    """
    name, file = new.info.name, new.planned.file
    steps = [["cp", backup, file]] * bool(backup) + [["xl", "shutdown", "-F", "-ww", name]]
    steps.append(["xl", "create", file, f'uuid="{new.info.uuid}"'])  # the hosts' records know the guest by its UUID
    undo = f"undo your own edits in {backup or file}, and " * bool(new.request.file)
    return (
        f"Without --probe, the only test was that {name} has sent a packet, or without a network has written to a "
        f"disk. Check that it works. To return to its former configuration, run `checkpointd unprotect "
        f"{shlex.quote(name)}`. Then on {new.owner.name}, {undo}run `{' && '.join(map(shlex.join, steps))}`."
    )


class Operations(Procedure):
    """Implements `protect`, `unprotect` and the request of `switchover`. Each method raises a CheckpointdError if it is
    refused, or does not reach its goal.
    """

    # ------------------------------------------------------------ protect

    def protect(
        self,
        guest: str,
        *,
        standby: str | None = None,
        options: Callable[[Options], Options] = dict,
        wait: bool = True,
        restart: Restart | None = None,
    ) -> None:
        """Add a running guest to the cluster, or change the options or standby of one that is in it. `options` maps the
        guest's old options to its new ones, or raises UsageError. With `wait`, return only once it is protected. With
        `restart`, first make the configuration changes that a new guest needs, which may restart it.
        """
        survey = self._await_standbys(standby)
        wanted = survey.host(standby) if standby else None
        if known := survey.find(guest):
            uuid = self._select(survey, guest)
            spec = survey.state.guests[uuid].spec
            if restart and restart.virtio and not spec.info.is_virtio:
                raise UsageError(
                    f"{spec.name} is in the cluster. {UNCHANGED} To convert it, first run `checkpointd unprotect "
                    f"{shlex.quote(spec.name)}`. Its replica volumes are used again."
                )
            if restart and restart.file:  # not an error, so that the command can be repeated
                command = shlex.join(("checkpointd", "configure", spec.name, restart.file, "--restart"))
                self._output.warn(
                    f"{spec.name} is in the cluster, so the file is ignored. To apply it, run `{command}`."
                )
            self._reconfigure(survey, uuid, wanted, options(spec.options))
        else:
            try:
                uuid = self._add(survey, guest, wanted, options({}), restart)
            except (ClusterError, OwnershipError, RefusedError) as error:
                may_have_written = self._specs or isinstance(error, EtcdError)
                if may_have_written or not self._client.survey().find(guest):
                    raise
                # Another command has added the guest meanwhile, as when a playbook runs on all hosts at once.
                self.protect(guest, standby=standby, options=options, wait=wait, restart=restart)
                return
        should_run = known is None or known.state is not GuestState.STOPPED
        if wait and should_run and (problem := self._await_protection(uuid)):
            raise ProtectionLostError(problem)
        if wait and should_run and known:
            self._await_options(uuid)

    def _await_standbys(self, standby: str | None) -> Survey:
        """Wait for up to PATIENCE seconds until the host named `standby`, or else two hosts, are ready for replicas,
        which takes a moment after a join or boot. Return a new survey of the cluster, also after the timeout.
        """
        while True:
            survey = self._begin()
            ready = {host.name: survey.reports[host.id].can_be_standby for host in survey.hosts_up if not host.drain}
            enough = ready.get(standby, True) if standby else sum(ready.values()) >= min(2, len(ready))
            if enough or self._has_lasted("standbys", True):
                return survey
            self._output.progress("Waiting until a host is ready to be the standby.")
            time.sleep(self.interval)

    def _examine(
        self, survey: Survey, name: str, wanted: Host | None, *, virtio: bool, file: str = "", mode: str | None = None
    ) -> NewGuest:
        """Find the running guest `name` that is to join the cluster, and have its host plan the changes that it needs.
        `wanted` is the standby that the operator has named, and `virtio` requests a conversion to a virtio guest.
        `file`: see Restart. `mode`: the guest's own --mode.
        """
        owner, info = self._locate(survey, name)
        if known := survey.find(info.uuid):
            raise UsageError(f"This guest is in the cluster as {known.name}. {UNCHANGED} Use that name.")
        if survey.find(info.name):
            raise UsageError(f"Another guest of the cluster is named {info.name}. {UNCHANGED} Rename this one.")
        if file and owner.id != self._client.host:  # its file at that path may differ from the one that was edited
            raise WrongHostError(f"{info.name} and its file are on {owner.name}. {UNCHANGED} Run this command there.")
        if owner.drain:
            raise ClusterError(f"{owner.name} is drained. {UNCHANGED} Run `checkpointd undrain {owner.name}`.")
        old = survey.state.guests.get(info.uuid)
        term = max(self._last_pair_term(survey, owner, info), old.record.term if old else 0) + 1
        if wanted:
            self._require_available(survey, wanted, owner, info.name)
        standbys = [wanted] if wanted else survey.candidates(owner.id, info.uuid)
        request = requests.PlanConversion(info.uuid, tuple(host.id for host in standbys), virtio, file, mode)
        planned = self._client.rpc.call(owner, request)
        if file and planned.info and os.path.realpath(planned.file) != os.path.realpath(file):
            raise UsageError(f"The agent of {owner.name} is too old to apply {file}. {UNCHANGED} Restart checkpointd.")
        return NewGuest(owner, info, term, request, planned)

    def _convert(self, new: NewGuest, restart: Restart) -> None:
        """Have the owner's agent make the planned changes to a new guest, which may restart it. The agent completes or
        undoes them even if this command ends.
        """
        owner, name, planned = new.owner.name, new.info.name, new.planned
        request = requests.Convert(new.request, planned.changes, restart.timeout_ns)
        probe = restart.probe if planned.restarts else ""
        if planned.restarts:
            self._output.line(
                f"Restarting {name}. If it does not come up, {owner} boots it as it was. If {owner}'s agent fails "
                f"meanwhile, run `xl create {shlex.quote(planned.file)}` there, after `xl destroy` if the guest hangs."
            )
        effect = f"{owner} continues with the changes" + ", and undoes them unless the probe has passed" * bool(probe)
        effect += f". When {name} runs again, repeat this command."
        with continuing(effect, unless=(HypervisorError, StateError, UsageError)):
            self._output.changed = True
            if probe:
                backup = probed_restart.convert(self._client.rpc, new.owner, request, probe, self._output)
            else:
                backup = self._client.rpc.call(new.owner, request)
        self._output.line(f"{name} runs with the changes." + f" Its former file is {backup}." * bool(backup))
        if probe:
            self._output.line("The probe has passed.")
        elif planned.restarts:
            self._output.line(_way_back(new, backup))

    def _add(self, survey: Survey, name: str, wanted: Host | None, options: Options, restart: Restart | None) -> str:
        self._require_release(survey, options)
        virtio, file = (restart.virtio, restart.file) if restart else (False, "")
        new = self._examine(survey, name, wanted, virtio=virtio, file=file, mode=options.get("mode"))
        owner, info, term, _, planned = new
        if planned.refusals or planned.info is None:
            reasons = (f"{each.name}: {each.message} {each.hint}".rstrip() for each in planned.refusals)
            raise UnsupportedGuestError("\n  ".join([f"{info.name} cannot be protected. {UNCHANGED}", *reasons]))
        spec, changes = GuestSpec(info=planned.info, options=options), planned.changes if restart else ()
        self._require_mode(spec, owner)
        if changes or planned.restarts:
            self._output.line("\n  ".join([f"Changes on {owner.name}:", *planned.changes]))
            self._output.data["changes"] = list(planned.changes)
        if planned.effects:
            self._output.line("\n  ".join(["Their effects on the guest:", *planned.effects]))
            self._output.data["differences"] = list(planned.effects)
        chosen = wanted
        if changes or planned.restarts or self._output.dry_run or term > 1:  # after a term, a host may have a copy
            chosen = self._admit(survey, spec, owner, wanted, trial=True)
        if planned.restarts and not restart:
            raise UnsupportedGuestError(f"The changes need a restart of {info.name}. {UNCHANGED} Add --restart.")
        self._output.plan(f"{'restart and ' * planned.restarts}protect {info.name}, which runs on {owner.name}")
        if restart and restart.probe and not planned.restarts:
            self._output.line(f"{info.name} needs no restart, so the probe is not run.")
        if restart and changes:
            self._convert(new, restart)
            with continuing(f"{info.name} keeps running with the changes above, and without an autostart."):
                return self._add(self._begin(), info.uuid, wanted, options, None)
        standby, old = self._admit(survey, spec, owner, chosen), survey.state.guests.get(info.uuid)
        guest = Guest(replace(spec, preferred_standby=standby.id), TermRecord(term, owner.id, None, Cause.PROTECT))
        store = self._client.store

        def write() -> bool:
            if old is None:
                return store.add_guest(info.uuid, guest) == guest
            # The record first: the agents ignore it while the guest is unmanaged.
            won = store.compare_and_swap(info.uuid, old.record, guest.record) == guest.record
            return won and store.update_spec(info.uuid, old.spec, guest.spec) == guest.spec

        self._commit(survey, guest.spec, write, standby)
        self._output.changed = True
        self._output.line(f"{info.name} runs on {owner.name}. Standby: {standby.name}.")
        if problem := shared_zone_problem(survey.state, info.name, owner, standby):
            self._output.warn(str(problem))
        return info.uuid

    def _reconfigure(self, survey: Survey, uuid: str, wanted: Host | None, options: Options) -> None:
        guest = survey.state.guests[uuid]
        spec, chosen = replace(guest.spec, options=options), None
        if wanted and wanted.id == guest.record.owner:  # as when a playbook repeats its command after a failover
            self._output.line(f"{spec.name} is on {wanted.name} itself, so --standby is ignored.")
            wanted = None
        if wanted and wanted.id == spec.preferred_standby and (wanted.drain or wanted.id not in survey.reports):
            wanted = None  # the agents replace it, and may not have done so yet
        if spec.options != guest.spec.options:
            self._require_release(survey, options)
            self._require_mode(spec, survey.owner(uuid))
            if survey.guest(uuid).primary:
                self._require_reloadable(spec, survey.owner(uuid))
        needs_standby = guest.record.standby is None and spec.desired is Desired.RUNNING
        if wanted is None and survey.guest(uuid).awaits_reboot:  # any other host would need a full copy of the disks
            needs_standby = False
        prefers_other = wanted is not None and wanted.id not in (guest.record.standby, spec.preferred_standby)
        admits = needs_standby or prefers_other or (wanted is not None and guest.record.standby is None)
        if wanted:  # also the present standby, so that the command can be repeated after its replacement
            spec = replace(spec, preferred_standby=wanted.id, next_standby=None if admits else spec.next_standby)
        if wanted and admits:
            self._require_available(survey, wanted, survey.owner(uuid), spec.name)
        differs = spec != guest.spec or needs_standby or prefers_other
        if admits and self._output.dry_run:
            self._admit(survey, spec, survey.owner(uuid), wanted, trial=True)
        self._output.plan(f"change the options or the standby of {spec.name}" if differs else None)
        if admits:
            chosen = self._admit(survey, spec, survey.owner(uuid), wanted)
        self._update(survey, uuid, spec, chosen)
        if wanted and guest.record.standby not in (None, wanted.id):
            self._output.line(f"{wanted.name} is preferred from the next choice of a standby. The present one stays.")
        if spec.options != guest.spec.options:
            flags = " ".join(f"--{name}={value}" for name, value in sorted(spec.options.items()))
            self._output.line(f"Options of {spec.name}: {flags or 'none'}.")

    def _require_reloadable(self, spec: GuestSpec, owner: Host) -> None:
        """Have the guest's running primary check the options in `spec`, and raise its error if it would refuse them.
        Only the primary can tell, because the result depends on its host's configuration file and on its standby.
        """
        try:
            self._client.rpc.call(owner, requests.CheckOptions(spec.info.uuid, spec.options))
        except CheckpointdError as error:
            raise type(error)(
                f"The primary on {owner.name} has not accepted the options. {UNCHANGED} {error}"
            ) from error

    def _await_options(self, uuid: str) -> None:
        """Wait until the guest's primary reports the options of its spec. Raises if any of them is not in effect."""
        for survey in self._surveys("The options are stored, but not in effect yet"):
            guest, spec = survey.guest(uuid), survey.state.guests[uuid].spec
            if guest.primary and guest.primary.options.overrides == spec.options:
                if pending := guest.primary.options.restart_problem:
                    raise RestartPendingError(f"{guest.name}: {pending}")
                return
            problem = survey.report(survey.state.guests[uuid].record.owner, uuid).problem
            if self._has_lasted("options", problem is not None) or self.is_stuck(survey, uuid):
                raise ClusterError(
                    f"The options of {guest.name} are stored, but not in effect. {problem or guest.detail}"
                )

    def _require_release(self, survey: Survey, options: Options) -> None:
        """Raise UnsupportedGuestError if a host, which may later run the guest, has no such --mode."""
        outdated = sorted(host.name for host in survey.hosts_up if not survey.reports[host.id].mirrors)
        if options.get("mode") == "disks" and outdated:
            raise UnsupportedGuestError(
                f"The release of checkpointd on {' and '.join(outdated)} has no --mode disks. {UNCHANGED} Upgrade it."
            )

    def _require_mode(self, spec: GuestSpec, owner: Host) -> None:
        """Raise UnsupportedGuestError if the guest's primary would refuse its --mode, or could not use it."""
        if spec.mirrors_only and not spec.info.disks:
            raise UnsupportedGuestError(
                f"{spec.name} has no replicated disk, which --mode disks needs. {UNCHANGED} Use --mode remus."
            )
        if spec.options.get("mode") != "colo":
            return
        try:
            problem = self._client.rpc.call(owner, requests.CheckColo(spec.info))
        except CheckpointdError as error:
            raise type(error)(f"Cannot check --mode colo on {owner.name}. {error} {UNCHANGED}") from error
        if problem is not None:
            raise UnsupportedGuestError(f"{spec.name}: {problem.message} {UNCHANGED} {problem.hint}")

    def _locate(self, survey: Survey, guest: str) -> tuple[Host, DomainInfo]:
        """Return the host that runs a guest, and the guest's description. A domain ID refers only to this host."""
        local = selector.as_domid(guest) is not None
        hosts = [host for host in survey.hosts_up if not local or host.id == self._client.host]
        found = []
        for host, result in self._client.rpc.call_all(hosts, requests.DescribeGuest(guest)).items():
            if not isinstance(result, CheckpointdError):
                found.append((survey.state.hosts[host], result))
            elif not isinstance(result, NoSuchDomainError):
                raise type(result)(f"{survey.state.hosts[host].name}: {result}")
        if not found:
            down = ", ".join(host.name for host in survey.summary.hosts if not host.reachable)
            advice = f"Start the guest, or the agent on {down}." if down else "Start the guest first."
            raise NoSuchDomainError(f"No reachable host runs a guest {guest}. {UNCHANGED} {advice}")
        if len(found) > 1:
            places = " and ".join(sorted(f"{host.name} ({info.uuid})" for host, info in found))
            raise UsageError(f"{guest} exists on {places}. {UNCHANGED} Give the UUID, or destroy the stale domain.")
        return found[0]

    def _last_pair_term(self, survey: Survey, owner: Host, info: DomainInfo) -> int:
        """Return the highest term that any reachable host has stored for a guest that is to join the cluster. Raises
        OwnershipError if a former peer may still have the guest, and ClusterError while an `unprotect` is incomplete.
        """
        term = 0
        for id_, result in self._client.rpc.call_all(survey.hosts_up, requests.ReadPairState(info.uuid)).items():
            if isinstance(result, CheckpointdError):
                raise type(result)(f"{result} {UNCHANGED}")
            pair, host, name = result, survey.state.hosts[id_].name, info.name
            if pair.managed:
                raise ClusterError(f"{host} is still removing {name} after `unprotect`. {UNCHANGED} Retry.")
            if id_ == owner.id and pair.obstacle:
                raise OwnershipError(f"{host}: {pair.obstacle.message} {UNCHANGED} {pair.obstacle.hint}")
            term = max(term, pair.term)
        return term

    # ------------------------------------------------------------ unprotect

    def unprotect(self, guest: str, *, purge: bool = False) -> None:
        """Take a guest out of the cluster. `purge`: remove its volumes on all hosts but its owner."""
        survey = self._begin()
        is_known = any(each.spec.name == guest for each in survey.state.guests.values())
        if not is_known and any(guest in host.other_guests for host in survey.summary.hosts):
            self._output.line(f"{guest} is not in the cluster. {UNCHANGED}")
            return
        uuid = self._select(survey, guest, unmanaged=True)
        owner, spec = survey.owner(uuid), survey.state.guests[uuid].spec
        if spec.desired is not Desired.UNMANAGED and survey.guest(uuid).state is GuestState.SWITCHING:
            raise ClusterError(f"{spec.name} is being moved or booted. {UNCHANGED} Retry when that has completed.")
        if purge:
            self._require_owners_copy(survey, uuid)
        steps = [f"take {spec.name} out of the cluster"] * (spec.desired is not Desired.UNMANAGED)
        steps += [f"delete any replica volumes of {spec.name}"] * bool(purge and spec.info.disks)
        self._output.plan(", and ".join(steps) or None)
        self._update(survey, uuid, replace(lifecycle.without_requests(spec), desired=Desired.UNMANAGED))
        for survey in self._surveys(f"{spec.name} has not left the cluster yet"):
            holders = [host for host in survey.hosts_up if survey.report(host.id, uuid).stored]
            owner = survey.state.hosts.get(survey.state.guests[uuid].record.owner, owner)
            if not holders and owner.id in survey.reports:
                break
            problem = next((each for host in holders if (each := survey.report(host.id, uuid).problem)), None)
            if self._has_lasted(uuid, bool(problem) or owner.id not in survey.reports):
                left = self._modify(survey, uuid, lambda guest: lifecycle.withdraw_unprotect(guest, spec))
                stays = left.desired is not Desired.UNMANAGED
                outcome = "stays in the cluster" if stays else "has not left the cluster yet, and does so when it can"
                raise ClusterError(f"{spec.name} {outcome}. {problem or f'{owner.name} is unreachable.'}")
            self._output.progress(f"Waiting for {', '.join(host.name for host in holders or [owner])}.")
        running = survey.report(owner.id, uuid).domain is not DomainState.ABSENT
        self._output.line(f"{spec.name} {'keeps running' if running else 'stays'} on {owner.name}, unprotected.")
        if spec.info.disks:
            others = [host for host in survey.state.hosts.values() if host.id != owner.id]
            if purge:
                self._purge(uuid, owner, others)
            else:
                command = f"checkpointd unprotect {shlex.quote(spec.name)} --purge"
                self._output.line(f"Its replica volumes were kept. `{command}` removes them.")

    def _require_owners_copy(self, survey: Survey, uuid: str) -> None:
        """Raise OwnershipError if other hosts have a copy of the guest's disks, and its owner has none."""
        owner, name = survey.owner(uuid), survey.state.guests[uuid].spec.name
        report = survey.report(owner.id, uuid)
        holders = " and ".join(
            sorted(host.name for host in survey.hosts_up if survey.report(host.id, uuid).has_volumes)
        )
        if holders and not (report.has_volumes or report.domain is DomainState.RUNNING):
            raise OwnershipError(
                f"{owner.name} has no valid copy of the disks of {name}, so that on {holders} may be the only copy. "
                f"{UNCHANGED} To destroy it, first run `checkpointd discard {shlex.quote(name)}` there."
            )

    def _purge(self, uuid: str, owner: Host, hosts: list[Host]) -> None:
        """Have each of `hosts` remove its volumes of a guest's replica, provided that the copy on `owner` contains
        their data. Raises ClusterError, after trying all hosts, if any has failed.
        """
        rpc, failures = self._client.rpc, []
        samples = rpc.call_all(hosts, requests.SampleReplica(uuid))
        for host in sorted(hosts, key=lambda host: host.name):
            if isinstance(extents := samples[host.id], CheckpointdError):
                failures.append(f"{host.name}: {extents}")
                continue
            try:
                source = rpc.call(owner, requests.ReadCopy(uuid, extents))
                result = rpc.call(host, requests.PurgeVolumes(uuid, source))
                if result.removed:
                    self._output.changed = True
                    self._output.line(f"Removed on {host.name}: {', '.join(result.removed)}.")
                if result.kept:
                    self._output.line(
                        f"Kept on {host.name}: {', '.join(result.kept)}. A volume that is inactive or not a replica "
                        f"may have the only copy of some data. To destroy it, run `checkpointd discard {uuid}` there, "
                        "and repeat this command."
                    )
            except CheckpointdError as error:
                failures.append(f"{host.name}: {error}")
        if failures:
            heading = "Volumes may remain on these hosts. Repeat the command once that is resolved."
            raise ClusterError("\n  ".join([heading, *failures]))

    # ------------------------------------------------------------ switchover

    def request_move(self, guest: str, to: str | None) -> tuple[DomainInfo, Host, Host]:
        """Request that the owner's agent hands a guest over to the host `to`, by default its standby. The agent first
        makes `to` the standby. Return the guest, its owner and the target, without waiting for the move.

        Nothing is requested if that move is in progress. If the guest runs on `to`, any other move is cancelled.
        """
        survey = self._begin()
        uuid = self._select(survey, guest)
        stored = survey.state.guests[uuid]
        target = survey.host(to) if to else survey.state.hosts.get(stored.spec.move_to or "")
        owner = survey.state.hosts.get(stored.record.owner)
        if target and owner and target.id == stored.spec.move_to:
            self._output.plan(None)
            self._requested(survey, stored.spec)
            return stored.spec.info, owner, target
        if owner and stored.record.is_stopped and stored.spec.desired is Desired.STOPPED:
            return stored.spec.info, owner, self._move_stopped(survey, uuid, owner, target)
        while target and self._is_switching(survey, uuid):  # too late to cancel; the result decides what is left to do
            self._deadline.sleep(self.interval, f"{stored.spec.name} is being moved or booted. {UNCHANGED}")
            survey = self._begin()
        stays = survey.is_running(uuid) and survey.guest(uuid).state is not GuestState.SWITCHING
        if target and target.id == survey.state.guests[uuid].record.owner and stays:
            self._cancel_move(survey, uuid)
            return stored.spec.info, target, target
        while self._may_become_protected(survey, uuid):
            time.sleep(self.interval)
            survey = self._begin()
        before, spec, record = survey.guest(uuid), survey.state.guests[uuid].spec, survey.state.guests[uuid].record
        if not before.can_move or record.standby is None:
            raise ProtectionLostError(
                f"{spec.name} is {before.state}, and only a mirrored or protected guest can move. {UNCHANGED} "
                f"{before.detail}"
            )
        if spec.shutdown:
            raise ClusterError(f"{spec.name} is shutting down. {UNCHANGED} Retry when it runs again.")
        owner, target = survey.owner(uuid), target or survey.state.hosts[record.standby]
        self._require_available(survey, target, owner, spec.name)
        is_unfit = before.primary is not None and before.primary.fitness.fault is not None
        if is_unfit and (report := survey.reports.get(owner.id)) and report.etcd_problem:
            raise ClusterError(
                f"{owner.name} cannot receive the request through etcd. {UNCHANGED} Run `checkpointd switchover "
                f"{shlex.quote(spec.name)}` on {owner.name}."
            )
        self._name_reboot(survey, uuid, target.id)
        self._output.plan(f"move {spec.name} from {owner.name} to {target.name}")
        prepared = None if target.id == record.standby else self._admit(survey, spec, owner, target)
        self._update(survey, uuid, lifecycle.move(spec, target.id), prepared)
        return spec.info, owner, target

    def _name_reboot(self, survey: Survey, uuid: str, target: HostId | None) -> None:
        """Warn if the move of a running guest to `target` will be a shutdown and a boot."""
        guest = survey.state.guests[uuid]
        engine, name = survey.report(guest.record.owner, uuid).engine, guest.spec.name
        if engine and (reason := lifecycle.reboot_reason(guest.spec, engine, survey.reports.get(target or ""))):
            self._output.data.setdefault("reboots", []).append(name)
            self._output.warn(f"{name} cannot move live, so it is shut down, and booted again. {reason.message}")

    def _move_stopped(self, survey: Survey, uuid: str, owner: Host, target: Host | None) -> Host:
        """Request the move of a stopped guest to `target`, by default its standby, and return that host. The owner may
        be down, because the standby can take a stopped guest over without it.
        """
        stored, guest = survey.state.guests[uuid], survey.guest(uuid)
        target = target or survey.state.hosts.get(stored.record.standby or "")
        if target == owner:
            self._cancel_move(survey, uuid)
            return owner
        if target is None or not {owner.name, target.name} & set(guest.copies):
            raise ProtectionLostError(f"{guest.name} is stopped, and cannot move. {UNCHANGED} {guest.detail}")
        self._require_available(survey, target, owner, guest.name)
        self._warn_of_added_disks(stored.spec, owner)
        self._output.plan(f"move {guest.name} from {owner.name} to {target.name}")
        self._update(survey, uuid, lifecycle.move(stored.spec, target.id), record=stored.record)
        return target

    def _warn_of_added_disks(self, spec: GuestSpec, owner: Host) -> None:
        """Before a stopped guest moves, warn if a pending `configure` has added or resized disks on `owner`. Those
        disks stay there, so a boot on another host cancels that change.
        """
        if spec.change_host == owner.id:
            self._output.warn(
                f"The disks that `configure` has changed for {spec.name} stay on {owner.name}. A boot on another host "
                "cancels that change. Before you start the guest, move it back, or repeat `checkpointd configure`."
            )

    def _is_switching(self, survey: Survey, uuid: str) -> bool:
        """Return whether a guest is in a handover, failover or boot, and has been for less than PATIENCE seconds."""
        is_switching = survey.guest(uuid).state is GuestState.SWITCHING
        return not self._has_lasted(f"switching {uuid}", is_switching) and is_switching

    def _cancel_move(self, survey: Survey, uuid: str) -> None:
        """Cancel any requested switchover of a guest. Raises ClusterError if its owner is drained."""
        stored, guest, owner = survey.state.guests[uuid], survey.guest(uuid), survey.owner(uuid)
        if owner.drain:
            raise ClusterError(f"{owner.name} is drained. {UNCHANGED} Run `checkpointd undrain {owner.name}`.")
        self._output.plan(f"cancel the move of {guest.name} to {guest.moving_to}" if guest.moving_to else None)
        if guest.moving_to:
            self._update(survey, uuid, replace(stored.spec, move_to=None), record=stored.record)
            self._output.line(f"The move of {guest.name} to {guest.moving_to} is cancelled.")

    def withdraw_move(self, survey: Survey, uuid: str, target: Host) -> None:
        """Clear a guest's requested switchover to `target` in etcd. A handover that has already begun continues."""
        self._modify(
            survey, uuid, lambda it: replace(it.spec, move_to=None) if it.spec.move_to == target.id else it.spec
        )

    def await_movable(self, uuid: str) -> None:
        """Wait until a guest can be switched over, is stopped, or is stuck. Prints only progress."""
        for survey in self._surveys("A guest is not protected yet, so it is not moved. Repeat this command"):
            guest = survey.guest(uuid)
            if guest.can_move or guest.state is GuestState.STOPPED or self.is_stuck(survey, uuid):
                return
            self._output.progress(f"{guest.name}: {guest.activity}")

    def _may_become_protected(self, survey: Survey, uuid: str) -> bool:
        """Return whether a switchover should wait, for up to PATIENCE seconds, for a guest that has a standby and is
        not protected. On a busy host, one late checkpoint causes that state for a moment.
        """
        guest = survey.guest(uuid)
        settled = (GuestState.PROTECTED, GuestState.SWITCHING, GuestState.STOPPED)
        is_late = guest.standby is not None and guest.state not in settled
        return is_late and not guest.can_move and not self._has_lasted(f"late checkpoint {uuid}", True)

    def pause_of(self, host: Host, uuid: str) -> str:
        """Return a suffix such as " (resumed in 0.42 s)" for the guest's last move to `host`; "" if it is unknown."""
        events = self._client.history([host], uuid).events
        last = next((change.duration_ns for _, change in reversed(events) if change.role == "secondary"), None)
        return f" (resumed in {last / SECOND:.2f} s)" if last else ""

    def _require_available(self, survey: Survey, host: Host, owner: Host, guest: str) -> None:
        if host.id == owner.id:
            raise UsageError(f"{guest} runs on {host.name} itself. {UNCHANGED} Choose another host.")
        if host.drain:
            raise ClusterError(f"{host.name} is drained. {UNCHANGED} Run `checkpointd undrain {host.name}`.")
        if host.id not in survey.reports:
            raise ClusterError(f"{host.name} is unreachable. {UNCHANGED} Start it or its agent.")
