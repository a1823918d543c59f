"""Queries the daemons on this host."""

from __future__ import annotations

import shlex
from collections.abc import Container, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Final, TypeVar

from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.daemon.host_config import tolerant_timeout_factor
from checkpointd.daemon.status import GuestStatus, PrimaryStatus, ReplicaStatus, SecondaryStatus
from checkpointd.ha import requests
from checkpointd.hypervisor.factory import blocked_outputs
from checkpointd.util import codec, selector
from checkpointd.util.codec import serializable
from checkpointd.util.errors import CheckpointdError, DaemonError
from checkpointd.util.problem import Problem

PARALLEL_QUERIES: Final = 8  # so that a daemon that hangs does not delay the others

StatusT = TypeVar("StatusT", PrimaryStatus, ReplicaStatus)
# Encodes each guest with all fields of its subclass.
GuestStatuses = Annotated[tuple[GuestStatus, ...], codec.EncodedAs(Any, tuple, tuple)]


@serializable
@dataclass(frozen=True, slots=True)
class DaemonStatus(registry.DaemonEntry):
    """A daemon on this host, with its reply to `status`."""

    error: Problem | None = None  # why the daemon did not report its status
    unsafe: tuple[Problem, ...] = ()  # the options and conditions that make it unsafe
    domains: GuestStatuses = ()  # its guests: one for a primary, any number for a secondary


@dataclass(frozen=True, slots=True)
class BlockedGuest:
    """A guest whose primary has exited and left its output blocked."""

    uuid: str
    domain: str  # the guest's name
    domid: int
    problem: Problem


def check_run_dir(run_dir: Path) -> None:
    """Raise DaemonError if no daemon is registered in `run_dir`, while some run with another run directory."""
    is_empty = not registry.running(run_dir)
    if is_empty and (others := [other for other in registry.elsewhere() if other.role != "agent"]):
        found = ", ".join(f"{other.role} (pid {other.pid}, user {other.user})" for other in others)
        raise DaemonError(
            f"No daemon is registered in {run_dir}, but these are running: {found}. Run this command as their user or "
            "as root, with their --run-dir. If they have just started, retry."
        )


# -------------------------------------------------------------------- daemons


def query_all(run_dir: Path) -> tuple[DaemonStatus, ...]:
    """Query every daemon that is registered in `run_dir`. Raises DaemonError if they cannot be listed."""
    with ThreadPoolExecutor(PARALLEL_QUERIES) as pool:
        return tuple(pool.map(query, registry.running(run_dir)))


def query(entry: registry.DaemonEntry) -> DaemonStatus:
    """Request one daemon's status. Raises nothing: a failure is returned in the result's field `error`."""
    daemon = DaemonStatus(**asdict(entry))
    try:
        reply = send_command(entry, requests.Status(), tolerant_timeout_factor())
        if entry.role == "primary":
            primary = codec.decode(PrimaryStatus, reply, lenient=True)
            return replace(daemon, unsafe=primary.unsafe, domains=(primary,))
        secondary = codec.decode(SecondaryStatus, reply, lenient=True)
        return replace(daemon, unsafe=secondary.unsafe, domains=secondary.domains)
    except CheckpointdError as error:
        return replace(daemon, error=Problem("daemon-unresponsive", str(error)))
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


def only(uuids: Container[str], daemons: Iterable[DaemonStatus]) -> tuple[DaemonStatus, ...]:
    """Return `daemons` with only the guests in `uuids`. A daemon with neither a guest nor an error is omitted."""
    limited = (replace(each, domains=tuple(guest for guest in each.domains if guest.uuid in uuids)) for each in daemons)
    return tuple(daemon for daemon in limited if daemon.domains or daemon.error)


# -------------------------------------------------------------------- guests without a daemon


def blocked_guests(run_dir: Path, daemons: Iterable[DaemonStatus] = ()) -> list[BlockedGuest]:
    """Return the guests whose output an exited primary has left blocked, except those with a primary in `daemons`."""
    blocked = blocked_outputs(run_dir, {each.uuid for each in guests_of(daemons) if isinstance(each, PrimaryStatus)})
    return [output_blocked(guest.uuid, guest.name, guest.domid, guest.options) for guest in blocked]


def output_blocked(uuid: str, name: str, domid: int, options: str) -> BlockedGuest:
    """Return the `status` entry of a guest whose exited primary has left its output blocked. `options` are the
    arguments that select the guest, for the `checkpointd primary` command in the hint.
    """
    problem = Problem(
        "output-blocked",
        "Network output is blocked: the primary has exited, and the secondary has not invalidated its replica.",
        f"To protect the guest again: `checkpointd primary {options}`. If the secondary will not return, make sure "
        f"that its host is off, then run `checkpointd standalone {shlex.quote(name or uuid)} --force`.",
    )
    return BlockedGuest(uuid, name, domid, problem)
