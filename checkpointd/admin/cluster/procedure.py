"""The steps that the commands for a cluster share: changing etcd, choosing a standby, and waiting for the agents."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final

from checkpointd.admin.cluster.client import UNCHANGED, ClusterClient, Survey
from checkpointd.cluster.machine import problems
from checkpointd.cluster.machine.actions import View
from checkpointd.cluster.machine.placement import Placement
from checkpointd.daemon.states import GuestState
from checkpointd.daemon.waiting import Deadline, Output
from checkpointd.ha import requests
from checkpointd.ha.schema import Guest, GuestSpec, Host
from checkpointd.ha.term import TermRecord
from checkpointd.util.errors import CheckpointdError, ClusterError, RefusedError

POLL: Final = 0.2  # s between two surveys of a waiting command; each costs every daemon a `status`
# s for which a guest must have a problem before a command stops waiting. The agents retry every few seconds, and a
# problem from before the command takes as long to disappear.
PATIENCE: Final = 10.0
WRITE_ATTEMPTS: Final = 10  # more than the writes of an agent in one failover or boot
# The details of a guest that waits for its turn.
_QUEUED: Final = ("awaiting-standby", problems.SYNC_QUEUED.code, problems.AWAITING_FAILOVER.code)


class Procedure:
    """The base class of the commands. An instance serves one run."""

    def __init__(self, client: ClusterClient, output: Output, deadline: Deadline) -> None:
        self._client, self._output, self._deadline = client, output, deadline
        self.interval = POLL * client.factor  # s between two polls
        self._true_since: dict[str, float] = {}  # see _has_lasted()

    # ------------------------------------------------------------ protection

    def _admit(self, survey: Survey, spec: GuestSpec, owner: Host, wanted: Host | None, *, overwrite: bool) -> Host:
        """Return the first candidate that accepts the guest as its standby, and has created its volumes."""
        view = View(
            host=owner.id, cluster=survey.state, quorum=True, local=survey.reports[owner.id], peers=survey.reports
        )
        refusals = []
        for host in [wanted] if wanted else Placement(view).candidates(spec.info.uuid):
            try:
                problem = self._client.rpc.call(host, requests.PrepareStandby(spec, owner, overwrite))
                if problem is None:
                    self._output.changed |= overwrite
                    return host
                refusals.append(f"{host.name}: {problem}")
            except CheckpointdError as error:
                refusals.append(f"{host.name}: {error}")
        if not refusals:
            raise ClusterError(
                f"No other host is up and ready to be the standby of {spec.name}. {UNCHANGED} Start or undrain one, or "
                "run `checkpointd cluster join` on a new one."
            )
        who = f"{wanted.name} cannot" if wanted else "No host can"
        raise RefusedError("\n  ".join([f"{who} be the standby of {spec.name}. {UNCHANGED}", *refusals]))

    def _await_protection(self, uuid: str) -> str | None:
        """Wait until the guest is protected. Return the reason if the agents cannot protect it."""
        for survey in self._surveys("The guest is not protected yet"):
            guest = survey.guest(uuid)
            if guest.state is GuestState.PROTECTED:
                self._output.line(f"{guest.name} is protected by {guest.standby}.")
                break
            if self.is_stuck(survey, uuid) or guest.state is GuestState.STOPPED:
                return f"{guest.name} is {guest.state}. {guest.detail}"
            self._output.progress(f"{guest.name}: {guest.detail.message if guest.detail else guest.state}")
        return None

    def report_protection(self, uuid: str) -> None:
        """Wait until the guest is protected or cannot be, and report which."""
        if problem := self._await_protection(uuid):
            self._output.line(problem)

    # ------------------------------------------------------------ changing etcd

    def _begin(self) -> Survey:
        """Return the current state. Raises ClusterError unless the agents can act on a change."""
        survey = self._client.survey()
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
        """Replace the spec that is in `survey`. `record`: only if the guest still has this one."""
        old = survey.state.guests[uuid].spec
        self._commit(survey, new == old or self._client.store.update_spec(uuid, old, new, record) == new, prepared)
        self._output.changed |= new != old

    def _modify(self, survey: Survey, uuid: str, change: Callable[[Guest], GuestSpec]) -> GuestSpec:
        """Apply `change` to the guest as it is in etcd now, atomically with respect to its record. Return its spec."""
        store = self._client.store
        for _ in range(WRITE_ATTEMPTS):
            guest = store.read().guests[uuid]
            if (new := change(guest)) == guest.spec:
                return new
            if written := store.update_spec(uuid, guest.spec, new, guest.record) == new:
                break
        self._commit(survey, written)
        self._output.changed = True
        return new

    def _commit(self, survey: Survey, succeeded: bool, prepared: Host | None = None) -> None:
        """Wake the agents after a write, or raise if it has lost. `prepared`: the host that _admit() has returned."""
        if not succeeded:
            effect = f"{prepared.name} keeps the volumes, if it has created any." if prepared else UNCHANGED
            raise ClusterError(f"An agent or another command has just changed the same entry. {effect} Retry.")
        self._client.wake(survey.hosts_up)

    # ------------------------------------------------------------ waiting

    def _surveys(self, incomplete: str) -> Iterator[Survey]:
        """Yield the current state at every poll. Raises at the timeout, or if etcd is lost or frozen meanwhile."""
        while True:
            if survey := self.poll(incomplete):
                yield survey
            self._deadline.sleep(self.interval, f"{incomplete}. The agents continue. See `checkpointd status`.")

    def poll(self, incomplete: str) -> Survey | None:
        """Return the current state, or None while etcd is lost or frozen. After PATIENCE, that raises ClusterError with
        the text `incomplete`.
        """
        survey = self._client.survey()
        obstacle = survey.state.frozen or survey.summary.etcd.error
        if self._has_lasted("etcd", bool(obstacle)):
            raise ClusterError(f"{incomplete}. The agents continue when they can. {obstacle}")
        return None if obstacle else survey

    def is_stuck(self, survey: Survey, uuid: str) -> bool:
        """Return whether the guest has made no progress for PATIENCE, and the agents have reported why."""
        guest = survey.guest(uuid)
        has_problem = guest.detail is not None and guest.detail.code not in _QUEUED
        return self._has_lasted(uuid, has_problem and not guest.is_progressing)

    def _has_lasted(self, key: str, condition: bool) -> bool:
        """Return whether `condition` has been true at every call with this key for PATIENCE."""
        now = time.monotonic()
        if not condition:
            self._true_since.pop(key, None)
        return condition and now - self._true_since.setdefault(key, now) >= PATIENCE * self._client.factor
