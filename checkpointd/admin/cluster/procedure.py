"""The steps that the commands for a cluster share: changing etcd, choosing a standby, and waiting for the agents.

A request stays in etcd after its command has failed, unless the command has withdrawn it. So whatever ends a command,
Procedure derives from the entries that it has written what the agents continue to do, and adds that to the error.
"""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Final, Self

from checkpointd.admin.cluster.client import UNCHANGED, ClusterClient, Survey
from checkpointd.cluster.summary import host_name
from checkpointd.daemon.failure import Failure
from checkpointd.daemon.states import GuestState
from checkpointd.daemon.waiting import Deadline, Output
from checkpointd.ha import requests
from checkpointd.ha.schema import Desired, Drain, Guest, GuestSpec, Host, Shutdown
from checkpointd.ha.term import HostId, TermRecord
from checkpointd.util.check_result import CheckResult, failed, first_refusal
from checkpointd.util.errors import CheckpointdError, ClusterError, RefusedError
from checkpointd.util.problem import Problem

POLL: Final = 0.2  # s between two surveys of a waiting command; each costs every daemon a `status`
LONG_POLL: Final = 2.0  # s; the longest interval, for a copy that can take hours
POLL_SHARE: Final = 0.1  # between those limits, the interval is this share of the time that the command has run
# s for which a guest must have a problem before a command stops waiting. The agents retry every few seconds, and a
# problem from before the command takes as long to disappear.
PATIENCE: Final = 10.0
# s for which the attempts to protect a guest must keep failing before a command stops waiting. A guest that is booting
# may be refused until it has loaded its drivers.
RETRY_PATIENCE: Final = 30.0
MIN_FAILURES: Final = 3  # in that time or longer; the first may be from before the command
WRITE_ATTEMPTS: Final = 10  # more than the writes of an agent in one failover or boot
# The details of a guest that waits for its turn, or for a step that the agents limit.
_QUEUED: Final = (
    "awaiting-standby",
    "sync-queued",
    "move-queued",
    "learner-sync",
    "awaiting-host",
    "awaiting-failover",
    "retrying",  # limited by RepeatedFailures
)
_CONFLICT: Final = "An agent or another command has just changed the same entry."


class RepeatedFailures:
    """Detects that the agents' attempts to protect one guest keep failing, so that a command stops waiting. The guest's
    state does not show that, because each attempt begins like a sync. Pure; times are seconds.
    """

    def __init__(self, patience: float) -> None:
        self._patience = patience
        self._seen: dict[Failure, float] = {}  # when each was first reported

    def observe(self, failure: Failure | None, now: float) -> bool:
        """Record the agents' latest failure to protect the guest, if any. Return whether the command should stop
        waiting, because such failures have kept recurring until recently.
        """
        if failure is None:
            return False
        latest = self._seen.setdefault(failure, now)
        has_lasted = len(self._seen) >= MIN_FAILURES and latest - min(self._seen.values()) >= self._patience
        return has_lasted and now - latest < 2 * self._patience  # beyond the longest back-off, a retry is succeeding


