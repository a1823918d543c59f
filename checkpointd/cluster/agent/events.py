"""Logs the agent's events, and records them for `checkpointd history`. A repeated action or failure is logged once."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final, assert_never

from checkpointd.cluster.machine import actions as a
from checkpointd.cluster.reports import UP_TO_DATE, EngineReport, LearnerReport, LearnerState
from checkpointd.cluster.summary import host_name
from checkpointd.daemon.history import StateChange
from checkpointd.daemon.states import GuestState
from checkpointd.daemon.units import SECOND
from checkpointd.ha.schema import ClusterState, Host
from checkpointd.ha.term import Cause, HostId, TermRecord
from checkpointd.util.problem import Problem

log = logging.getLogger(__name__)

# ns for which a guest that is still replicated must be unprotected before the history records it. On a busy host, late
# checkpoints would otherwise displace all other events.
UNPROTECTED_MIN: Final = 5 * SECOND


def _roles(state: ClusterState, record: TermRecord) -> str:
    standby = f"standby {host_name(state, record.standby)}" if record.standby else "no standby"
    return f"term {record.term} ({record.cause}): owner {host_name(state, record.owner)}, {standby}"


def describe_action(state: ClusterState, action: a.Action) -> str:
    """Return a phrase for the log that describes an action, such as "starting its primary"."""
    match action:
        case a.CompareAndSwap(new=new):
            text = f"proposing {_roles(state, new)}"
        case a.UpdateSpec(old=old, new=new):
            text = "updating its spec in etcd" if old.desired is new.desired else f"marking it as {new.desired} in etcd"
        case a.Freeze():
            text = "freezing ownership changes"
        case a.StoreIntent(term=term):
            text = f"storing the intent to begin term {term}"
        case a.ClaimDisks(term=term):
            text = f"verifying its disks for term {term}"
        case a.Adopt(record=record):
            text = f"adopting {_roles(state, record)}"
        case a.Unmanage():
            text = "taking it out of the cluster"
        case a.PrepareStandby(host=host):
            text = f"preparing {host.name} as its standby"
        case a.StartEngine():
            text = "starting its primary"
        case a.ReloadEngine():
            text = "reloading the options of its primary"
        case a.StopEngine():
            text = "stopping its primary"
        case a.StartLearner(host=host):
            text = f"copying its disks to {host.name}"
        case a.StopLearner():
            text = "ending the copy of its disks"
        case a.UnblockOutput():
            text = "unblocking its output"
        case a.StartSwitchover(renews_device_model=True):
            text = "handing it over to its standby, because its device model has grown and dom0 is short of memory"
        case a.StartSwitchover():
            text = "handing it over to its standby"
        case a.BootGuest():
            text = "booting it from its disks"
        case a.ShutDownGuest():
            text = "requesting its shutdown"
        case a.CrashGuest():
            text = "marking its domain as crashed, because its device model has exited"
        case a.CompleteShutdown():
            text = "completing the shutdown or reboot of its domain"
        case a.ResumeGuest():
            text = "resuming its domain"
        case a.ClaimWithoutMemory(term=term):
            text = f"claiming it to boot it from the disks here, because the owner of term {term} no longer runs it"
        case a.Claim(term=term):
            text = f"claiming it from the unreachable owner of term {term}"
        case a.Promote(record=record):
            text = f"starting it from its replica in term {record.term}"
        case a.CancelPromotion():
            text = "cancelling its promotion"
        case a.DropReplica():
            text = "dropping its stale replica"
        case a.KillSecondary():
            text = "killing the secondary, which does not respond"
        case a.PauseGuest():
            text = "pausing its stale domain"
        case a.DestroyGuest():
            text = "destroying its domain"
        case _:
            assert_never(action)
    return text


def describe_term(state: ClusterState, before: TermRecord | None, record: TermRecord) -> str:
    """Return a sentence on why the term of `record` has begun. `before` is the owner's previously adopted record."""
    owner = host_name(state, record.owner)
    former = host_name(state, before.owner) if before else "its former owner"
    match record.cause:
        case Cause.PROTECT:
            text = f"Added to the cluster on {owner}"
        case Cause.STANDBY if record.standby:
            text = f"{host_name(state, record.standby)} is the standby of {owner}"
        case Cause.STANDBY:
            standby = host_name(state, before.standby) if before and before.standby else "a standby"
            text = f"{owner} continues without {standby}"
        case Cause.BOOT:
            text = f"{owner} boots the guest from its disks"
        case Cause.FAILOVER:
            text = f"Failover from {former} to {owner}, because {former} was unreachable"
        case Cause.SWITCHOVER:
            text = f"Switchover from {former} to {owner}"
        case Cause.RELINQUISH:
            text = f"The guest returns to {owner}, because its standby could not start it"
        case Cause.STOP:
            if before and before.owner != record.owner:
                text = f"The stopped guest moves from {former} to {owner}"
            elif record.standby:
                text = f"{host_name(state, record.standby)} has the second copy of the stopped guest's disks"
            elif before and before.is_stopped and before.standby:
                text = f"{host_name(state, before.standby)} no longer has the second copy of the stopped guest's disks"
            else:
                text = f"The guest is stopped on {owner}"
        case Cause.FORCED:
            text = f"An operator has made {owner} the owner"
    return f"{text} (term {record.term})."


