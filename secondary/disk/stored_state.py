"""Reads the state of a guest's volumes from their journal, and checks that they belong to it. Writes nothing."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from functools import reduce
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from checkpointd.devices.block.journal_superblock import DiskState, EpochId, Superblock, UndoState, mark_of
from checkpointd.devices.block.tracking.write_evidence import RecentWrite
from checkpointd.devices.block.write_set import WriteSet, apply_extents
from checkpointd.secondary.disk.files import DirectFile
from checkpointd.secondary.disk.journal import Journal
from checkpointd.secondary.disk.samples import VolumeSamples, read_extents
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
    samples: VolumeSamples = VolumeSamples({})
    name: str = ""  # see DiskStore.name
    before_images: VolumeSamples = VolumeSamples({})  # see VolumeSamples.replaced_by()
    unapplied: WriteSet = WriteSet()  # the journal's writes, which may be missing from the volumes


def stored_state(file: File, volumes: Mapping[str, File], mark: HighWaterMark | None = None) -> StoredDiskState | None:
    """Return the state to which a DiskStore would recover these volumes from the journal `file`, without writing.
    Return None if they never were a replica. Raises StateError and OSError.
    """
    journal = Journal(file, mark)
    if (superblock := journal.superblock) is None:
        return None
    batches = [batch for _, batch in journal.read_batches()]
    writes = WriteSet.merged([batch.writes for batch in batches])
    is_spooled = any(batch.spooled.size for batch in batches)
    mismatch = invalidated(superblock) or find_mismatch(journal, volumes, None if is_spooled else writes)
    newest = batches[-1] if batches else superblock
    state, undo = (DiskState.UNKNOWN, UndoState.NONE) if mismatch else (superblock.state, superblock.undo)
    samples = reduce(VolumeSamples.after, (batch.writes for batch in batches), samples_of(superblock))
    before = before_images_of(superblock).replaced_by(writes, [batch.writes for batch in batches], volumes)
    stored = StoredDiskState(state, newest.epoch, newest.time, undo, mismatch, samples, name=superblock.store)
    return stored._replace(before_images=before, unapplied=writes)


def scan_journal(path: Path, paths: Mapping[str, str]) -> StoredDiskState | None:
    """Return the stored_state() of the journal at `path` and the volumes at `paths`, by disk. None: the journal is
    missing or damaged. Takes no lock, so the result is valid only if no DiskStore writes meanwhile. Raises OSError.
    """
    try:
        with ExitStack() as files:
            journal = files.enter_context(closing(DirectFile(path, read_only=True)))
            volumes = {}
            for disk, volume in paths.items():
                with suppress(OSError):  # the next session reports it
                    volumes[disk] = files.enter_context(closing(DirectFile(Path(volume), read_only=True)))
            return stored_state(journal, volumes, mark_of(path))
    except (FileNotFoundError, StateError):
        return None


def recent_writes(journal: StoredDiskState, disk: str, volume: Path) -> tuple[RecentWrite, ...]:
    """Return the recently written extents of a replica's disk, each with the checksum of an earlier content and of its
    present one. An extent that has returned to an earlier content is omitted. Raises OSError.
    """
    found = []
    with closing(DirectFile(volume, read_only=True)) as file:
        for (offset, length, before), content in read_extents(file, journal.before_images.of(disk)):
            unapplied = journal.unapplied.within(disk, offset, offset + length)
            after = crc32(apply_extents(bytearray(content), offset, unapplied))
            found.append(RecentWrite(offset, length, before, after))
    # A block that has already returned to an earlier content, such as an allocation bitmap, may do so again.
    alternating = {each.offset for each in found if each.before == each.after}
    return tuple(each for each in found if each.offset not in alternating)


def before_images_of(superblock: Superblock) -> VolumeSamples:
    """Return a superblock's before-images: the checksums of contents that recent writes have replaced."""
    return VolumeSamples.unpack(superblock.before_images, superblock.disks)


def samples_of(superblock: Superblock) -> VolumeSamples:
    """Return the samples in a journal's superblock. The volumes match them however much of the journal is applied."""
    return VolumeSamples.unpack(superblock.samples, superblock.disks)


def find_mismatch(journal: Journal, volumes: Mapping[str, File], replayed: WriteSet | None) -> Problem | None:
    """Return why the volumes do not belong to the journal, or None if they do. `replayed` covers the writes of the
    batches from journal.read_batches(), which must be called first. Pass None if some of those writes are not known; a
    disk without samples is then not checked.
    """
    superblock = journal.superblock
    if superblock is None or journal.is_damaged:
        return JOURNAL_DAMAGED
    writes = None if superblock.state is DiskState.INCONSISTENT else replayed
    return check_sizes(superblock.disks, volumes) or overwritten(samples_of(superblock).find_mismatch(volumes, writes))


def check_sizes(sizes: Mapping[str, int], volumes: Mapping[str, File]) -> Problem | None:
    for disk, volume in volumes.items():
        if volume.size < sizes.get(disk, 0):
            return Problem(
                "volume-shrunk",
                f"{volume.name} was shrunk to {volume.size} bytes, but the replica of {disk} has {sizes[disk]}.",
            )
    return None


def invalidated(superblock: Superblock) -> Problem | None:
    """Return the problem if this superblock records that the volumes were invalidated, and otherwise None."""
    if superblock.state is not DiskState.UNKNOWN or not superblock.number:
        return None
    return Problem(
        "volume-invalidated",
        "A volume was replaced, shrunk or modified by another program while the secondary used it.",
    )


def overwritten(name: str) -> Problem | None:
    """Return the problem for the volume `name`, which does not match its samples. Return None if `name` is empty."""
    if not name:
        return None
    return Problem(
        "volume-overwritten",
        f"{name} does not contain what was written to it here: it was replaced, restored or modified by another "
        "program.",
    )
