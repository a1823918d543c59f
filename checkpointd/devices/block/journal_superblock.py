"""The superblock of a guest's disk journal, which records the state of the secondary's volumes.

It is stored at the start of the journal, in two slots of 4 KiB that are written alternately. After a torn write, that
slot has an invalid digest, and the other one is used.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Final, NamedTuple, TypeAlias

from checkpointd.devices.block import earlier_layouts
from checkpointd.util import codec, state_file
from checkpointd.util.high_water import HighWaterMark

BLOCK: Final = 4096  # bytes; no disk has larger sectors, so block-aligned data can be written with direct I/O
SLOTS: Final = 2
AREAS: Final = SLOTS * BLOCK  # bytes; the offset of the journal's first area, after the slots

# Stored in the order of the names, whichever order the guest's configuration has.
_DiskSizes: TypeAlias = Annotated[
    Mapping[str, int], codec.EncodedAs(Mapping[str, int], lambda disks: dict(sorted(disks.items())), dict)
]


class EpochId(NamedTuple):
    """An epoch of a guest. Later ones compare as greater, even across a failover."""

    term: int
    number: int


class DiskState(StrEnum):
    """Whether the secondary's volumes are a consistent replica, as the journal's superblock records it."""

    UNKNOWN = "unknown"  # no superblock: they were never a replica, or they were modified or replaced
    INCONSISTENT = "inconsistent"  # a resync is in progress or was interrupted; see UndoState
    CONSISTENT = "consistent"  # exactly one epoch, once the batches of the journal are replayed
    IN_USE = "in-use"  # handed over to a guest, which may have written to them: no batch is valid


class UndoState(StrEnum):
    """Whether a resync of the volumes can be rolled back (secondary/disk/undo.py)."""

    NONE = "none"  # no resync is in progress, or the volumes held no consistent data before it
    ACTIVE = "active"  # the undo log restores the last consistent state
    OVERFLOWED = "overflowed"  # the undo log was abandoned: the volumes are inconsistent until a resync completes


class UndoEnd(NamedTuple):
    """The length and the digest of the valid part of an undo log."""

    length: int = 0  # bytes
    digest: bytes = b""  # chained over all records


class Position(NamedTuple):
    """The place of a batch in the journal (secondary/disk/journal.py)."""

    area: int = 0
    offset: int = 0  # bytes, within the area
    link: bytes = b""  # which the batch must have


@codec.serializable
@dataclass(frozen=True, slots=True)
class Superblock:
    """The state and the epoch of a replica's volumes, as stored in one of the two slots at the start of its journal."""

    number: int
    state: DiskState
    epoch: EpochId  # the last epoch that was complete on the volumes; (0, 0): none
    disks: _DiskSizes  # the size of each, in bytes
    store: str  # identifies this journal: 32 random hex digits, chosen with its first superblock
    samples: bytes = b""  # of the volumes' content (secondary/disk/samples.py)
    time: float = 0.0  # s since 1970; when the guest's disks were last known to equal `epoch`. 0: never
    undo: UndoState = UndoState.NONE
    undo_end: UndoEnd = UndoEnd()  # noqa: RUF009 - immutable
    resume: bytes = b""  # the resume point of the resync (wire/resync_state.py); empty: there is none
    # The number of the batch or superblock that has last advanced the volumes. A resync keeps it until it completes,
    # because it can be rolled back. The overlay log applies to one version (secondary/disk/overlay_log.py).
    version: int = 0
    replay: Position = Position()  # noqa: RUF009 - immutable. All earlier batches are on the volumes
    last_batch: int = 0  # the number of one that the replay must reach; 0: it may find none
    before_images: bytes = b""  # like `samples`, of contents that recent writes have replaced

    def render(self) -> bytes:
        """Encode the superblock with its digest as one block of 4 KiB. Raises ValueError if it has too many disks."""
        body = state_file.dumps(self)
        text = b"\n".join((body, hashlib.sha256(body).hexdigest().encode(), b""))
        if len(text) > BLOCK:
            raise ValueError(f"{len(self.disks)} disks are too many for one guest")
        return text.ljust(BLOCK, b"\0")

    @classmethod
    def parse(cls, block: bytes, journal: Path | str) -> Superblock | None:
        """Return the superblock in a slot of `journal`; None: the slot is invalid. Raises NewerStateError."""
        state_file.check(block, journal)
        body, _, check = block.partition(b"\n")
        if check.rstrip(b"\0") != hashlib.sha256(body).hexdigest().encode() + b"\n":
            return None
        return state_file.loads(cls, body, journal, convert=earlier_layouts.superblock)


def journal_of(state_dir: Path, uuid: str) -> Path:
    """Return the path of a guest's disk journal in a state directory."""
    return state_dir / "disks" / f"{uuid}.journal"


def mark_of(journal: Path) -> HighWaterMark:
    """Return the high-water mark of a journal's sequence numbers, which reveals a journal that was rolled back.

    Its file is beside the ownership record, so that a restore of the journal's folder does not include it.
    """
    return HighWaterMark(journal.parents[1] / "guests" / f"{journal.name}-mark")


def read_superblock(journal: Path) -> Superblock | None:
    """Return the newest superblock of a journal, even while the secondary uses it. None: there is no journal, or
    nothing was written to it. Raises NewerStateError and OSError.
    """
    try:
        with journal.open("rb") as file:
            slots = [Superblock.parse(file.read(BLOCK), journal) for _ in range(SLOTS)]
    except FileNotFoundError:
        return None
    return max(filter(None, slots), key=lambda superblock: superblock.number, default=None)
