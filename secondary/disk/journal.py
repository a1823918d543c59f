"""The on-disk format of the journal. Pure.

All disks of a guest share one journal, so that they are always at the same epoch:

    0         two slots of 4 KiB for the *superblock*, which has the state of the volumes (block/superblock.py)
    8 KiB     two equal areas, used alternately, for *batches*: the writes of one or more epochs

Superblocks and batches have digests, so a torn one is ignored and its predecessor in the other slot or area applies.
Both are numbered in one sequence. Only batches with a higher number than the superblock are replayed, because older
ones must not be written to the volumes again.

A batch consists of a header, a table of extents, and their data. Superblocks and batches carry a fingerprint
(fingerprint.py) by which the next process recognizes the volumes. A batch samples only sectors that it does not write.
"""

from __future__ import annotations

import hashlib
import struct
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from checkpointd.block.superblock import BLOCK, EpochId
from checkpointd.block.write_set import RUN, Extent, WriteSet
from checkpointd.secondary.disk.fingerprint import PACKED, VolumeFingerprint
from checkpointd.util.domain_info import DISKS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from checkpointd.wire.frames import BytesLike

_MAGIC: Final = b"ckptjnl3"  # changes with the format, so that batches of another format are ignored
_DIGEST_SIZE: Final = 32
# Magic, number, term, epoch, time, extents, total bytes, samples, digest of everything else.
_HEAD: Final = struct.Struct(f"<8sQQQdQQ{DISKS_MAX * PACKED}s32s")
_EXTENT: Final = struct.Struct("<HH4xQQ")  # the disk's index among the sorted names, whether it has data, start, end


@dataclass(frozen=True, slots=True)
class Batch:
    """The writes that advance all disks from one complete epoch to a later one."""

    number: int
    epoch: EpochId
    writes: WriteSet
    samples: VolumeFingerprint  # valid before, during and after the writes to the volumes
    time: float = 0.0  # see Superblock.time. A batch without writes only advances this

    def render(self, disks: Iterable[str]) -> Iterator[bytes]:
        """Yield the batch as consecutive block-aligned chunks. `disks` names all disks of the guest."""
        places = {disk: place for place, disk in enumerate(sorted(disks))}
        table = bytearray()
        data: list[BytesLike] = []
        for disk, (start, end, content) in self.writes:
            table += _EXTENT.pack(places[disk], content is not None, start, end)
            if content is not None:
                data.append(content)
        length = batch_bytes(self.writes.count, self.writes.size)
        fields = (_MAGIC, self.number, *self.epoch, self.time, self.writes.count, length, self.samples.pack())
        pieces = [table, *data, bytes(length - _HEAD.size - len(table) - self.writes.size)]
        return _in_steps([_HEAD.pack(*fields, digest([_HEAD.pack(*fields, b""), *pieces])), *pieces])

    @classmethod
    def parse(cls, content: bytes, disks: Iterable[str]) -> Batch | None:
        """The inverse of render(). Returns None if the batch is torn."""
        *fields, check = _HEAD.unpack_from(content)
        blank = _HEAD.pack(*fields, b"")
        if check != digest([blank, memoryview(content)[_HEAD.size :]]):
            return None
        _, number, term, epoch, time, count, _, samples = fields
        names = sorted(disks)
        writes = WriteSet()
        at = _HEAD.size + count * _EXTENT.size
        for place, has_data, start, end in _EXTENT.iter_unpack(memoryview(content)[_HEAD.size : at]):
            data = None
            if has_data:
                data = content[at : at + end - start]
                at += end - start
            writes.add(names[place], Extent(start, end, data))
        return cls(number, EpochId(term, epoch), writes, VolumeFingerprint.unpack(samples, names), time)


def batch_bytes(count: int, size: int) -> int:
    """Return the size in the journal of a batch that has `count` extents with `size` bytes of data."""
    return -(-(_HEAD.size + count * _EXTENT.size + size) // BLOCK) * BLOCK


def batch_capacity(area: int) -> int:
    """Return the bytes of extent table and data that a batch can have in an area of `area` bytes."""
    return area - _HEAD.size


def length_of(block: bytes, limit: int) -> int:
    """Return the size of the batch that starts with `block`; 0: there is none."""
    magic, *_, length, _, _ = _HEAD.unpack_from(block)
    return length if magic == _MAGIC and BLOCK <= length <= limit and length % BLOCK == 0 else 0


def digest(pieces: Iterable[BytesLike]) -> bytes:
    """Return the digest of consecutive pieces. It detects corruption, and is no protection against tampering."""
    state = hashlib.blake2b(digest_size=_DIGEST_SIZE)
    for piece in pieces:
        state.update(piece)
    return state.digest()


def _in_steps(pieces: Iterable[BytesLike]) -> Iterator[bytes]:
    """Regroup consecutive pieces into chunks of RUN bytes; the last may be shorter."""
    waiting = bytearray()
    for piece in pieces:
        waiting += piece
        while len(waiting) >= RUN:
            yield bytes(waiting[:RUN])
            del waiting[:RUN]
    if waiting:
        yield bytes(waiting)
