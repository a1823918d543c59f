"""Reads the state of a guest's volumes from their journal, and checks that they belong to it. Writes nothing."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import reduce
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from checkpointd.devices.block.journal_superblock import DiskState, EpochId, Superblock, UndoState, mark_of
from checkpointd.devices.block.write_set import WriteSet, apply_extents
from checkpointd.secondary.disk.files import DirectFile, OverlayFile
from checkpointd.secondary.disk.fingerprint import VolumeFingerprint
from checkpointd.secondary.disk.journal import Journal
from checkpointd.secondary.disk.overlay_log import OverlayLog
from checkpointd.util.errors import StateError
from checkpointd.util.high_water import HighWaterMark
from checkpointd.util.problem import Problem

if TYPE_CHECKING:
    from checkpointd.secondary.disk.batch import Batch
    from checkpointd.secondary.disk.files import File, LogFile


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
    with_overlay: VolumeFingerprint | None = None  # `samples` after the writes of the overlay log; None: it has none


def stored_state(
    file: File, volumes: Mapping[str, File], mark: HighWaterMark | None = None, overlay_file: LogFile | None = None
) -> StoredDiskState | None:
    """Inspect a journal, its overlay log and the given volumes without writing. None: they never were a replica. Raises
    StateError and OSError.
    """
    journal = Journal(file, mark)
    if (superblock := journal.superblock) is None:
        return None
    batches = [batch for _, batch in journal.read_batches()]
    writes = WriteSet.merged([batch.writes for batch in batches])
    is_spilled = any(batch.spilled.size for batch in batches)
    mismatch = invalidated(superblock) or find_mismatch(journal, volumes, None if is_spilled else writes)
    newest = batches[-1] if batches else superblock
    state, undo = (DiskState.UNKNOWN, UndoState.NONE) if mismatch else (superblock.state, superblock.undo)
    samples = reduce(VolumeFingerprint.after, (batch.writes for batch in batches), samples_of(superblock))
    with_overlay = None
    for record in _overlay_records(overlay_file, superblock, batches):
        with_overlay = (with_overlay or samples).after(record)
    return StoredDiskState(
        state, newest.epoch, newest.time, undo, mismatch, samples, name=superblock.store, with_overlay=with_overlay
    )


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
            return stored_state(journal, volumes, mark_of(path), _open_overlay_log(path, files))
    except (OSError, StateError):
        return None


def replica_has(path: Path, disk: str, volume: Path, checksums: Iterable[tuple[int, int, int]]) -> bool:
    """Return whether a replica has these checksums (see ExtentSample) once the journal at `path` and its overlay log
    are applied to the volume. False if that is not known. Takes no lock, so no session may add writes meanwhile.
    """
    with suppress(OSError, StateError), ExitStack() as files:
        journal = Journal(files.enter_context(closing(DirectFile(path, read_only=True))), mark_of(path))
        if (superblock := journal.superblock) is None:
            return False
        batches = [batch for _, batch in journal.read_batches()]  # before the volume, which a replay may be writing
        if journal.is_damaged or any(batch.spilled.size for batch in batches):
            return False
        logged = _overlay_records(_open_overlay_log(path, files), superblock, batches)
        writes = WriteSet.merged([*(batch.writes for batch in batches), *logged])
        file = files.enter_context(closing(DirectFile(volume, read_only=True)))
        return all(
            crc32(apply_extents(bytearray(file.read(at, length)), at, writes.within(disk, at, at + length))) == crc
            for at, length, crc in checksums
        )
    return False


def _open_overlay_log(journal: Path, files: ExitStack) -> LogFile | None:
    exists = journal.with_suffix(f".{OverlayFile.kind}").exists()  # opening would create it
    return files.enter_context(closing(OverlayFile(journal, read_only=True))) if exists else None


def _overlay_records(file: LogFile | None, superblock: Superblock, batches: Sequence[Batch]) -> Iterator[WriteSet]:
    version = batches[-1].number if batches else superblock.version
    return OverlayLog(file, superblock.store, version).each_record(superblock.disks)


def samples_of(superblock: Superblock) -> VolumeFingerprint:
    """Return the samples that the volumes have, however much of the replay has reached them."""
    return VolumeFingerprint.unpack(superblock.samples, superblock.disks)


def find_mismatch(journal: Journal, volumes: Mapping[str, File], replayed: WriteSet | None) -> Problem | None:
    """Check that the volumes belong to a journal, whose batches have been read. `replayed` covers their writes; None:
    some are not known, so a disk without samples cannot be checked.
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
