"""Opens the output that a dead engine has left held, once no standby can start the guest any more (invariant 1).

Beside the engine's state lies a note about the guest's output (net/state.py). It says whose output that is, and
whether it may open. An engine writes that it may only while no standby can have a replica: until the first epoch is
whole, and once the secondary has retired its replica. In all other cases the output stays shut until somebody knows
more: a new engine, which asks the secondary, or an operator.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from checkpointd.hypervisor.xen.recovery import engine_state as states
from checkpointd.net import state as notes
from checkpointd.net import tc
from checkpointd.net.buffer import unplug_orphaned
from checkpointd.util.proc import is_this_boot

if TYPE_CHECKING:
    from pathlib import Path

    from checkpointd.hypervisor.xen.recovery.cleanup import DomainOps
    from checkpointd.net.state import OutputState
    from checkpointd.util.proc import HostIdentity

OPENED: Final = "opened the guest's output"
LEFT_SHUT: Final = (
    "left the guest's output shut, because a standby may have a replica: start `checkpointd primary` for the guest "
    "again, or, if the secondary's host is off for good, run `checkpointd standalone GUEST --force`"
)


def unplug_if_allowed(run_dir: Path, domid: int, ops: DomainOps, *, retired: HostIdentity | None = None) -> str:
    """Open what a dead engine has left held, if its note permits that. Returns what was done, for a person; "": no
    output is held.

    The caller holds the domain's lock. `retired`: the engine for whose last word the secondary has just dropped its
    replica. It permits the opening only of what that same engine has held. Raises HypervisorError: call again.
    """
    seen = ops.query(domid)
    note = _note_of(run_dir, domid, seen.uuid if seen and not seen.ended else None)
    if note is None:
        return ""
    if not (note.may_unplug or note.engine == retired or _was_opened_by_hand(note)):
        return LEFT_SHUT if note.links else ""
    unplug_orphaned(notes.path_of(run_dir, domid))
    return OPENED if note.links else ""


def find(run_dir: Path, *, uuid: str | None = None, domid: int | None = None) -> list[int]:
    """Return the domids of the domains whose output an engine has held and not opened: `domid` itself, or all with this
    UUID.
    """
    if domid is not None:
        return [domid] if notes.path_of(run_dir, domid).exists() else []
    return [note.domid for note in notes.read_all(run_dir) if note.uuid == uuid]


def blocked_outputs(run_dir: Path) -> list[OutputState]:
    """Return the notes about guests whose engine is dead and has left their output shut."""
    return [
        note
        for note in notes.read_all(run_dir)
        if not note.may_unplug
        and not states.is_running(note.engine)
        and any(tc.is_redirected(link.index) for link in note.links.values())  # none is, once the guest has ended
    ]


def _was_opened_by_hand(note: OutputState) -> bool:
    """Return whether an operator has removed our filters from all of the guest's interfaces
    (docs/design/network.md).
    """
    here = [link.index for link in note.links.values() if tc.name_of(link.index) is not None]
    return bool(here) and not any(map(tc.is_redirected, here))


def force_unplug(run_dir: Path, domid: int, uuid: str) -> None:
    """Open what a dead engine has left held, because the caller knows that no standby will start the guest. Raises
    DomainBusyError if an engine lives, and HypervisorError.
    """
    with states.DomainLock(run_dir, domid):
        if _note_of(run_dir, domid, uuid) is not None:
            unplug_orphaned(notes.path_of(run_dir, domid))


def _note_of(run_dir: Path, domid: int, uuid: str | None) -> OutputState | None:
    """Read the note about the output of the guest `uuid`, which has this domid now; None: that domain has ended. A note
    about an earlier domain with this number is removed.
    """
    path = notes.path_of(run_dir, domid)
    note = notes.load(path)
    if note is None:
        return None
    if is_this_boot(note.engine.boot_id) and (note.domid, note.uuid) == (domid, uuid):
        return note
    path.unlink(missing_ok=True)
    return None
