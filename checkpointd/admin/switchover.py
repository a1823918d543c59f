"""Starts a switchover through the guest's primary, and waits for its result.

The daemons do the work, so an interrupted caller changes nothing.
"""

from __future__ import annotations

import shlex
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.admin import daemons
from checkpointd.daemon import history, requests
from checkpointd.daemon.control import send_command
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.daemon.status import PrimaryStatus
from checkpointd.ha.store import has_primary
from checkpointd.primary.machine import problems
from checkpointd.primary.switchover_client import POLL, switchover_status
from checkpointd.util.errors import DaemonError, NoSuchDomainError, UsageError

# s; how long the command waits for the secondary to start the guest and for the old domain to be destroyed. Without a
# warm domain, the toolstack reads all of the guest's memory.
COMPLETION_TIMEOUT: Final = 300.0


def state_dir_of(run_dir: Path, guest: str) -> Path | None:
    """Return the state directory of the guest's primary on this host, if any. Raises as daemons.find() does."""
    found = daemons.find(run_dir, PrimaryStatus, guest)
    return Path(found[0].state_dir) if found else None


def switchover(run_dir: Path, guest: str, to: str | None) -> str:
    """Move a guest of a pair to its secondary's host, and return the text for the operator. `to`: the expected host.

    Raises NoSuchDomainError and UsageError before anything is changed, OwnershipError if the guest stays on this host,
    and DaemonError if the result is not known.
    """
    found = daemons.find(run_dir, PrimaryStatus, guest)
    if found is None:
        raise NoSuchDomainError(
            f"No primary on this host protects {guest}. Nothing was changed. Run this command on the guest's host, "
            "when `checkpointd status` shows the guest as protected."
        )
    primary, status = found
    peer, state_dir = status.peer or "", Path(primary.state_dir)
    if to is not None and not _is_same_host(to, peer):
        raise UsageError(
            f"The secondary of {status.name} is {peer}, not {to}. Nothing was changed. Omit --to, or protect the guest "
            f"to {to} first."
        )
    began = time.time()
    send_command(primary, requests.Switchover())
    _await_exit(state_dir, primary, status)
    last = history.last_of("primary", state_dir).get(status.uuid)
    if last is None or last.time < began or last.code != problems.switched_over(None).code:
        raise DaemonError(
            f"The primary of {status.name} has exited during the switchover. Run `checkpointd status` on {peer}. If "
            "the guest is still on this host, start its primary again, which completes or cancels the switchover."
        )
    pause = "" if last.duration_ns is None else f" (paused for {last.duration_ns / 1e6:.0f} ms)"
    name, here = shlex.quote(status.name), socket.gethostname()
    namespace = " --namespace NAMESPACE_OF_THAT_SECONDARY" if status.hypervisor == "embedded" else ""
    return (
        f"{status.name} now runs on {peer}{pause}. It is not protected.\n"
        f"To protect it, start `checkpointd secondary` here unless it is running, and run on {peer}:\n"
        f"  checkpointd primary {name} --secondary {here}{namespace}"
    )


def _await_exit(state_dir: Path, primary: DaemonEntry, status: PrimaryStatus) -> None:
    """Wait until the primary has exited, which it does after it has destroyed the old domain."""
    deadline = time.monotonic() + COMPLETION_TIMEOUT
    while has_primary(state_dir, status.uuid):
        with suppress(DaemonError):  # it is exiting
            status = switchover_status(primary)
        if time.monotonic() > deadline:
            raise DaemonError(
                f"The switchover of {status.name} has not completed within {COMPLETION_TIMEOUT:g} s, and continues. "
                f"{status.reason}"
            )
        time.sleep(POLL)


def _is_same_host(first: str, second: str) -> bool:
    return first == second or bool(_addresses(first) & _addresses(second))


def _addresses(host: str) -> set[str]:
    try:
        return {str(each[4][0]) for each in socket.getaddrinfo(host, None)}
    except (OSError, UnicodeError):
        return set()
