"""The command `switchover`.

The guest's primary hands the guest over, and its standby claims it as in a failover. Only the route of the request
differs: in a pair and on an unfit owner this command sends it, and otherwise the owner's agent does. Interrupting it
changes nothing.
"""

from __future__ import annotations

import shlex
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.admin import daemons
from checkpointd.admin.cluster.client import ClusterClient
from checkpointd.admin.cluster.guest_commands import Operations, Output
from checkpointd.cluster.membership import Membership
from checkpointd.cluster.store import COMMAND_PATIENCE
from checkpointd.daemon import history, requests
from checkpointd.daemon.control import send_command
from checkpointd.daemon.registry import DaemonEntry
from checkpointd.daemon.status import PrimaryStatus
from checkpointd.daemon.units import SECOND, format_duration
from checkpointd.ha.store import OwnershipStore, has_primary
from checkpointd.primary.machine import problems
from checkpointd.primary.switchover_client import POLL, hand_over, switchover_status
from checkpointd.util import selector
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import DaemonError, NoSuchDomainError, ProtectionLostError, UsageError

# ns; the default in a pair, where an interrupted handover needs an operator. It allows for a start without a warm
# domain, in which the toolstack reads all of the guest's memory.
PAIR_TIMEOUT: Final = 300 * SECOND


def switchover(run_dir: Path, state_dir: Path, guest: str, to: str | None, output: Output, timeout: int | None) -> None:
    """Move a protected guest to the host `to`, by default its standby, and wait for the result. `timeout`: in ns; None:
    PAIR_TIMEOUT, or no limit in a cluster. Raises ProtectionLostError at the timeout, and another CheckpointdError if
    the guest has not moved or the result is not known.
    """
    if (membership := _cluster_of(run_dir, state_dir, guest)) is None:
        _request_from_primary(run_dir, guest, to, output, PAIR_TIMEOUT if timeout is None else timeout)
    elif to is None and (primary := _unfit_primary(run_dir, guest)):
        hand_over(primary)  # the fault may also affect the agent, or its path to etcd
        output.line(f"{guest} was handed over to its standby. Check `checkpointd status` there.")
    else:
        with ClusterClient(membership, patience=COMMAND_PATIENCE) as client:
            Operations(client, output, timeout).switchover(guest, to)


def _unfit_primary(run_dir: Path, guest: str) -> DaemonEntry | None:
    """Return the guest's primary if it runs on this host, and reports a fault of it."""
    with suppress(DaemonError):  # the primary of another guest does not respond
        if (found := daemons.find(run_dir, PrimaryStatus, guest)) and found[1].fitness.fault:
            return found[0]
    return None


def _cluster_of(run_dir: Path, state_dir: Path, guest: str) -> Membership | None:
    """Return this host's cluster, unless a primary here protects the guest in a pair."""
    membership = Membership.load(state_dir)
    if membership is None and (found := daemons.find(run_dir, PrimaryStatus, guest)):
        membership = Membership.load(Path(found[0].state_dir))  # the daemons may have another --state-dir
    for store in OwnershipStore.all_in(membership.state_dir) if membership else ():
        in_pairs = (record for record in store.records() if record.arbiter is ArbiterKind.PAIR)
        if any(selector.matches(guest, each) and has_primary(store.state_dir, each.uuid) for each in in_pairs):
            return None
    return membership


def _request_from_primary(run_dir: Path, guest: str, to: str | None, output: Output, timeout: int) -> None:
    found = daemons.find(run_dir, PrimaryStatus, guest)
    if found is None:
        raise NoSuchDomainError(
            f"No primary on this host protects {guest}. Nothing was changed. Run this command on the guest's host, "
            "when `checkpointd status` shows the guest as protected."
        )
    primary, status = found
    peer, state_dir = status.peer or "", Path(primary.state_dir)
    if to is not None and not any(_is_same_host(to, each) for each in (peer, *(link.address for link in status.links))):
        raise UsageError(
            f"The secondary of {status.name} is {peer}, not {to}. Nothing was changed. Omit --to, or protect the guest "
            f"to {to} first."
        )
    began = time.time()
    send_command(primary, requests.Switchover())
    _await_exit(primary, status, output, timeout)
    last = history.last_of("primary", state_dir).get(status.uuid)
    if last is None or last.time < began or last.code != problems.switched_over(None).code:
        raise DaemonError(
            f"The primary of {status.name} has exited during the switchover. Run `checkpointd status` on {peer}. If "
            "the guest is still on this host, start its primary again, which completes or cancels the switchover."
        )
    pause = "" if last.duration_ns is None else f" (paused for {last.duration_ns / 1e6:.0f} ms)"
    name, here = shlex.quote(status.name), socket.gethostname()
    namespace = " --namespace NAMESPACE_OF_THAT_SECONDARY" if status.hypervisor == "embedded" else ""
    output.line(f"{status.name} now runs on {peer}{pause}. It is not protected.")
    output.line(f"To protect it, start `checkpointd secondary` here unless it is running, and run on {peer}:")
    output.line(f"  checkpointd primary {name} --secondary {here}{namespace}")


def _await_exit(primary: DaemonEntry, status: PrimaryStatus, output: Output, timeout: int) -> None:
    """Wait until the primary has exited, which it does after it has destroyed the old domain."""
    began = time.monotonic_ns()
    while has_primary(Path(primary.state_dir), status.uuid):
        with suppress(DaemonError):  # it is exiting
            status = switchover_status(primary)
        if time.monotonic_ns() - began >= timeout:
            raise ProtectionLostError(
                f"Timed out after {format_duration(timeout)}. The switchover of {status.name} continues. "
                f"{status.reason or 'See `checkpointd status`.'}"
            )
        output.progress(f"{status.name}: {status.reason or 'Preparing the switchover.'}")
        time.sleep(POLL)


def _is_same_host(first: str, second: str) -> bool:
    return first == second or bool(_addresses(first) & _addresses(second))


def _addresses(host: str) -> set[str]:
    try:
        return {str(each[4][0]) for each in socket.getaddrinfo(host, None)}
    except (OSError, UnicodeError):
        return set()
