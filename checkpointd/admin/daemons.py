"""Queries the daemons on this host, and combines their replies with the host's records into one status.

The comment on each field of the status classes is its description in the reference manual.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Final, TypeVar

from checkpointd.daemon import registry, requests
from checkpointd.daemon.control import send_command
from checkpointd.daemon.status import PROTECTED_STATES, GuestStatus, PrimaryStatus, ReplicaStatus, SecondaryStatus
from checkpointd.ha import start_rules
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.factory import blocked_outputs
from checkpointd.util import codec, selector
from checkpointd.util.codec import serializable
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import CheckpointdError, DaemonError, NoSuchDomainError
from checkpointd.util.problem import Problem

SCHEMA: Final = 3  # of `status --json`; increases when a field is removed or changes its meaning
PARALLEL_QUERIES: Final = 8  # so that a daemon that hangs does not delay the others

StatusT = TypeVar("StatusT", PrimaryStatus, ReplicaStatus)
# Encodes each guest with all fields of its subclass.
GuestStatuses = Annotated[tuple[GuestStatus, ...], codec.EncodedAs(Any, tuple, tuple)]


@serializable
@dataclass(frozen=True, slots=True)
class DaemonStatus(registry.DaemonEntry):
    """A daemon."""

    error: Problem | None = None  # why the daemon did not report its status
    unsafe: tuple[Problem, ...] = ()  # the options and conditions that make it unsafe
    domains: GuestStatuses = ()  # its guests: one for a primary, any number for a secondary


@serializable
@dataclass(frozen=True, slots=True)
class UnservedGuest:
    """An entry of `blocked_guests` or `locked_guests`."""

    uuid: str  # stable across reboots and failovers
    domain: str  # the guest's name
    domid: int | None  # its domain ID, if it is running
    problem: Problem  # what is wrong, and what to do

    @property
    def name(self) -> str:
        return self.domain or self.uuid


@serializable
@dataclass(frozen=True, slots=True)
class HostOverview:
    """The top-level object."""

    schema: int = SCHEMA  # the version of this format
    daemons: tuple[DaemonStatus, ...] = ()  # the daemons running on this host
    blocked_guests: tuple[UnservedGuest, ...] = ()  # guests whose primary has exited and left their output blocked
    locked_guests: tuple[UnservedGuest, ...] = ()  # guests that have a split brain, or must not boot on this host

    @property
    def empty(self) -> bool:
        return not (self.daemons or self.blocked_guests or self.locked_guests)

    @property
    def healthy(self) -> bool:
        """Whether a daemon runs, all respond, and no guest has a problem, blocked output or a split brain."""
        return (
            bool(self.daemons)
            and not any(daemon.error for daemon in self.daemons)
            and not any(guest.not_ready or self.needs_primary(guest) for guest in guests_of(self.daemons))
            and not self.blocked_guests
            and not any(guest.problem.code == start_rules.RefusalCode.SPLIT_BRAIN for guest in self.locked_guests)
        )

    def needs_primary(self, guest: GuestStatus) -> bool:
        """Return whether the guest has failed over to this host and has no primary yet."""
        return guest.state == "active" and guest.uuid not in _with_primary(self.daemons)


def host_overview(run_dir: Path, state_dir: Path, guests: Sequence[str] = ()) -> HostOverview:
    """Return the status of this host, limited to `guests` (names, domain IDs or UUIDs) if any are given.

    Raises DaemonError if the daemons cannot be listed.
    """
    daemons = query_all(run_dir)
    blocked, locked = blocked_guests(run_dir, daemons), _locked_guests(state_dir, daemons)
    return HostOverview(
        daemons=only(guests, daemons),
        blocked_guests=tuple(guest for guest in blocked if _is_selected(guest, guests)),
        locked_guests=tuple(guest for guest in locked if _is_selected(guest, guests)),
    )


def explain_empty(run_dir: Path, guests: Sequence[str]) -> None:
    """Raise an error if an empty status would mislead: daemons run with another run directory (DaemonError), or none
    of `guests` is known (NoSuchDomainError).
    """
    is_empty = not registry.running(run_dir)
    if is_empty and (others := [other for other in registry.elsewhere() if other.role != "agent"]):
        found = ", ".join(f"{other.role} (pid {other.pid}, user {other.user})" for other in others)
        raise DaemonError(
            f"No daemon is registered in {run_dir}, but these are running: {found}. Run this command as their user or "
            "as root, with their --run-dir. If they have just started, retry."
        )
    if guests:
        raise NoSuchDomainError(
            f"No daemon on this host has the guest {' or '.join(guests)}. See `checkpointd status`."
        )


# -------------------------------------------------------------------- daemons


def query_all(run_dir: Path) -> tuple[DaemonStatus, ...]:
    """Query every daemon that is registered in `run_dir`. Raises DaemonError if they cannot be listed."""
    with ThreadPoolExecutor(PARALLEL_QUERIES) as pool:
        return tuple(pool.map(query, registry.running(run_dir)))


def query(entry: registry.DaemonEntry) -> DaemonStatus:
    """Query one daemon. A failure is returned in `error`."""
    daemon = DaemonStatus(**asdict(entry))
    try:
        reply = send_command(entry, requests.Status())
        if entry.role == "primary":
            primary = codec.decode(PrimaryStatus, reply, lenient=True)
            return replace(daemon, unsafe=primary.unsafe, domains=(primary,))
        secondary = codec.decode(SecondaryStatus, reply, lenient=True)
        return replace(daemon, unsafe=secondary.unsafe, domains=secondary.domains)
    except CheckpointdError as error:
        return replace(daemon, error=Problem("daemon-unreachable", str(error)))
    except (codec.CodecError, AttributeError, TypeError) as error:
        message = f"The {entry.role} (pid {entry.pid}) returned an invalid status: {error}."
        return replace(daemon, error=Problem("invalid-status", message, "Restart it if it runs another version."))


def find(run_dir: Path, kind: type[StatusT], guest: str) -> tuple[DaemonStatus, StatusT] | None:
    """Return the primary (PrimaryStatus) or secondary (ReplicaStatus) that has `guest`, and the guest's status.

    Raises UsageError if `guest` is ambiguous, and DaemonError if it was not found and such a daemon did not respond.
    """
    role = "primary" if kind is PrimaryStatus else "secondary"
    daemons = [daemon for daemon in query_all(run_dir) if daemon.role == role]
    status = selector.select(guest, guests_of(daemons))
    if isinstance(status, kind):
        return next(daemon for daemon in daemons if status in daemon.domains), status
    for daemon in daemons:
        if daemon.error:
            raise DaemonError(f"{daemon.error} Nothing was changed. Retry the command.")
    return None


def guests_of(daemons: Iterable[DaemonStatus]) -> list[GuestStatus]:
    return [guest for daemon in daemons for guest in daemon.domains]


def only(guests: Sequence[str], daemons: Iterable[DaemonStatus]) -> tuple[DaemonStatus, ...]:
    """Limit `daemons` to `guests`, if any are given. A daemon without such a guest is kept only if it has an error."""
    limited = (
        replace(daemon, domains=tuple(guest for guest in daemon.domains if _is_selected(guest, guests)))
        for daemon in daemons
    )
    return tuple(daemon for daemon in limited if daemon.domains or daemon.error or not guests)


def all_protected(daemons: Sequence[DaemonStatus]) -> bool:
    """Return whether there is a guest to protect, and all are protected. A guest's primary overrides its secondary."""
    protected = {
        guest.uuid: guest.state in PROTECTED_STATES and not guest.not_ready
        for guest in sorted(guests_of(daemons), key=lambda guest: isinstance(guest, PrimaryStatus))
        if not guest.inactive
    }
    return bool(protected) and all(protected.values()) and not any(daemon.error for daemon in daemons)


