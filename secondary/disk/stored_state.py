"""Reads the state of a guest's volumes from their journal, and checks that they belong to it. Writes nothing."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from checkpointd.devices.block.journal_superblock import (
    AREAS,
    BLOCK,
    SLOTS,
    DiskState,
    EpochId,
    Superblock,
    UndoState,
    mark_of,
)
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.secondary.disk.errors import errors_of
from checkpointd.secondary.disk.files import DirectFile
from checkpointd.secondary.disk.fingerprint import VolumeFingerprint
from checkpointd.secondary.disk.journal import Batch, length_of
from checkpointd.secondary.disk.spill import Spill
from checkpointd.util.errors import StateError
from checkpointd.util.high_water import HighWaterMark
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.secondary.disk.files import File


JOURNAL_DAMAGED: Final = Problem(
    "journal-outdated", "The journal of the guest's disks is damaged or was restored from a backup."
)


class StoredDiskState(NamedTuple):
    """The state of a guest's closed volumes, as a DiskStore would recover them."""

    state: DiskState
    epoch: EpochId
    time: float  # see Superblock.time
    undo: UndoState
    mismatch: Problem | None = None  # see DiskStore.mismatch
    samples: VolumeFingerprint = VolumeFingerprint({})
    name: str = ""  # see DiskStore.name


def stored_state(
    journal: File, volumes: Mapping[str, File], mark: HighWaterMark | None = None
) -> StoredDiskState | None:
    """Inspect a journal and the given volumes without writing. None: they never were a replica. Raises StateError."""
    superblock = max(filter(None, read_slots(journal)), key=lambda each: each.number, default=None)
    if superblock is None:
        return None
    last = last_batch(journal, superblock) if superblock.state is DiskState.CONSISTENT else None
    mismatch = invalidated(superblock) or find_mismatch(superblock, last, volumes, mark)
    newest = last or superblock
    state, undo = (DiskState.UNKNOWN, UndoState.NONE) if mismatch else (superblock.state, superblock.undo)
    samples = samples_of(superblock, last).after(last.writes if last else WriteSet())
    return StoredDiskState(state, newest.epoch, newest.time, undo, mismatch, samples, name=superblock.store)


def scan_journal(path: Path, paths: Mapping[str, str]) -> StoredDiskState | None:
    """Return the stored_state() of the journal at `path` and the volumes at `paths`, by disk. None: there is no
    readable journal. Takes no lock, so the result is valid only if no DiskStore writes meanwhile.
    """
    try:
        with ExitStack() as files:
            journal = files.enter_context(closing(DirectFile(path, read_only=True)))
            volumes = {}
            for disk, volume in paths.items():
                with suppress(OSError):  # the next session reports it
                    volumes[disk] = files.enter_context(closing(DirectFile(Path(volume), read_only=True)))
            return stored_state(journal, volumes, mark_of(path))
    except (OSError, StateError):
        return None


def samples_of(superblock: Superblock, last: Batch | None) -> VolumeFingerprint:
    """Return the samples that the volumes have, whether or not the last batch is on them."""
    return last.samples if last else VolumeFingerprint.unpack(superblock.samples, superblock.disks)


def find_mismatch(
    superblock: Superblock,
    last: Batch | None,
    volumes: Mapping[str, File],
    mark: HighWaterMark | None,
    spill: Spill | None = None,
) -> Problem | None:
    """Check that the volumes belong to the journal that has this superblock and batch. `spill`: the batch's; None: it
    was not read, so a disk without samples cannot be checked.
    """
    if mark and mark.read(superblock.store) > (last or superblock).number:
        return JOURNAL_DAMAGED
    writes = None if superblock.state is DiskState.INCONSISTENT else last.writes if last else WriteSet()
    if last and last.spilled.size:
        writes = spill.covered_with(last.writes) if spill else None
    return check_sizes(superblock.disks, volumes) or overwritten(
        samples_of(superblock, last).find_mismatch(volumes, writes)
    )


def check_sizes(sizes: Mapping[str, int], volumes: Mapping[str, File]) -> Problem | None:
    for disk, volume in volumes.items():
        if volume.size < sizes.get(disk, 0):
            return Problem(
                "volume-shrunk",
                f"{volume.name} was shrunk to {volume.size} bytes, but the replica of {disk} has {sizes[disk]}.",
            )
    return None


def invalidated(superblock: Superblock) -> Problem | None:
    """Report a superblock that DiskStore.invalidate() has written."""
    if superblock.state is not DiskState.UNKNOWN or not superblock.number:
        return None
    return Problem(
        "volume-invalidated",
        "A volume was replaced, shrunk or modified by another program while the secondary used it.",
    )


def overwritten(name: str) -> Problem | None:
    """Report the volume `name`, whose samples differ; "": there is none."""
    if not name:
        return None
    return Problem(
        "volume-overwritten",
        f"{name} does not contain what was written to it here: it was replaced, restored or modified by another "
        "program.",
    )


def area_of(journal: File) -> int:
    """Return the size of each area of a journal, in bytes."""
    return (journal.size - AREAS) // 2 // BLOCK * BLOCK


def read_slots(journal: File) -> list[Superblock | None]:
    """Return the superblock in each slot; None: that slot has no valid one."""
    with errors_of(journal):
        return [Superblock.parse(journal.read(slot * BLOCK, BLOCK), journal.name) for slot in range(SLOTS)]


def last_batch(journal: File, superblock: Superblock) -> Batch | None:
    """Return the newest valid batch after this superblock, if any."""
    area = area_of(journal)
    found: list[Batch | None] = []
    with errors_of(journal):
        for at in (AREAS, AREAS + area):
            length = length_of(journal.read(at, BLOCK), area)
            found.append(Batch.parse(journal.read(at, length), superblock.disks) if length else None)
    after = [batch for batch in found if batch and batch.number > superblock.number]
    return max(after, key=lambda batch: batch.number, default=None)
