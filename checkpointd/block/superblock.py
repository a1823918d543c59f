"""The mark: what the secondary has made of a guest's volumes.

It is at the beginning of the guest's disk journal, in two slots of 4 KiB that are used in turn. A mark that was half
written has no valid digest: the other one counts.
"""

from __future__ import annotations

import hashlib
import json
from base64 import b64decode, b64encode
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path


BLOCK: Final = 4096  # bytes; no disk has larger sectors, so whatever begins and ends at a block can be written directly
SLOTS: Final = 2
AREAS: Final = SLOTS * BLOCK  # bytes; behind the marks the first area of the journal begins
_MARK: Final = b"checkpointd volumes 5"  # another one for each format: what has an older one, or none, is no mark


class EpochId(NamedTuple):
    """An epoch of a guest. Later ones compare as greater, also if the guest has changed sides since."""

    term: int
    number: int


class DiskState(StrEnum):
    """The state of the volumes, as the mark has it."""

    UNKNOWN = "unknown"  # there is no mark, because they never were a replica; or they were modified or replaced
    INCONSISTENT = (
        "inconsistent"  # a copy is in progress or was interrupted: `UndoState` records whether it can be rolled back
    )
    CONSISTENT = "consistent"  # one whole epoch, once all batches that count are written to them
    IN_USE = "in-use"  # a guest may have written to them since: no batch counts


class UndoState(StrEnum):
    """Whether a copy to the volumes can be rolled back (secondary/disk/undo.py)."""

    NONE = "none"  # no copy is in progress, or the volumes held no consistent data before it
    ACTIVE = "active"  # the undo log restores the last consistent state
    OVERFLOWED = "overflowed"  # the undo log was abandoned: the volumes are a mixture until a copy completes


class UndoEnd(NamedTuple):
    """The valid part of an undo log."""

    length: int = 0  # bytes
    digest: bytes = b""  # chained over all records


@dataclass(frozen=True, slots=True)
class Superblock:
    """Says what the volumes are."""

    number: int
    state: DiskState
    epoch: EpochId  # the last one that was whole on the volumes; (0, 0): none ever was
    disks: Mapping[str, int]  # the size of each, in bytes
    store: str  # names this journal and what it has seen: 32 random hex digits, made with its first mark
    samples: bytes = b""  # by which the secondary recognizes the volumes (secondary/disk/fingerprint.py)
    time: float = 0.0  # s since 1970; when the guest's disks were last known to equal `epoch`. 0: never
    undo: UndoState = UndoState.NONE
    undo_end: UndoEnd = UndoEnd()  # noqa: RUF009 - immutable
    resume: bytes = b""  # the resume point of the copy (wire/resync_state.py); empty: there is none

    def render(self) -> bytes:
        """Return the mark as the block that stands in its slot. Raises ValueError if there are too many disks."""
        fields = {
            "number": self.number,
            "state": self.state,
            "epoch": self.epoch,
            "disks": dict(self.disks),
            "store": self.store,
            "samples": b64encode(self.samples).decode(),
            "time": self.time,
            "undo": [self.undo, self.undo_end.length, self.undo_end.digest.hex()],
            "resume": self.resume.hex(),
        }
        body = json.dumps(fields, sort_keys=True).encode()
        text = b"\n".join((_MARK, body, hashlib.sha256(body).hexdigest().encode(), b""))
        if len(text) > BLOCK:
            raise ValueError(f"{len(self.disks)} disks are too many for one guest")
        return text.ljust(BLOCK, b"\0")

    @classmethod
    def parse(cls, block: bytes) -> Superblock | None:
        """Return the mark in a slot; None: it has none that is whole."""
        magic, _, text = block.partition(b"\n")
        body, _, check = text.partition(b"\n")
        if magic != _MARK or check.rstrip(b"\0") != hashlib.sha256(body).hexdigest().encode() + b"\n":
            return None
        fields: dict[str, Any] = json.loads(body)
        undo, length, digest = fields["undo"]
        return cls(
            fields["number"],
            DiskState(fields["state"]),
            EpochId(*fields["epoch"]),
            fields["disks"],
            fields["store"],
            b64decode(fields["samples"]),
            fields["time"],
            UndoState(undo),
            UndoEnd(length, bytes.fromhex(digest)),
            bytes.fromhex(fields["resume"]),
        )


def journal_of(state_dir: Path, uuid: str) -> Path:
    """Return where a secondary with this state directory has the disk journal of a guest."""
    return state_dir / "disks" / f"{uuid}.journal"


def read_superblock(journal: Path) -> Superblock | None:
    """Return what the volumes of this journal are, also while the secondary uses it. None: there is no journal, or
    nothing was copied. Raises OSError.
    """
    try:
        with journal.open("rb") as file:
            marks = [Superblock.parse(file.read(BLOCK)) for _ in range(SLOTS)]
    except FileNotFoundError:
        return None
    return max(filter(None, marks), key=lambda mark: mark.number, default=None)