class Procedure:
    """The base class of the cluster's commands, with the steps that change etcd and wait for the agents. An instance
    serves one run, as a context manager that adds to any error what the agents continue to do.
    """

    def __init__(self, client: ClusterClient, output: Output, deadline: Deadline) -> None:
        self._client, self._output, self._deadline = client, output, deadline
        self._started = time.monotonic()
        self._true_since: dict[str, float] = {}  # see _has_lasted()
        self._failures: dict[str, RepeatedFailures] = {}  # by UUID
        self._latest: Survey | None = None
        self.trials: dict[str, list[CheckResult]] = {}  # the results of _admit(), by the name of the host
        self._is_frozen = False  # at the last poll()
        # The entries in which this command has made a request, with their last known values.
        self._specs: dict[str, GuestSpec] = {}
        self._hosts: dict[HostId, Host] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None or self._latest is None:
            return
        tasks = [task for spec in self._specs.values() if (task := _remaining_task(self._latest, spec))]
        tasks += [f"drain {host.name}" for host in self._hosts.values() if host.drain]
        changed = (spec for spec in self._specs.values() if spec.change)
        tasks += [f"keep the new definition of {spec.name} for its next boot" for spec in changed]
        if tasks and self._is_frozen:
            error.add_note(
                f"`cluster rebuild` may cancel the request to {', and to '.join(tasks)}. Otherwise it continues. "
                "Repeat this command afterwards."
            )
        elif tasks:
            error.add_note(f"The agents continue to {', and to '.join(tasks)}. See `checkpointd status`.")
            for command in self._cancelling_commands(self._latest):
                error.add_note(f"To cancel that, run `checkpointd {command}`.")

    def _cancelling_commands(self, survey: Survey) -> Iterator[str]:
        yield from (f"undrain {host.name}" for host in self._hosts.values() if host.drain is Drain.OPERATOR)
        for uuid, spec in self._specs.items():
            if spec.move_to and spec.move_to != (owner := survey.state.guests[uuid].record.owner):
                yield f"switchover {shlex.quote(spec.name)} --to {host_name(survey.state, owner)}"

    # ------------------------------------------------------------ protection

    def _admit(self, survey: Survey, spec: GuestSpec, owner: Host, wanted: Host | None, *, trial: bool = False) -> Host:
        """Ask each eligible host, or only `wanted`, to be a guest's standby and create its volumes. Return the first
        host that accepts. In a `trial`, the hosts remove the volumes again. Raises RefusedError or ClusterError.
        """
        sparse = self._client.rpc.call(owner, requests.SparseDisks(spec.info)) if spec.info.disks else {}
        source = self._client.rpc.call(owner, requests.ReadPairState(spec.info.uuid)).lineage if trial else None
        refusals = []
        for host in [wanted] if wanted else survey.candidates(owner.id, spec.info.uuid):
            try:
                if trial:
                    request = requests.CheckStandby(spec, owner, sparse, source)
                    self.trials[host.name] = self._client.rpc.call(host, request)
                    problems = [first_refusal([each]) for each in self.trials[host.name]]
                else:
                    problems = [self._client.rpc.call(host, requests.PrepareStandby(spec, owner, sparse))]
                if not any(problems):
                    return host
                refusals += [f"{host.name}: {each}" for each in problems if each]
            except CheckpointdError as error:
                self.trials[host.name] = [failed("peer", error)]
                refusals.append(f"{host.name}: {error}")
        if not refusals:
            raise ClusterError(
                f"No other host is up and ready to be the standby of {spec.name}. {UNCHANGED} `checkpointd status` "
                "shows why. Start, reconnect or undrain one, or run `checkpointd cluster join` on a new one."
            )
        who = f"{wanted.name} cannot" if wanted else "No host can"
        raise RefusedError("\n  ".join([f"{who} be the standby of {spec.name}. {UNCHANGED}", *refusals]))

    def _await_protection(self, uuid: str) -> str | None:
        """Wait until the guest is at its chosen level. Return the reason if the agents cannot protect it."""
        for survey in self._surveys("The guest is not protected yet"):
            guest = survey.guest(uuid)
            if guest.is_at_level:
                self._output.line(f"{guest.name} is {guest.level} by {guest.standby}.")
                break
            if self._stays_unprotected(survey, uuid) or guest.state is GuestState.STOPPED:
                is_exposed = guest.state not in (GuestState.BLOCKED, GuestState.MIRRORED)
                if guest.last_failure and is_exposed and survey.is_running(uuid):
                    return f"{guest.name} is unprotected, and keeps running on {guest.host}. {guest.detail}"
                return f"{guest.name} is {guest.state}. {guest.detail}"
            self._output.progress(f"{guest.name}: {guest.activity}")
        return None

    def report_protection(self, uuid: str) -> None:
        """Wait until the guest is protected or cannot be, and report which."""
        if problem := self._await_protection(uuid):
            self._output.line(problem)

    # ------------------------------------------------------------ changing etcd

    def _begin(self) -> Survey:
        """Return a new survey of the cluster. Raises ClusterError if etcd has no quorum, or the cluster is frozen."""
        survey = self._latest = self._client.survey()
        if not survey.summary.etcd.quorum:
            raise ClusterError(f"{survey.summary.etcd.error} {UNCHANGED}")
        if frozen := survey.state.frozen:
            raise ClusterError(f"The cluster is frozen. {UNCHANGED} {frozen}")
        return survey

    def _select(self, survey: Survey, guest: str, *, unmanaged: bool = False) -> str:
        uuid = survey.select(guest, unmanaged=unmanaged)
        if frozen := survey.state.frozen_guests.get(uuid):
            raise ClusterError(f"The record of {guest} is frozen. {UNCHANGED} {frozen}")
        return uuid

    def _update(
        self, survey: Survey, uuid: str, new: GuestSpec, prepared: Host | None = None, record: TermRecord | None = None
    ) -> None:
        """Replace a guest's spec in etcd with `new`. Raises ClusterError if the spec has changed since `survey`, apart
        from a move's progress, or if the guest's record differs from a given `record`. `prepared` is a host that has
        already created volumes for the guest, which that error mentions.
        """
        old = survey.state.guests[uuid].spec

        def write() -> bool:
            expected = old
            for _ in range(WRITE_ATTEMPTS):
                wanted = _with_progress_of(expected, new)
                found = self._client.store.update_spec(uuid, expected, wanted, record)
                if found is None or found == expected or found != _with_progress_of(found, old):
                    return found == wanted
                expected = found
            return False

        self._commit(survey, new, lambda: new == old or write(), prepared)
        self._output.changed |= new != old

    def _modify(self, survey: Survey, uuid: str, change: Callable[[Guest], GuestSpec]) -> GuestSpec:
        """Read the guest from etcd, and write the spec that `change` returns for it; retry if its spec or record
        changes meanwhile. Return the new spec. The caller reports the change to the operator (Output.changed).
        """
        store = self._client.store
        for _ in range(WRITE_ATTEMPTS):
            guest = store.read().guests[uuid]
            new = change(guest)
            if new == guest.spec or store.update_spec(uuid, guest.spec, new, guest.record) == new:
                self._requested(survey, new)
                return new
        raise ClusterError(f"{_CONFLICT} Retry.")

    def _commit(
        self, survey: Survey, new: GuestSpec | Host, write: Callable[[], bool], prepared: Host | None = None
    ) -> None:
        """Call `write` to store the spec or host entry `new` in etcd, and wake the agents. Raises ClusterError if
        `write` returns False. `prepared` is the host that has created volumes in _admit(), which that error mentions.
        """
        etcd = self._client.store.client
        failed_attempts = etcd.failed_attempts
        if write():
            self._requested(survey, new)
        elif etcd.failed_attempts == failed_attempts:
            effect = f"{prepared.name} keeps the volumes, if it has created any." if prepared else UNCHANGED
            raise ClusterError(f"{_CONFLICT} {effect} Retry.")
        else:
            self._requested(survey, new)
            self.poll("A reply from etcd was lost")
            raise ClusterError(f"A reply from etcd was lost, so the change may have been applied. {_CONFLICT}")

    def _requested(self, survey: Survey, entry: GuestSpec | Host) -> None:
        """Record that this command has made a request in `entry`, so that a later error reports it. Wake the agents."""
        if isinstance(entry, Host):
            self._hosts[entry.id] = entry
        else:
            self._specs[entry.info.uuid] = entry
        self._client.wake(survey.hosts_up)

    # ------------------------------------------------------------ waiting

    @property
    def interval(self) -> float:
        """The seconds between two polls, which grow from POLL to LONG_POLL while the command runs."""
        return min(max(POLL, POLL_SHARE * (time.monotonic() - self._started)), LONG_POLL) * self._client.factor

    def _surveys(self, incomplete: str) -> Iterator[Survey]:
        """Yield a new survey of the cluster at every poll. Raises an error with the text `incomplete` at the command's
        timeout, or once etcd has been unavailable or frozen for PATIENCE seconds.
        """
        while True:
            if survey := self.poll(incomplete):
                yield survey
            self._deadline.sleep(self.interval, f"{incomplete}.")

    def poll(self, incomplete: str) -> Survey | None:
        """Return the current state, or None while etcd is unavailable or frozen. Once that has lasted for PATIENCE
        seconds, raise a ClusterError that begins with the text `incomplete`.
        """
        survey = self._client.survey()
        self._is_frozen = survey.state.frozen is not None
        obstacle = survey.state.frozen or survey.summary.etcd.error
        if self._has_lasted("etcd", bool(obstacle)):
            raise ClusterError(f"{incomplete}. {obstacle}")
        if obstacle:
            return None
        self._latest = survey
        self._specs = {uuid: guest.spec for uuid, guest in survey.state.guests.items() if uuid in self._specs}
        self._hosts = {id_: host for id_, host in survey.state.hosts.items() if id_ in self._hosts}
        return survey

    def is_stuck(self, survey: Survey, uuid: str) -> bool:
        """Return whether a command should stop waiting for a guest: it has had a problem and made no progress for
        PATIENCE seconds, or the agents' attempts to protect it keep failing.
        """
        guest = survey.guest(uuid)
        if guest.is_at_level:
            self._failures.pop(uuid, None)
        failures = self._failures.setdefault(uuid, RepeatedFailures(RETRY_PATIENCE * self._client.factor))
        if failures.observe(guest.last_failure, time.monotonic()):
            return True
        problem = guest.detail
        if guest.needs_only_spare_quorum:  # which delays no action of an agent
            problem = survey.report(survey.state.guests[uuid].record.owner, uuid).problem
        elif guest.state is GuestState.STOPPED:  # its detail is never empty
            owner = survey.report(survey.state.guests[uuid].record.owner, uuid)
            # Each term is a step of its move.
            return self._has_lasted(f"{uuid} {guest.term}", not (owner.problem and is_waiting(owner.problem)))
        has_problem = problem is not None and not is_waiting(problem)
        return self._has_lasted(uuid, has_problem and not guest.is_progressing)

    def _stays_unprotected(self, survey: Survey, uuid: str) -> bool:
        """Return whether to stop waiting for a guest's protection: it has a lasting problem or the attempts keep
        failing (is_stuck()), or for PATIENCE seconds the only obstacle has been that etcd would lose its quorum with
        the guest's owner or standby.
        """
        no_spare_quorum = self._has_lasted(f"spare quorum {uuid}", survey.guest(uuid).needs_only_spare_quorum)
        return self.is_stuck(survey, uuid) or no_spare_quorum

    def _has_lasted(self, key: str, condition: bool) -> bool:
        """Record the present value of the `condition` named `key`. Return whether it has been true at every call for at
        least PATIENCE seconds.
        """
        now = time.monotonic()
        if not condition:
            self._true_since.pop(key, None)
        return condition and now - self._true_since.setdefault(key, now) >= PATIENCE * self._client.factor


