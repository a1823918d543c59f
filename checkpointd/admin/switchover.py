"""The command `switchover`, which moves a protected guest to another host and waits for the result.

The guest's primary hands the guest over, and its standby claims it as in a failover. Only the route of the request
differs: in a pair and on an unfit owner this command sends it, and otherwise the owner's agent does. The switchover
continues if the command is interrupted. offline_switchover.py moves the stopped guest of a pair.
"""

from __future__ import annotations

import shlex
import socket
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from checkpointd.admin import daemons, offline_switchover
from checkpointd.admin.cluster.client import UNCHANGED, ClusterClient
from checkpointd.admin.cluster.guest_commands import Operations
from checkpointd.admin.cluster.maintenance import Maintenance
from checkpointd.admin.cluster.procedure import is_waiting
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.store import COMMAND_PATIENCE
from checkpointd.daemon import history
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.daemon.status import PrimaryStatus, ReplicaStatus
from checkpointd.daemon.units import SECOND
from checkpointd.daemon.waiting import Deadline, Output
from checkpointd.ha.store import OwnershipStore, has_primary
from checkpointd.primary.machine import PrimaryState, problems
from checkpointd.primary.switchover_client import POLL, Handover
from checkpointd.util import selector
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import (
    CheckpointdError,
    ClusterError,
    DaemonError,
    NoSuchDomainError,
    OwnershipError,
    UnsupportedGuestError,
    UsageError,
    WrongHostError,
)
from checkpointd.util.later_effects import continuing, later_effects

# ns; the default in a pair, where an interrupted handover needs an operator. It allows for a start without a paused
# domain, in which the toolstack reads all of the guest's memory.
PAIR_TIMEOUT: Final = 300 * SECOND
_REQUEST_ENDED: Final = "The request was cancelled or replaced. See `checkpointd history`."


@dataclass(frozen=True, slots=True)
class _Moved:
    """The result of a completed switchover, as a message for the operator."""

    message: str


class _PrimaryExitedError(DaemonError):
    """The guest's primary has exited during a switchover, so no process will continue the switchover."""


class _Move(Protocol):
    """A requested switchover, whose progress the command polls."""

    name: str  # of the guest

    @property
    def interval(self) -> float:
        """The seconds between two calls of poll()."""

    def poll(self) -> _Moved | str | None:
        """Return _Moved once the guest has moved, and until then the text of the current step, if it is known. Raises a
        CheckpointdError if the move has failed, or its result cannot be determined.
        """

    def report_protection(self) -> None:
        """Report how the guest is protected after the move."""


def switchover(run_dir: Path, state_dir: Path, guest: str, to: str | None, output: Output, timeout: int | None) -> None:
    """Move a protected or stopped guest to the host `to`, by default its standby, and wait for the result.

    `timeout`: in ns; None: PAIR_TIMEOUT for a pair's running guest, and otherwise no limit. Raises ProtectionLostError
    at the timeout, and another CheckpointdError if the guest has not moved or the result is not known.
    """
    if (membership := _cluster_of(run_dir, state_dir, guest)) is None:
        if to is not None and _is_owned_by(run_dir, state_dir, guest, to):
            output.line(f"{guest} is already on {to}. Nothing was changed.")
        elif not daemons.find(run_dir, PrimaryStatus, guest) and (
            stopped := offline_switchover.find(run_dir, state_dir, guest)
        ):
            offline_switchover.move(stopped, run_dir, to, output, Deadline(timeout))
        else:
            deadline = Deadline(PAIR_TIMEOUT if timeout is None else timeout)
            _follow(_DirectMove(run_dir, guest, to, output), output, deadline)
    elif to is None and (primary := _unfit_primary(run_dir, guest)):
        _follow(_UnfitOwnerMove(primary, guest, output), output, Deadline(timeout))
    else:
        deadline = Deadline(timeout)
        with (
            ClusterClient(membership, patience=COMMAND_PATIENCE) as client,
            Operations(client, output, deadline) as cluster,
        ):
            _follow(_AgentMove(cluster, guest, to), output, deadline)


def return_guests(cluster: Maintenance, host: str, output: Output, deadline: Deadline) -> None:
    """Undrain a host, and move back the guests that its drain has moved away. They move one at a time, so that only one
    is unprotected. Raises ClusterError if any has not moved, and ProtectionLostError once `deadline` has expired.
    """
    failures = []
    for uuid in cluster.undrain(host, returning=True):
        try:
            cluster.await_movable(uuid)
            _follow(_AgentMove(cluster, uuid, host), output, deadline)
        except CheckpointdError as error:
            if deadline.has_expired:
                raise
            failures.append(" ".join([str(error).replace(f" {UNCHANGED}", ""), *later_effects(error)]))
    if failures:
        raise ClusterError("\n  ".join([f"Not all guests have returned to {host}. Repeat this command.", *failures]))