def _guest_name(state: ClusterState, uuid: str) -> str:
    return state.guests[uuid].spec.name if uuid in state.guests else uuid


class EventLog:
    """Logs the agent's events, and passes those for `checkpointd history` to the callback `record`. Not thread-safe."""

    def __init__(self, record: Callable[[StateChange], None]) -> None:
        self._record = record
        self._actions: dict[str, a.Action] = {}  # the last one of each guest
        self._failures: dict[str, Problem] = {}  # the last failure of each guest's last action
        self._problems: dict[str, Problem | None] = {}  # the last one that the reconciler has reported
        self._crashes: dict[str, int] = {}  # the last count that it has reported
        self._learners: dict[str, LearnerReport] = {}  # as of the last recorded event
        self._unprotected: dict[str, int | None] = {}  # since when, although replicated; None: that was recorded
        self._awaiting: set[str] = set()  # the guests whose wait for a host was recorded in their present term
        self._diverged: set[str] = set()  # the guests whose split brain was recorded
        self._down: set[HostId] = set()  # the hosts whose loss was recorded
        self._quorum = True

    def action_started(self, state: ClusterState, action: a.Action) -> None:
        if self._actions.get(action.uuid) != action:
            self._actions[action.uuid] = action
            self._failures.pop(action.uuid, None)
            log.info("%s: %s", _guest_name(state, action.uuid), describe_action(state, action))

    def action_failed(self, state: ClusterState, action: a.Action, problem: Problem) -> None:
        if self._failures.get(action.uuid) != problem:
            self._failures[action.uuid] = problem
            name = _guest_name(state, action.uuid)
            log.warning("%s: %s has failed. %s", name, describe_action(state, action), problem)

    def cas_lost(self, state: ClusterState, uuid: str, found: TermRecord) -> None:
        log.warning("%s: the proposal has lost. etcd has %s.", _guest_name(state, uuid), _roles(state, found))

    def problem(self, state: ClusterState, uuid: str, problem: Problem | None) -> None:
        if problem and problem not in (self._problems.get(uuid), self._failures.get(uuid)):
            if problem.code == "awaiting-host" and uuid not in self._awaiting:
                self._awaiting.add(uuid)
                self._guest_event(state, uuid, "unprotected", "awaiting-host", problem.message, problem.code)
            else:
                level = logging.INFO if problem.code in ("learner-sync", "move-queued") else logging.WARNING
                log.log(level, "%s: %s", _guest_name(state, uuid), problem)
        self._problems[uuid] = problem

    def learner(self, state: ClusterState, uuid: str, report: LearnerReport | None) -> None:
        """Add a history event when a guest's disk copy to a learner starts, completes, fails or is cancelled. A retry
        that fails again adds none.
        """
        last, guest = self._learners.get(uuid), state.guests.get(uuid)
        if report is None:
            if last and last.state is not LearnerState.FAILED and not (guest and guest.spec.learner == last.host):
                del self._learners[uuid]
                if last.state is LearnerState.SYNCING:
                    reason = f"The copy of the disks to {host_name(state, last.host)} is cancelled."
                    self._guest_event(state, uuid, "learner-syncing", "no-learner", reason)
            return
        is_same_copy = last is not None and (last.host, last.term) == (report.host, report.term)
        if last and is_same_copy and report.state in (last.state, LearnerState.SYNCING):
            return
        name = host_name(state, report.host)
        reason = {
            LearnerState.SYNCING: f"Copying the disks to the learner {name}.",
            LearnerState.CAUGHT_UP: f"The learner {name} has caught up.",
            LearnerState.FAILED: f"The copy of the disks to {name} has failed. {report.problem}",
        }[report.state]
        before = f"learner-{last.state}" if last and is_same_copy else "no-learner"
        self._guest_event(state, uuid, before, f"learner-{report.state}", reason)
        self._learners[uuid] = report

    def protection(self, state: ClusterState, uuid: str, engine: EngineReport | None, now_ns: int) -> None:
        """Add a history event when a guest that still replicates has been unprotected for UNPROTECTED_MIN ns, and
        another when it is mirrored or protected again.
        """
        if engine is None or engine.state not in UP_TO_DATE:
            self._unprotected.pop(uuid, None)
        elif (level := engine.guest_state) in (GuestState.MIRRORED, GuestState.PROTECTED):
            if self._unprotected.pop(uuid, now_ns) is None:
                self._guest_event(state, uuid, "unprotected", level.value, f"{level.capitalize()}.")
        elif (since := self._unprotected.setdefault(uuid, now_ns)) is not None and now_ns - since >= UNPROTECTED_MIN:
            self._unprotected[uuid] = None
            message, code = (engine.problem.message, engine.problem.code) if engine.problem else ("", None)
            was = engine.state.value
            self._guest_event(state, uuid, was, "unprotected", f"No longer {was}. {message}".strip(), code)

    def _guest_event(
        self, state: ClusterState, uuid: str, before: str, after: str, reason: str, code: str | None = None
    ) -> None:
        name = _guest_name(state, uuid)
        log.info("%s: %s", name, reason)
        self._record(StateChange("agent", name, uuid, before, after, reason, code=code))

    def crashes(self, state: ClusterState, uuid: str, recent: int) -> None:
        """Log a guest's crash and add it to the history, if its number of `recent` crashes has grown."""
        if recent > self._crashes.get(uuid, 0):
            name = _guest_name(state, uuid)
            reason = "The guest has crashed." if recent == 1 else f"The guest has crashed again ({recent} times)."
            log.warning("%s: %s", name, reason)
            self._record(StateChange("agent", name, uuid, "running", "crashed", reason, code="guest-crashed"))
        self._crashes[uuid] = recent

    def split_brain(self, state: ClusterState, uuid: str, problem: Problem | None) -> None:
        """Add a history event when a guest's split brain begins. `problem` describes it, and is None without one."""
        if problem is None:
            self._diverged.discard(uuid)
        elif uuid not in self._diverged:
            self._diverged.add(uuid)
            self._guest_event(state, uuid, "consistent", "split-brain", problem.message, "split-brain")

    def term_began(self, state: ClusterState, uuid: str, before: TermRecord | None, record: TermRecord) -> None:
        """Add a history event for a new term of a guest that this host owns. Other hosts add none for that term."""
        self._awaiting.discard(uuid)
        terms = f"term {before.term}" if before else "unmanaged", f"term {record.term}"
        self._guest_event(state, uuid, *terms, describe_term(state, before, record), record.cause.value)

    def host_up(self, host: Host) -> None:
        if host.id in self._down:
            self._down.remove(host.id)
            self._cluster_event(logging.INFO, "host-down", "host-up", f"{host.name} is reachable again.")
        else:
            log.info("%s is up.", host.name)

    def host_down(self, host: Host, reason: str, *, was_up: bool) -> None:
        if was_up:
            self._down.add(host.id)
            self._cluster_event(logging.WARNING, "host-up", "host-down", f"{host.name} is unreachable. {reason}")
        else:
            log.info("%s has not replied yet. %s", host.name, reason)

    def etcd_read(self, error: str | None) -> None:
        if error and self._quorum:
            reason = f"No guest can fail over or change its standby. {error}"
            self._cluster_event(logging.ERROR, "quorum", "quorum-lost", reason)
        elif not error and not self._quorum:
            self._cluster_event(logging.INFO, "quorum-lost", "quorum-restored", "etcd is available again.")
        self._quorum = not error

    def state_changed(self, old: ClusterState, new: ClusterState) -> None:
        for id_, host in new.hosts.items():
            if host.is_shutting_down and id_ in old.hosts and not old.hosts[id_].is_shutting_down:
                self._cluster_event(logging.INFO, "host-up", "host-rebooting", f"{host.name} is shutting down.")
        if new.frozen and not old.frozen:
            self._cluster_event(logging.ERROR, "unfrozen", "frozen", str(new.frozen))
        elif old.frozen and not new.frozen:
            self._cluster_event(logging.INFO, "frozen", "unfrozen", "Ownership changes are possible again.")

    def _cluster_event(self, level: int, before: str, state: str, reason: str) -> None:
        log.log(level, "%s", reason)
        self._record(StateChange("agent", "", "", before, state, reason))
