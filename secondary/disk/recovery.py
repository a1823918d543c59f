"""Makes a replica's volumes bootable without the secondary, for an operator who starts the guest from its disks."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from checkpointd.devices.block.journal_superblock import DiskState, EpochId, UndoState, journal_of, mark_of
from checkpointd.devices.block.tracking.write_evidence import Integrity
from checkpointd.ha.inspection import inspect
from checkpointd.ha.ownership import Ownership
from checkpointd.secondary.disk.baselines import Baselines
from checkpointd.secondary.disk.errors import DiskError
from checkpointd.secondary.disk.files import OverlayFile, SpoolFile, UndoFile, open_exclusively
from checkpointd.secondary.disk.store import DiskStore
from checkpointd.util.errors import VolumeError


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovered:
    """What the volumes contain after recover()."""

    epoch: EpochId  # the last consistent epoch; (0, 0): the volumes are as the guest left them on this host
    time: float | None  # when the data of that epoch was current, in s since 1970; None: unknown
    consistent: bool  # False: the undo log had overflowed, so the volumes are a mixture of `epoch` and later data
    merged: bool = False  # they also have the secondary VM's writes after `epoch`, up to `time`


@contextmanager
def recover(state_dir: Path, record: Ownership) -> Iterator[Recovered]:
    """Bring the volumes of a guest's replica to their last consistent epoch, and mark them as in use.

    Replays the journal, or rolls an interrupted resync back. Then merges the overlay log.

    The journal and the volumes stay open exclusively during the `with` block, so that the secondary cannot take them
    back before the caller has recorded their new owner. The call can be repeated after an error or a crash, as long as
    no guest has written to the volumes.

    Raises VolumeError if a volume is missing, or another program has modified it. Raises StateError if a file cannot be
    opened, read or written, if the volumes never held a consistent copy, or if they do not belong to the journal.
    """
    path, baselines = journal_of(state_dir, record.uuid), Baselines(state_dir, record.uuid)
    paths = {disk: Path(volume) for disk, volume in record.replicas.items()}
    if not path.exists() or not path.stat().st_size:
        raise DiskError(
            f"The journal {path} is missing or empty, so the volumes may be stale or inconsistent. Start the guest on "
            "its other host."
        )
    with ExitStack() as files:
        journal = files.enter_context(closing(open_exclusively(path, "the journal of the guest's disks")))
        for disk, volume in paths.items():  # without the journal, whose samples DiskStore verifies
            found = inspect(state_dir, record, disk, volume, partial(baselines.evidence, None))
            if found.integrity is Integrity.MODIFIED or not volume.exists():
                raise VolumeError(
                    f"{volume} is missing, or was replaced, restored or modified by another program, so it may be "
                    "stale. Start the guest on its other host, or put the right volume back."
                )
        volumes = {
            disk: files.enter_context(closing(open_exclusively(volume, f"the guest's disk {disk}")))
            for disk, volume in paths.items()
        }
        undo_file = files.enter_context(closing(UndoFile(path, limit=0)))  # a rollback only reads the log
        overlay_file = files.enter_context(closing(OverlayFile(path)))
        spool_file = files.enter_context(closing(SpoolFile(path)))
        logs, mark = (undo_file, overlay_file, spool_file), mark_of(path)
        store = DiskStore(journal, volumes, *logs, untouched=True, mark=mark, will_replay=baselines.will_replay)
        if store.undo is UndoState.ACTIVE:
            baselines.will_roll_back(paths)
        consistent = store.state is DiskState.CONSISTENT or store.roll_back()
        merged = consistent and store.merge_log(partial(baselines.will_merge, store, store.synced.number))
        epoch = store.hand_over()
        baselines.start_change_logs(store, paths)
        yield Recovered(epoch=epoch, time=store.time or None, consistent=consistent, merged=merged)