def _follow(move: _Move, output: Output, deadline: Deadline) -> None:
    with continuing(
        f"The switchover of {move.name} continues.", unless=(OwnershipError, ClusterError, _PrimaryExitedError)
    ):
        while not isinstance(step := move.poll(), _Moved):
            output.progress(f"{move.name}: {step or 'Preparing the switchover.'}")
            deadline.sleep(move.interval, step or f"{move.name} has not moved yet.")
    output.line(step.message)
    move.report_protection()


def _is_owned_by(run_dir: Path, state_dir: Path, guest: str, host: str) -> bool:
    """Return whether a guest of a pair runs on `host`, or the local host has already handed it over to `host`."""
    if found := daemons.find(run_dir, PrimaryStatus, guest):
        return not _is_peer(found[1], host) and _is_same_host(host, socket.gethostname())
    if (standby := daemons.find(run_dir, ReplicaStatus, guest)) and standby[1].peer_connected:
        return _is_same_host(host, standby[1].peer or "")
    records = [each for store in OwnershipStore.all_in(state_dir) for each in store.records(unreadable={})]
    last_codes = {uuid: event.code for uuid, event in history.last_of("primary", state_dir).items()}
    return any(
        not each.is_owner and last_codes.get(each.uuid) == problems.switched_over(None).code
        for each in records
        if each.peer and selector.matches(guest, each) and _is_same_host(host, each.peer.host)
    )


def _is_peer(status: PrimaryStatus, host: str) -> bool:
    return any(_is_same_host(host, each) for each in (status.peer or "", *(link.address for link in status.links)))


def _hand_over(primary: DaemonEntry, guest: str, output: Output) -> Handover:
    output.plan(f"move {guest} to its standby")
    handover = Handover(primary)
    output.changed = True
    return handover


def _unfit_primary(run_dir: Path, guest: str) -> DaemonEntry | None:
    """Return the guest's primary if it runs on this host, and reports that one of the host's resources has failed."""
    with suppress(DaemonError):  # the primary of another guest does not respond
        if (found := daemons.find(run_dir, PrimaryStatus, guest)) and found[1].fitness.fault:
            return None if found[1].memory_problem else found[0]  # only the agents can move a guest by a reboot
    return None


def _cluster_of(run_dir: Path, state_dir: Path, guest: str) -> Membership | None:
    """Return this host's cluster membership, for a switchover of `guest`. Return None if the guest is to be moved as in
    a pair: the host is in no cluster, or a primary here protects the guest outside the cluster.
    """
    membership = Membership.load(state_dir)
    if membership is None and (found := daemons.find(run_dir, PrimaryStatus, guest)):
        membership = Membership.load(Path(found[0].state_dir))  # the daemons may have another --state-dir
    for store in OwnershipStore.all_in(membership.state_dir) if membership else ():
        in_pairs = (record for record in store.records(unreadable={}) if record.arbiter is ArbiterKind.PAIR)
        if any(selector.matches(guest, each) and has_primary(store.state_dir, each.uuid) for each in in_pairs):
            return None
    return membership


