"""Asks the daemons of this machine for their status, for the commands that show it or give orders."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.ha import arbiter
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.errors import CheckpointdError, DaemonError, UsageError

if TYPE_CHECKING:
    from pathlib import Path

    Guest = dict[str, Any]
    # The fields of its roster.Entry, and "trouble": why it does not answer, or None; "unsafe": its options that accept
    # a danger; "domains": its guests.
    Daemon = dict[str, Any]

PARALLEL_QUERIES = 8  # an answer takes milliseconds, and a daemon that hangs must not hide the others

# States of a guest whose protection is over, or has not begun.
OVER = ("waiting", "invalidated", "ended", "stopped")


def gather(run_dir: Path) -> list[Daemon]:
    """Ask all daemons that are listed in `run_dir` for their status. Raises DaemonError if the list cannot be read."""
    with ThreadPoolExecutor(PARALLEL_QUERIES) as pool:
        return list(pool.map(_ask, registry.running(run_dir)))


def serving(run_dir: Path, role: str, guest: str) -> tuple[Daemon, Guest] | None:
    """Return the daemon of this role that has a guest, by name or UUID, and the guest's status; None: there is none.
    Raises DaemonError if such a daemon does not respond, and UsageError if the name is ambiguous.
    """
    daemons = [daemon for daemon in gather(run_dir) if daemon["role"] == role]
    found = [(daemon, domain) for daemon in daemons for domain in daemon["domains"] if is_called(domain, [guest])]
    if len(found) > 1:
        raise UsageError(f"{len(found)} guests are called {guest}, so nothing is changed. Name it by its UUID")
    for daemon in daemons:
        if daemon["trouble"] and not found:
            raise DaemonError(f"{daemon['trouble']}. Nothing is changed: retry")
    return found[0] if found else None


def entry_of(daemon: Daemon) -> registry.DaemonEntry:
    """Return the entry in the run directory from which gather() has described a daemon."""
    return registry.DaemonEntry(**{name: daemon[name] for name in registry.DaemonEntry.__slots__})


def order(daemon: Daemon, command: str, **arguments: Any) -> Any:
    """Send a command to a daemon that gather() has found, and return its reply. Raises what orders.send_command()
    raises.
    """
    return send_command(entry_of(daemon), command, **arguments)


def refuse_if_elsewhere(run_dir: Path) -> None:
    """Raise DaemonError if daemons run on this machine. Call this only if `run_dir` lists none: then they have another
    run directory.
    """
    if others := registry.elsewhere():
        there = "; ".join(f"{other.role} (pid {other.pid}, user {other.user})" for other in others)
        raise DaemonError(
            f"no daemon has its name in {run_dir}, and others run: {there}. Ask them as their user, or as root, and "
            "with their --run-dir; or again, if they have just been started"
        )


def _ask(entry: registry.DaemonEntry) -> Daemon:
    daemon: Daemon = {**asdict(entry), "trouble": None, "unsafe": [], "domains": []}
    try:
        said = send_command(entry, "status")
        daemon["unsafe"] = [str(text) for text in said.pop("unsafe", [])]
        # A primary speaks of its one guest, a secondary of each of its own.
        daemon["domains"] = [dict(domain) for domain in said.pop("domains", [said])]
    except CheckpointdError as error:
        daemon["trouble"] = str(error)
    except (AttributeError, TypeError, ValueError):
        daemon["trouble"] = f"the {entry.role} (pid {entry.pid}) does not answer as a daemon does"
    return daemon


def with_engine(daemons: list[Daemon]) -> set[object]:
    """Return the UUIDs of the guests that have a primary."""
    return {guest.get("uuid") for daemon in daemons if daemon["role"] == "primary" for guest in daemon["domains"]}


def held_alone(run_dir: Path, daemons: list[Daemon]) -> list[Guest]:
    """Return the guests whose last engine has ended and left their output shut. A guest of `daemons` that has a primary
    is not among them.
    """
    protected = with_engine(daemons)
    return [guest for guest in _held_on_xen(run_dir) if guest["uuid"] not in protected] + _held_embedded(
        run_dir, protected
    )


def blocked(state_dir: Path, daemons: list[Daemon]) -> list[Guest]:
    """Return the guests that have a split brain, or that may not start from their disks on this host, each with `code`
    (an arbiter.Reason) and `why`. A guest that a daemon here protects or stands by for is listed only for the former.
    """
    served = {guest.get("uuid") for daemon in daemons for guest in daemon["domains"] if guest.get("state") not in OVER}
    found = []
    with suppress(OSError, CheckpointdError):  # the state directory is another user's
        for record in (record for records in OwnershipStore.all_in(state_dir) for record in records.records()):
            refusal = record.conflict
            if refusal is None and record.volumes and record.uuid not in served:
                refusal = arbiter.may_start(record, arbiter.StartAttempt(""), None)
            if refusal is not None:
                found.append({"uuid": record.uuid, "domain": record.name, "code": refusal.code, "why": str(refusal)})
    return found


def _held_on_xen(run_dir: Path) -> list[Guest]:
    if not (run_dir / "xen").is_dir():
        return []
    from checkpointd.hypervisor.xen.recovery import unplug  # only now: other hosts have none

    return [
        {"uuid": note.uuid, "domain": note.name, "domid": note.domid, "options": f"--uuid {note.uuid}"}
        for note in unplug.blocked_outputs(run_dir)
    ]


def _held_embedded(run_dir: Path, protected: set[object]) -> list[Guest]:
    if not (run_dir / "embedded").is_dir():
        return []
    from checkpointd.hypervisor.embedded import (
        domain_dir,  # only now: Xen hosts have none
        toolstack,  # only now: Xen hosts have none
    )

    found = []
    for namespace, info in domain_dir.read_all(run_dir):
        with suppress(CheckpointdError):  # it has just ended, or hangs
            if (
                info.uuid not in protected
                and (view := toolstack.query(info)).buffering
                and not (view.engine or view.paused)
            ):
                named = {"uuid": info.uuid, "domain": info.name, "domid": info.domid}
                found.append({**named, "options": domain_dir.options_for(namespace, info)})
    return found


def only(guests: list[str], daemons: list[Daemon]) -> list[Daemon]:
    """Return `daemons` with only these guests, given by name or UUID; an empty list keeps all guests. A daemon that has
    none of them is left out, except one that does not answer.
    """
    if not guests:
        return daemons
    return [
        {**daemon, "domains": [domain for domain in daemon["domains"] if is_called(domain, guests)]}
        for daemon in daemons
        if daemon["trouble"] or any(is_called(domain, guests) for domain in daemon["domains"])
    ]


def is_called(domain: dict[str, Any], guests: list[str]) -> bool:
    return domain.get("uuid") in guests or domain.get("domain") in guests


def all_well(daemons: list[Daemon]) -> bool:
    """Return whether at least one daemon runs, all of them answer and are ready, and each guest that has failed over to
    this host has a primary again.
    """
    active = {guest.get("uuid") for daemon in daemons for guest in daemon["domains"] if guest.get("state") == "active"}
    ready = (not daemon["trouble"] and not any(d.get("not_ready") for d in daemon["domains"]) for daemon in daemons)
    return bool(daemons) and all(ready) and active <= with_engine(daemons)


def all_protected(daemons: list[Daemon]) -> bool:
    """Return whether there is a guest to protect here, and all such guests are protected. If a guest's primary and its
    secondary both run here, the primary's word counts.
    """
    guests: dict[str, bool] = {}
    for daemon in sorted(daemons, key=lambda daemon: str(daemon["role"]), reverse=True):  # the primaries last
        for domain in daemon["domains"]:
            if domain.get("state") not in OVER:
                well = domain.get("state") in ("protected", "standby") and not domain.get("not_ready")
                guests[str(domain.get("uuid"))] = well
    return bool(guests) and all(guests.values()) and not any(daemon["trouble"] for daemon in daemons)
