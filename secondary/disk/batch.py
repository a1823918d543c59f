"""The on-disk format of a batch: a set of writes in the journal or the spool file. Pure.

A batch consists of a header, a table of extents, their data, padding, and the digest of all that. The table names each
disk by its index among the sorted names. The digest is that of the replication protocol (csrc/digest.h). Its key is
random for each batch, so a guest cannot write data for which a torn batch is valid.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

from checkpointd.devices.block.journal_superblock import BLOCK, EpochId
from checkpointd.devices.block.write_set import ENTRY, RUN, Extent, WriteSet
from checkpointd.native.digest import DIGEST_SIZE, SEED_SIZE, DigestKey
from checkpointd.secondary.disk.earlier_layouts import UnchainedHead
from checkpointd.wire.frames import BytesLike

LINK_SIZE: Final = 16  # bytes; too many for a guest to guess
_MAGIC: Final = b"ckptjnl7"  # changes with the format
# Magic, number, term, epoch, time, spool range, extents, total bytes, seed of the digest's key, link.
_HEAD: Final = struct.Struct(f"<8sQQQd3QQQ{SEED_SIZE}s{LINK_SIZE}s")
_OVERHEAD: Final = _HEAD.size + DIGEST_SIZE  # bytes of a batch without writes, before its padding


class SpoolRange(NamedTuple):
    """The location of consecutive records in the spool file (spool.py)."""

    salt: int  # the number of a record, minus its offset
    start: int  # bytes
    end: int

    @property
    def size(self) -> int:
        return self.end - self.start


NO_SPOOL: Final = SpoolRange(0, 0, 0)
NO_EPOCH: Final = EpochId(0, 0)
NO_LINK: Final = bytes(LINK_SIZE)


@dataclass(frozen=True, slots=True)
class Batch:
    """The writes that advance all disks from one complete epoch to a later one."""

    number: int
    epoch: EpochId
    writes: WriteSet
    time: float = 0.0  # see Superblock.time
    spooled: SpoolRange = NO_SPOOL  # further writes, which precede `writes`
    link: bytes = NO_LINK  # in the journal: the start of its predecessor's `seed`
    seed: bytes = field(default_factory=partial(os.urandom, SEED_SIZE))
    head_size: int = _HEAD.size  # bytes; larger if it was read in an earlier layout

    @property
    def length(self) -> int:
        """The batch's size on disk in bytes, including its header, padding and digest."""
        return batch_bytes(self.writes.count, self.writes.size + self.head_size - _HEAD.size)

    def render(self, disks: Iterable[str]) -> Iterator[bytes]:
        """Yield the batch as consecutive block-aligned chunks. `disks` names all disks of the guest."""
        count, length = self.writes.count, self.length
        head = _HEAD.pack(
            _MAGIC, self.number, *self.epoch, self.time, *self.spooled, count, length, self.seed, self.link
        )
        padding = bytes(length - _OVERHEAD - count * ENTRY.size - self.writes.size)
        key, digests = DigestKey(self.seed), []
        for chunk in _in_steps(chain([head], self.writes.serialize(sorted(disks)), [padding])):
            digests.append(key.digest(chunk))
            yield chunk if len(chunk) == RUN else chunk + key.digest(b"".join(digests))

    @classmethod
    def parse(cls, content: bytes, disks: Iterable[str]) -> Batch | None:
        """Decode a batch that render() has produced for the same `disks`. Return None if it is torn."""
        earlier = UnchainedHead.parse(content)
        head_size, fields = earlier[:2] if earlier else (_HEAD.size, _HEAD.unpack_from(content)[1:])
        number, term, epoch, time, *spooled, count, _, seed, link = fields
        if not is_intact(content, seed):
            return None
        names = sorted(disks)
        writes = WriteSet()
        at = head_size + count * ENTRY.size
        for place, has_data, start, end in ENTRY.iter_unpack(memoryview(content)[head_size:at]):
            data = None
            if has_data:
                data = content[at : at + end - start]
                at += end - start
            writes.add(names[place], Extent(start, end, data))
        return cls(
            number, EpochId(term, epoch), writes, time, SpoolRange(*spooled), link=link, seed=seed, head_size=head_size
        )


def batch_bytes(count: int, size: int) -> int:
    """Return the size in the journal of a batch that has `count` extents with `size` bytes of data."""
    return -(-(_OVERHEAD + count * ENTRY.size + size) // BLOCK) * BLOCK


def batch_capacity(area: int) -> int:
    """Return the bytes of extent table and data that fit into a batch whose total size on disk is at most `area`."""
    return area - _OVERHEAD


def length_of(block: bytes, limit: int, link: bytes = NO_LINK) -> int:
    """Return the size in bytes of the batch whose first block is `block`. Return 0 if that block starts no batch, or
    the batch exceeds `limit` bytes, or its header does not name `link`, the random seed of its predecessor.
    """
    magic, *_, length, _, found = _HEAD.unpack_from(block)
    is_next = (magic, found) == (_MAGIC, link)
    if earlier := UnchainedHead.parse(block):
        *_, length, _, found = earlier.fields
        is_next = link in (found, NO_LINK)
    return length if is_next and BLOCK <= length <= limit and length % BLOCK == 0 else 0


def is_intact(batch: bytes, seed: bytes) -> bool:
    """Return whether a batch's content matches the digest at its end. This detects corruption, but not tampering."""
    key, body = DigestKey(seed), memoryview(batch)[:-DIGEST_SIZE]
    digests = [key.digest(body[at : at + RUN]) for at in range(0, len(body), RUN)]
    return batch[-DIGEST_SIZE:] == key.digest(b"".join(digests))


def _in_steps(pieces: Iterable[BytesLike]) -> Iterator[bytes]:
    """Regroup consecutive pieces into chunks of RUN bytes, and a last one that is shorter."""
    waiting: list[BytesLike] = []
    free = RUN
    for piece in pieces:
        rest = piece
        while len(rest) >= free:
            view = memoryview(rest)
            yield b"".join([*waiting, view[:free]])
            waiting, rest, free = [], view[free:], RUN
        waiting.append(rest)
        free -= len(rest)
    yield b"".join(waiting)
