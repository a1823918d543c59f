"""Unplugs (unblocks) the network output that a dead engine has left, once no failover is possible (invariant 1).

The output state file (devices/net/state.py) records which engine buffered the output, and whether it may be unplugged.
An engine permits that only while no secondary can have a replica: until the first epoch is complete, and after the
secondary has invalidated its replica. Otherwise the output stays blocked until a new engine contacts the secondary, or
an operator overrides it.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.devices.net import state as output_state
from checkpointd.devices.net import tc
from checkpointd.devices.net.buffer import unplug_orphaned
from checkpointd.devices.net.state import OutputState
from checkpointd.hypervisor.xen.recovery import engine_state
from checkpointd.util.proc import HostIdentity, is_this_boot

if TYPE_CHECKING:
    from checkpointd.hypervisor.xen.recovery.cleanup import DomainOps


class UnplugResult(Enum):
    NOT_BUFFERED = auto()
    UNPLUGGED = auto()
    BLOCKED = auto()


def describe(result: UnplugResult, guest: str) -> str | None:
    """Return the operator's message that the output of `guest` (name or UUID) was unblocked, or stays blocked. Returns
    None if the output was not buffered.
    """
    if result is UnplugResult.BLOCKED:
        return (
            "Network output stays blocked: the secondary may have a replica. In a cluster, the agent resolves that. "
            "In a pair, restart `checkpointd primary` for the guest. If the secondary's host is permanently down, run "
            f"`checkpointd standalone {guest} --force`."
        )
    return "Unblocked the guest's network output." if result is UnplugResult.UNPLUGGED else None


def unplug_if_allowed(
    run_dir: Path, domid: int, ops: DomainOps, *, invalidated: HostIdentity | None = None
) -> UnplugResult:
    """Unblock the output that a dead engine has left blocked, if no secondary can have a replica of the guest.

    The caller holds the domain's lock. `invalidated`: an engine whose secondary has just discarded its replica; output
    that this engine has blocked is then unblocked too. Raises HypervisorError; the call can be retried.
    """
    domain = ops.query(domid)
    state = _load(run_dir, domid, domain.uuid if domain and not domain.ended else None)
    if state is None:
        return UnplugResult.NOT_BUFFERED
    if not (state.may_unplug or state.engine == invalidated or _was_unplugged_manually(state)):
        return UnplugResult.BLOCKED if state.links else UnplugResult.NOT_BUFFERED
    unplug_orphaned(output_state.path_of(run_dir, domid))
    return UnplugResult.UNPLUGGED if state.links else UnplugResult.NOT_BUFFERED


def force_unplug(run_dir: Path, domid: int, uuid: str) -> None:
    """Unplug a dead engine's output. The caller guarantees that no secondary will start the guest. Raises
    DomainBusyError if an engine is running, and HypervisorError.
    """
    with engine_state.DomainLock(run_dir, domid):
        if _load(run_dir, domid, uuid) is not None:
            unplug_orphaned(output_state.path_of(run_dir, domid))


def find(run_dir: Path, *, uuid: str | None = None, domid: int | None = None) -> list[int]:
    """Return the domids for which an engine has left a record of output buffering (an output state file). Considers
    only `domid` if it is given, and otherwise the domains of guest `uuid`.
    """
    if domid is not None:
        return [domid] if output_state.path_of(run_dir, domid).exists() else []
    return [state.domid for state in output_state.read_all(run_dir) if state.uuid == uuid]


def blocked_outputs(run_dir: Path) -> list[OutputState]:
    """Return the output states of the guests whose engine is dead and whose output is blocked."""
    return [
        state
        for state in output_state.read_all(run_dir)
        if not state.may_unplug
        and not engine_state.is_running(state.engine)
        and any(tc.is_redirected(link.index) for link in state.links.values())  # none is, once the guest has ended
    ]


def is_blocked(run_dir: Path, domid: int, uuid: str) -> bool:
    """Return whether an engine's tc filters intercept the output of all of the guest's interfaces, and must stay
    because a secondary may have a replica. False for a guest without interfaces. Raises HypervisorError.
    """
    state = output_state.load(output_state.path_of(run_dir, domid))
    if state is None or state.uuid != uuid or state.may_unplug or not state.links:
        return False
    return all(tc.is_redirected(link.index) for link in state.links.values())


def is_open(interfaces: Iterable[str]) -> bool:
    """Return whether one of these interfaces exists and passes its output. Without an engine, nothing blocks a new
    interface, or restores a filter that another program has removed. Raises OSError.
    """
    return any(index is not None and not tc.is_redirected(index) for index in map(tc.index_of, interfaces))


def _was_unplugged_manually(state: OutputState) -> bool:
    """Return whether an operator has removed checkpointd's tc filters from all of the guest's interfaces."""
    present = [link.index for link in state.links.values() if tc.name_of(link.index) is not None]
    return bool(present) and not any(map(tc.is_redirected, present))


def _load(run_dir: Path, domid: int, uuid: str | None) -> OutputState | None:
    """Read the output state of the guest `uuid`, which has this domid now; `uuid` is None if the domain has ended. The
    state file of an earlier domain with this domid is removed.
    """
    path = output_state.path_of(run_dir, domid)
    state = output_state.load(path)
    if state is None:
        return None
    if is_this_boot(state.engine.boot_id) and (state.domid, state.uuid) == (domid, uuid):
        return state
    path.unlink(missing_ok=True)
    return None