def is_waiting(problem: Problem) -> bool:
    """Return whether a guest's `problem` is only a wait, such as a queued sync, that ends without an operator."""
    return problem.code in _QUEUED


def _with_progress_of(source: GuestSpec, spec: GuestSpec) -> GuestSpec:
    """Return `spec` with the progress of a move (learner, turn and hosts left) copied from `source`. The owner updates
    those fields on its own, so a command must not treat their change as a conflict.
    """
    return replace(spec, learner=source.learner, move_term=source.move_term, left_hosts=source.left_hosts)


def _remaining_task(survey: Survey, spec: GuestSpec) -> str | None:
    """Return what the agents still do for `spec`, such as "start web". `survey` may be from before it was written."""
    uuid, name = spec.info.uuid, spec.name
    if spec.desired is Desired.UNMANAGED:
        is_held = any(survey.report(host, uuid).stored for host in survey.reports)
        has_left = survey.state.guests[uuid].record.owner in survey.reports and not is_held
        return None if has_left else f"take {name} out of the cluster, without deleting any volume"
    if spec.desired is Desired.STOPPED and not spec.move_to:
        return None
    if spec.shutdown:
        return f"{'restart' if spec.shutdown is Shutdown.RESTART else 'shut down'} {name}"
    if spec.move_to:
        return f"move {name} to {host_name(survey.state, spec.move_to)}"
    guest = survey.find(uuid)
    if spec.is_start_pending or (guest and not survey.is_running(uuid)):
        return f"start {name}" if spec.is_start_pending else f"run {name} as soon as they can"
    if guest and guest.primary and guest.primary.options.overrides != spec.options:
        return f"apply the options of {name}"
    return None if guest and guest.is_at_level else f"set up the protection of {name}"
