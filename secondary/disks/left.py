"""Finds what earlier processes of the secondary have left of guests' disks. Changes nothing."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from typing import TYPE_CHECKING, NamedTuple

from checkpointd.authority.volumes import DiskState, Epoch, Undo, Use, Volumes, journal_of, read_mark
from checkpointd.errors import StateError

from .files import DirectFile
from .store import what_is_left

if TYPE_CHECKING:
    from pathlib import Path


class Left(NamedTuple):
    """The state in which a guest's volumes were closed last."""

    state: DiskState
    epoch: Epoch
    time: float  # s since 1970; when the guest's disks were last known to equal that epoch
    undo: Undo
    name: str = ""  # the guest's
    exchanged: str = ""  # why the volumes are not those that were closed (DiskStore.exchanged); "": they are


def look(state_dir: Path, uuid: str) -> Left | None:
    """Return what is left of one guest's disks. None: there is no journal, or somebody has it."""
    path = journal_of(state_dir, uuid)
    try:
        with ExitStack() as files:
            journal = files.enter_context(closing(DirectFile(path)))
            note = Volumes(state_dir).note(uuid)
            volumes = {}
            if note is not None and note.use is Use.STANDBY:  # else a guest may want them just now
                for disk, volume in note.paths.items():
                    with suppress(OSError):  # the next session says what is wrong
                        volumes[disk] = files.enter_context(closing(DirectFile(volume)))
            found = what_is_left(journal, volumes)
            if found is None:
                return None
            return Left(found.state, found.epoch, found.time, found.undo, note.name if note else "", found.exchanged)
    except (OSError, StateError):
        return None


def whole_replicas(state_dir: Path) -> dict[str, str]:
    """Return the guests whose disks earlier processes have left here as a replica (Mark.has_replica): name by UUID.
    Raises StateError.
    """
    found = {}
    for note in Volumes(state_dir).notes():
        mark = read_mark(journal_of(state_dir, note.uuid))
        if note.use is Use.STANDBY and mark is not None and mark.has_replica:
            found[note.uuid] = note.name
    return found