def _is_selected(candidate: selector.Identified, guests: Sequence[str]) -> bool:
    return not guests or any(selector.matches(guest, candidate) for guest in guests)


def _with_primary(daemons: Iterable[DaemonStatus]) -> set[str]:
    return {guest.uuid for guest in guests_of(daemons) if isinstance(guest, PrimaryStatus)}


# -------------------------------------------------------------------- guests without a daemon


def blocked_guests(run_dir: Path, daemons: Iterable[DaemonStatus] = ()) -> list[UnservedGuest]:
    """Return the guests whose primary has exited and left their output blocked, and that have none in `daemons`."""
    blocked = blocked_outputs(run_dir, _with_primary(daemons))
    return [output_blocked(guest.uuid, guest.name, guest.domid, guest.options) for guest in blocked]


def output_blocked(uuid: str, name: str, domid: int, options: str) -> UnservedGuest:
    """Describe a guest with blocked output. `options` select it for `checkpointd primary`."""
    problem = Problem(
        "output-blocked",
        "Network output is blocked: the primary has exited, and the secondary has not invalidated its replica.",
        f"To protect the guest again: `checkpointd primary {options}`. If the secondary will not return, make sure "
        f"that its host is off, then run `checkpointd standalone {shlex.quote(name or uuid)} --force`.",
    )
    return UnservedGuest(uuid, name, domid, problem)


def _locked_guests(state_dir: Path, daemons: Iterable[DaemonStatus]) -> list[UnservedGuest]:
    """Return the guests that have a split brain, and those without an active daemon that must not boot here."""
    served = {guest.uuid for guest in guests_of(daemons) if not guest.inactive}
    found = []
    with suppress(OSError, CheckpointdError):  # the state directory belongs to another user
        for record in (record for records in OwnershipStore.all_in(state_dir) for record in records.records()):
            problem = record.conflict
            if problem is None and record.volumes and record.uuid not in served and record.arbiter is ArbiterKind.PAIR:
                problem = start_rules.may_start(record, start_rules.StartAttempt(""), None)
            if problem is not None:
                found.append(UnservedGuest(record.uuid, record.name, None, problem))
    return found
