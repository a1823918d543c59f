"""Finds what earlier processes of the secondary have left of guests' disks. Changes nothing."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from checkpointd.secondary.disk.files import DirectFile
from checkpointd.secondary.disk.store import what_is_left
from checkpointd.util.errors import StateError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from checkpointd.block.superblock import DiskState, EpochId, UndoState


class Left(NamedTuple):
    """The state in which a guest's volumes were closed last."""

    state: DiskState
    epoch: EpochId
    time: float  # s since 1970; when the guest's disks were last known to equal that epoch
    undo: UndoState
    exchanged: str = ""  # why the volumes are not those that were closed (DiskStore.exchanged); "": they are


def look(path: Path, paths: Mapping[str, str]) -> Left | None:
    """Return what is left of one guest's disks, by their journal at `path`. `paths`: the volumes that hold a
    replica, by disk. None: there is no journal, or it is in use.
    """
    try:
        with ExitStack() as files:
            journal = files.enter_context(closing(DirectFile(path)))
            volumes = {}
            for disk, volume in paths.items():
                with suppress(OSError):  # the next session reports it
                    volumes[disk] = files.enter_context(closing(DirectFile(Path(volume))))
            found = what_is_left(journal, volumes)
            if found is None:
                return None
            return Left(found.state, found.epoch, found.time, found.undo, found.exchanged)
    except (OSError, StateError):
        return None