class _DirectMove:
    """A switchover in a pair: the command requests the handover from the local primary. That primary exits after the
    move, so the result is read from its history.
    """

    interval = POLL

    def __init__(self, run_dir: Path, guest: str, to: str | None, output: Output) -> None:
        found = daemons.find(run_dir, PrimaryStatus, guest)
        if found is None:
            if (standby := daemons.find(run_dir, ReplicaStatus, guest)) and standby[1].peer_connected:
                raise WrongHostError.of(guest, "owner", standby[1].peer or "", ("switchover", guest))
            raise NoSuchDomainError(
                f"No primary on this host protects {guest}, and it has not stopped here. Nothing was changed. Run this "
                "command on the guest's host, when the guest is stopped or `checkpointd status` shows it as protected."
            )
        primary, status = found
        self.name, self._peer = status.name, status.peer or ""
        if to is not None and not _is_peer(status, to):
            raise UsageError(
                f"The secondary of {self.name} is {self._peer}, not {to}. Nothing was changed. Omit --to, or protect "
                f"the guest to {to} first."
            )
        if status.memory_problem:
            raise UnsupportedGuestError(
                f"{self.name} cannot move live, so its move costs a reboot. {status.memory_problem.message} Nothing "
                f"was changed. Shut the guest down, repeat this command, and boot the guest on {self._peer}."
            )
        self._status, self._state_dir, self._output = status, Path(primary.state_dir), output
        self._began, self._began_monotonic = time.time(), time.monotonic()
        self._handover = _hand_over(primary, self.name, output)

    def poll(self) -> _Moved | str | None:
        if has_primary(self._state_dir, self._status.uuid):
            with suppress(DaemonError):  # it is exiting
                self._status = self._handover.status()
            return str(self._status.reason) if self._status.reason else None
        last = history.last_of("primary", self._state_dir).get(self._status.uuid)
        # The event must be from this command's time, by the clock at its start or by the present one. One from an
        # earlier boot can have any time.
        now, elapsed = time.time(), time.monotonic() - self._began_monotonic
        began, ended = min(self._began, now - elapsed), max(self._began + elapsed, now)
        if last is None or not began <= last.time <= ended or last.code != problems.switched_over(None).code:
            raise _PrimaryExitedError(
                f"The primary of {self.name} has exited during the switchover. Run `checkpointd status` on "
                f"{self._peer}. If the guest is still on this host, start its primary again, which completes or "
                "cancels the switchover."
            )
        pause = "" if last.duration_ns is None else f" (paused for {last.duration_ns / 1e6:.0f} ms)"
        return _Moved(f"{self.name} now runs on {self._peer}{pause}. It is not protected.")

    def report_protection(self) -> None:
        name, here = shlex.quote(self.name), socket.gethostname()
        namespace = " --namespace NAMESPACE_OF_THAT_SECONDARY" if self._status.hypervisor == "embedded" else ""
        self._output.line(
            f"To protect it, start `checkpointd secondary` here unless it is running, and run on {self._peer}:"
        )
        self._output.line(f"  checkpointd primary {name} --secondary {here}{namespace}")


class _UnfitOwnerMove:
    """A switchover from an unfit owner in a cluster. The command requests the handover directly from the local primary,
    and does not wait for the standby's claim, because the fault may also affect the agent or the path to etcd.
    """

    interval = POLL

    def __init__(self, primary: DaemonEntry, guest: str, output: Output) -> None:
        self.name, self._output, self._handover = guest, output, _hand_over(primary, guest, output)

    def poll(self) -> _Moved | None:
        done = self._handover.status().state == PrimaryState.HANDED_OVER
        return _Moved(f"{self.name} was handed over to its standby.") if done else None

    def report_protection(self) -> None:
        self._output.line("Check `checkpointd status` there.")


class _AgentMove:
    """A switchover in a cluster: the command writes a request to etcd, and the owner's agent starts the handover. The
    result is read from the guest's record and the hosts' reports.
    """

    def __init__(self, cluster: Operations, guest: str, to: str | None) -> None:
        self._cluster = cluster
        info, self._owner, self._target = self._cluster.request_move(guest, to)
        self.name, self._uuid, self._is_stopped = info.name, info.uuid, False

    @property
    def interval(self) -> float:
        return self._cluster.interval

    def poll(self) -> _Moved | str | None:
        uuid, target = self._uuid, self._target
        if (survey := self._cluster.poll(f"{self.name} has not moved yet")) is None:
            return None
        now, stored = survey.guest(uuid), survey.state.guests[uuid]
        if stored.record.owner == target.id and survey.is_running(uuid):
            if target == self._owner:
                return _Moved(f"{self.name} already runs on {target.name}.")
            return _Moved(f"{self.name} now runs on {target.name}{self._cluster.pause_of(target, uuid)}.")
        if stored.record.owner == target.id and target.name in now.copies:
            self._is_stopped = True
            return _Moved(f"{self.name} is stopped on {target.name}.")
        ended = target.id not in (stored.spec.move_to, stored.record.owner)
        if ended or self._cluster.is_stuck(survey, uuid):
            # The owner's report may be older than the spec.
            latest = self._cluster.poll(f"{self.name} has not moved yet") or survey
            self._cluster.withdraw_move(latest, uuid, target)
            problem = latest.report(self._owner.id, uuid).problem or now.detail
            fallback = now.last_failure.problem if now.last_failure and not ended else _REQUEST_ENDED
            reason = problem if problem and not is_waiting(problem) else fallback
            error = ClusterError(f"{self.name} has not moved to {target.name}. Its host is {now.host}. {reason}")
            if not ended:  # only the owner can rule that out
                error.add_note("The request was withdrawn, but a handover that has already begun continues.")
            raise error
        return now.activity if now.detail or now.learner else None

    def report_protection(self) -> None:
        if not self._is_stopped:
            self._cluster.report_protection(self._uuid)


def _is_same_host(first: str, second: str) -> bool:
    return first == second or bool(_addresses(first) & _addresses(second))


def _addresses(host: str) -> set[str]:
    try:
        return {str(each[4][0]) for each in socket.getaddrinfo(host, None)}
    except (OSError, UnicodeError):
        return set()
