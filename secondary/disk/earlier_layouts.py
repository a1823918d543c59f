"""Reads a replica's files in the earlier layouts of state version 1 (checkpointd/util/state_file.py)."""

from __future__ import annotations

import struct
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from checkpointd.devices.block.earlier_layouts import SAMPLE, extent_samples
from checkpointd.devices.block.journal_superblock import AREAS
from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.block.tracking.earlier_layouts import bitmap, encoded
from checkpointd.devices.block.tracking.write_evidence import Stamp
from checkpointd.devices.block.volume import identity
from checkpointd.util import codec, state_file

_SAMPLES_MAX: Final = 96  # in the header of a batch, for all disks together
_SAMPLES_PER_DISK: Final = 24  # at most
_TAIL: Final = f"QQ32s{_SAMPLES_MAX * SAMPLE.size}s"  # extents, total bytes, seed, samples
# By magic. Before the tail: magic, number, term, epoch, time, and in the later one the spool range.
_HEADS: Final = {b"ckptjnl5": struct.Struct(f"<8sQQQd{_TAIL}"), b"ckptjnl6": struct.Struct(f"<8sQQQd3Q{_TAIL}")}


class UnchainedHead(NamedTuple):
    """The header of a batch from before batches were chained. Each area of such a journal has one batch, at its start.
    Only the newer one is replayed, and only if its number is above the superblock's.
    """

    size: int  # bytes
    fields: tuple[Any, ...]  # those of today's header (batch.py) after its magic
    samples: bytes  # they replace the superblock's

    @classmethod
    def parse(cls, block: bytes) -> UnchainedHead | None:
        """Return the header at the start of `block`; None: it has no such header.

        Its link is the half of its seed that no successor uses, so a superblock can name it like any other batch.
        """
        if (head := _HEADS.get(bytes(block[:8]))) is None:
            return None
        _, number, term, epoch, time, *spooled, count, length, seed, samples = head.unpack_from(block)
        fields = (number, term, epoch, time, *(spooled or (0, 0, 0)), count, length, seed, seed[16:])
        return cls(head.size, fields, samples)

    @property
    def link(self) -> bytes:
        return bytes(self.fields[-1])

    def packed_samples(self, disks: int) -> bytes:
        """Return the samples as today's superblock has them, for a guest with that many disks."""
        count = min(_SAMPLES_PER_DISK, _SAMPLES_MAX // disks) * disks
        return extent_samples(self.samples[: count * SAMPLE.size])


def sessions(members: dict[str, Any]) -> dict[str, Any]:
    """Convert the file UUID.sessions."""
    if merge := members["merge"]:
        dirty = merge["dirty"].items()
        merge["dirty"] = {disk: encoded(bitmap(each)) for disk, each in dirty}
    return {"inherited": None} | members


def rename_spool_file(spool: Path) -> None:
    """Give a spool file today's name `spool`, if it has the earlier one. Raises OSError."""
    if not spool.exists():
        with suppress(FileNotFoundError):
            spool.with_suffix(".spill").rename(spool)


def is_modified(journal: Path, volume: Path) -> bool:
    """Return whether the file UUID.stamps shows a write to a replica's volume since its last session.

    Today a closed change log has that stamp. The file is obsolete once the journal has a superblock in today's layout,
    which precedes any write to the volume.
    """
    path = journal.with_suffix(".stamps")
    with suppress(OSError, codec.CodecError):
        then = state_file.loads(dict[str, Stamp], path.read_bytes(), path).get(identity(volume))
        with journal.open("rb") as file:
            if then and b'"before_images"' not in file.read(AREAS):
                changed = write_evidence.written_since(volume, then, closed=True)
                return changed and not write_evidence.only_metadata_changed(volume, then)
    return False
