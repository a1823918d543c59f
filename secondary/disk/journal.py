"""The journal: a write-ahead log of all disks of a guest, which are therefore always at the same epoch.

    0         two slots of 4 KiB for the *superblock*, which has the state of the volumes
              (devices/block/journal_superblock.py)
    8 KiB     two equal areas for *batches*, each with the writes of one epoch (batch.py)

Superblocks and batches have digests, so a torn one is ignored. Both are numbered in one sequence.

The batches form a chain, in which each names the random seed of its predecessor. So neither the remains of earlier
batches nor data that the guest has written can continue it. The superblock has the position of the first batch that may
be missing from the volumes. The next one follows it directly, or is at the start of the other area. The log moves to
the other area whenever that has nothing left to replay. It thus reuses the same few blocks, whose sync needs no update
of the file system's metadata.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from checkpointd.devices.block.journal_superblock import AREAS, BLOCK, SLOTS, DiskState, Position, Superblock
from checkpointd.secondary.disk.batch import LINK_SIZE, Batch, length_of
from checkpointd.secondary.disk.earlier_layouts import UnchainedHead
from checkpointd.secondary.disk.errors import errors_of

if TYPE_CHECKING:
    from checkpointd.secondary.disk.files import File
    from checkpointd.util.high_water import HighWaterMark


class Journal:
    """Reads and appends the superblocks and batches of one guest's journal. Only one thread at a time may use it. The
    methods raise DiskFailedError, and may then be repeated.
    """

    def __init__(
        self,
        file: File,
        mark: HighWaterMark | None = None,
        flush: Callable[[Callable[[], object]], object] = lambda sync: sync(),
    ) -> None:
        """Read the newest valid superblock of the journal in `file`. `mark` detects a journal that was rolled back.
        `flush` calls the file's sync(), and may time it. Raises StateError.
        """
        self.file = file
        self.area = (file.size - AREAS) // 2 // BLOCK * BLOCK  # bytes
        with errors_of(file):
            slots = [Superblock.parse(file.read(slot * BLOCK, BLOCK), file.name) for slot in range(SLOTS)]
        self.superblock = max(filter(None, slots), key=lambda each: each.number, default=None)  # the last durable one
        self.name = self.superblock.store if self.superblock else os.urandom(16).hex()  # identifies this journal
        self.number = self.superblock.number if self.superblock else 0  # of the last superblock or batch
        self.head = Position(0, 0, os.urandom(LINK_SIZE))  # after the last batch
        self.is_damaged = False  # set by read_batches()
        self._slot = slots.index(self.superblock)
        self._mark, self._flush = mark, flush
        self._append_failed = False  # a batch at `head` may be valid, so the next one must replace it
        if self.superblock and self.superblock.state is DiskState.CONSISTENT and not self.superblock.replay.link:
            self.superblock = self._chained(self.superblock)

    def read_batches(self) -> list[tuple[Position, Batch]]:
        """Return the batches to replay, oldest first. Call this once, before anything is written."""
        superblock, found = self.superblock, []
        if superblock is None:
            return []
        if superblock.state is DiskState.CONSISTENT:
            self.head = superblock.replay
            while entry := self._read(self.head, superblock.disks) or self._read(self._other_area, superblock.disks):
                found.append(entry)
                self._advance(*entry)
            self.is_damaged = superblock.last_batch > (found[-1][1].number if found else 0)
        self.is_damaged |= self._mark is not None and self._mark.read(self.name) > self.number
        return found

    def append(self, batch: Batch, disks: Iterable[str], progressed: Callable[[], object]) -> Position | None:
        """Give a batch the next `number`, write it durably, and return its position. Return None if the journal is
        full, which lasts until a superblock records that all batches are applied. `progressed` is called after each MiB
        or less.
        """
        assert self.superblock is not None, "batches follow a superblock"
        if self.superblock.replay.area == self.head.area and self.head.offset and not self._append_failed:
            self.head = self._other_area
        position = self.head
        if position.offset + batch.length > self.area:
            return None
        self.number += 1
        batch, at = replace(batch, number=self.number, link=position.link), self.offset_of(position)
        self._append_failed = True
        with errors_of(self.file):
            for piece in batch.render(disks):
                self.file.write(at, piece)
                at += len(piece)
                progressed()
            self._sync()
        self._append_failed = False
        self._advance(position, batch)
        return position

    def write_superblock(self, superblock: Superblock) -> None:
        """Give a superblock the next `number`, and write it durably. After an error, either this superblock or the
        previous one is in effect.
        """
        self.number += 1
        superblock, slot = replace(superblock, number=self.number), 1 - self._slot
        with errors_of(self.file):
            self.file.write(slot * BLOCK, superblock.render())
            self._sync()
        self.superblock, self._slot = superblock, slot

    def offset_of(self, position: Position) -> int:
        """Return the offset of `position` in the journal's file, in bytes."""
        return AREAS + position.area * self.area + position.offset

    @property
    def _other_area(self) -> Position:
        return Position(1 - self.head.area, 0, self.head.link)

    def _chained(self, superblock: Superblock) -> Superblock:
        """Complete the superblock of a journal in an earlier layout: name the batch to replay, and take its samples."""
        start = Position(0, 0, hashlib.sha256(superblock.store.encode()).digest()[:LINK_SIZE])  # of the first new batch
        chained, newest = replace(superblock, replay=start), superblock.number
        for area in range(2):
            with errors_of(self.file):
                head = UnchainedHead.parse(self.file.read(self.offset_of(Position(area)), BLOCK))
            if head and (entry := self._read(Position(area, 0, head.link), superblock.disks)):
                position, batch = entry
                if batch.number > newest:
                    samples, newest = head.packed_samples(len(superblock.disks)), batch.number
                    chained = replace(superblock, samples=samples, replay=position, last_batch=newest)
        return chained

    def _read(self, position: Position, disks: Iterable[str]) -> tuple[Position, Batch] | None:
        at, rest = self.offset_of(position), self.area - position.offset
        with errors_of(self.file):
            length = length_of(self.file.read(at, BLOCK), rest, position.link) if rest > 0 else 0
            batch = Batch.parse(self.file.read(at, length), disks) if length else None
        return (position, batch) if batch else None

    def _advance(self, position: Position, batch: Batch) -> None:
        self.head = Position(position.area, position.offset + batch.length, batch.seed[:LINK_SIZE])
        self.number = max(self.number, batch.number)

    def _sync(self) -> None:
        self._flush(self.file.sync)
        if self._mark:
            self._mark.write(self.name, self.number)
