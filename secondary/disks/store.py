"""Brings a guest's epochs to its volumes on the standby's host, so that they are always one whole epoch.

Each call of sync() takes what was committed since the last one, a *batch*, through these steps:

    1  write the batch to the journal      a power cut here leaves the epoch before: the batch has no valid digest
    2  fdatasync the journal
    3  write the batch to the volumes      a power cut here leaves a mixture; the next process writes the batch again
    4  fdatasync the volumes               before the next batch but one takes the place of this one in the journal

A copy goes to the volumes without the journal, because it may be larger than any. So it begins with a mark on stable
storage, `copying`, which goes once the copy is one whole epoch.
"""

from __future__ import annotations

import errno
import os
import threading
import time
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from checkpointd import faults
from checkpointd.authority.volumes import AREAS, BLOCK, SLOTS, DiskState, Epoch, Mark
from checkpointd.errors import StateError

from .journal import Batch, length_of, room
from .samples import Samples
from .writes import Extent, WriteSet

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from .files import File
    from .writes import Write


# Bytes of a copy that wait for the volumes at most, except in one part that has more. The last part of a copy is acked
# once all are written, and a slow disk takes some seconds for so many.
COPIED: Final = 32 << 20
# s; while the guest writes nothing, the journal records this often that the volumes are still current. After a crash
# the reported age of the data is too high by this much at most.
REFRESH: Final = 10.0
_WERE_WHOLE: Final = (DiskState.WHOLE, DiskState.HANDED_OVER)


class JournalFullError(StateError):
    """The writes do not fit the journal beside those that wait there. After a sync() the same call succeeds."""


class TooLargeError(StateError):
    """The writes of this epoch alone do not fit the journal, so only a copy can take them in."""


class DiskError(StateError):
    """The volumes are not what they would have to be, or cannot take what has come."""


class DiskFailedError(DiskError):
    """A volume or the journal could not be read or written."""


class DiskFullError(DiskFailedError):
    """A volume or the journal has no space left. An operator can make room."""


class DiskStore:
    """The disks of one guest: one whole epoch on stable storage, and later ones in memory.

    One thread takes epochs in: admit(), commit(), forget(), and the calls for a copy. Another one may call sync()
    meanwhile, which takes as long as the disks do. Memory: at most three times the data that an area of the journal
    takes.

    An error of sync() loses nothing: call it again once the disk is mended. After an error of copy(), lay() or finish()
    begin with copy() again. The journal or the mark always says truly what the volumes are.
    """

    def __init__(
        self, journal: File, volumes: Mapping[str, File], *, untouched: bool, clock: Callable[[], float] = time.time
    ) -> None:
        """Take the volumes up as the last process or a power cut left them, and write unfinished batches to them. If
        they were exchanged since, `exchanged` has the reason, and they have to be copied. `volumes` has the guest's
        name for each disk. `untouched`: no guest can have written to them since, also if they were handed over;
        otherwise they have to be copied, too. `clock` returns s since 1970, and dates each committed epoch. close()
        closes all files. Raises StateError, and closes none.
        """
        self._clock = clock
        self._journal = journal
        self._volumes = volumes
        self._area = _area_of(journal)
        self._files = threading.Lock()  # held while files are read or written, and taken before `_memory`
        self._memory = threading.Lock()  # guards the next three
        self._admitted = WriteSet()  # of the epoch that is not committed
        self._committed = WriteSet()  # since the last batch was made
        self.committed = Epoch(0, 0)  # the last epoch that was committed
        self._batch: Batch | None = None  # on its way to the volumes; stays after an error
        self._journalled = False  # `_batch` is in the journal for certain, and must not be written there again
        self._laid = 0  # bytes of a copy that wait to be written to the volumes, zeros included
        self._copying = 0  # bytes of data of a copy that are being written to the volumes
        self._slot = 0  # where the last mark is
        self._closed = False  # the files are. Set by close()
        self._samples = Samples(dict.fromkeys(volumes, ()))  # of what the volumes are without `_batch`
        # Why the volumes are not those that the journal belongs to, so that nothing was written to them. Cleared by
        # copy(). The journal stays as it is until then, because the right ones may come back.
        self.exchanged = ""
        with self._files:
            mark = self._read_mark(untouched=untouched)
            self.state = mark.state
            self.name = mark.store  # the primary notes by this name which epoch the volumes have
            self._number = mark.number  # the last one given to a mark or batch
            self.synced = mark.epoch  # the last epoch that changed a disk and is whole on the volumes
            self.time = mark.time  # s since 1970; when the guest's disks were last known to equal `synced`
            if mark.state in _WERE_WHOLE:
                self._take_up(mark, untouched=untouched)
            self.committed = self.synced
            self._committed_time = self.time  # when `committed` was current

    # ------------------------------------------------------------ epochs

    @property
    def waiting(self) -> int:
        """How many bytes of data are in memory, because they are not on the volumes."""
        with self._memory:
            batch = self._batch
            return self._admitted.size + self._committed.size + self._copying + (batch.writes.size if batch else 0)

    @property
    def unsynced(self) -> bool:
        """Whether a sync() would free memory."""
        return self._committed.count > 0 or self._copying > 0 or self._batch is not None

    @property
    def fill(self) -> float:
        """How much the writes that are not on the volumes would take of an area of the journal; 1: all of it."""
        with self._memory:
            waiting = self._in_memory()
            count, size = sum(writes.count for writes in waiting), sum(writes.size for writes in waiting)
        return room(count, size) / self._area if count else 0.0

    def admit(self, writes: Iterable[Write]) -> None:
        """Take in writes of an epoch before it is acked: afterwards its commit cannot fail. An epoch may come in parts.
        If it is given up, what is here belongs to the next one.

        Raises JournalFullError, TooLargeError, or DiskError if a disk has no such place; and has taken nothing.
        """
        self._demand(DiskState.WHOLE)
        new = self._merged(writes)
        with self._memory:
            # An extent that falls into the middle of another one makes three of two.
            count, size = self._admitted.count + 2 * new.count, self._admitted.size + new.size
            if room(count, size) > self._area:
                raise TooLargeError("the guest has written more to its disks than the journal here takes")
            if (
                self._committed.count
                and room(self._committed.count + 2 * count, self._committed.size + size) > self._area
            ):
                raise JournalFullError("the journal is full: sync first")
            self._admitted.update(new)

    def commit(self, epoch: Epoch) -> None:
        """Make all that was admitted a part of the replica. sync() brings it to stable storage."""
        self._demand(DiskState.WHOLE)
        with self._memory:
            self._committed.update(self._admitted)
            self._admitted = WriteSet()
            self.committed, self._committed_time = epoch, self._clock()

    def forget(self) -> None:
        """Drop what was admitted and not committed, because the primary will send it again."""
        with self._memory:
            self._admitted = WriteSet()

    def sync(self, *, final: bool = False) -> Epoch:
        """Bring all that was committed to the volumes and to stable storage. In a copy, write what was laid since the
        last call. `final`: record the time of the last commit even if REFRESH has not passed. Raises DiskFailedError.

        Returns `synced`, which stays as it is if no disk has changed.
        """
        with self._files:
            if self.state is DiskState.COPYING:
                self._write_copied()
            if self.state is not DiskState.WHOLE:
                return self.synced
            self._finish_batch()  # if an error has left one
            with self._memory:
                if self._committed.count or abs(self._committed_time - self.time) > (0 if final else REFRESH):
                    epoch = self.committed if self._committed.count else self.synced
                    self._batch = Batch(
                        self._next_number(), epoch, self._committed, self._samples, self._committed_time
                    )
                    self._journalled = False
                    self._committed = WriteSet()
            self._finish_batch()
            return self.synced

    def read(self, disk: str, offset: int, length: int) -> bytes | None:
        """Return what a disk has there, with all that was taken in before this call. None: some of that is still to be
        written there, or the files are closed. Raises DiskFailedError.
        """
        with self._files:  # so that nothing is on its way from memory to the volumes
            with self._memory:
                late = any(writes.touches(disk, offset, offset + length) for writes in self._in_memory())
            volume = self._volumes.get(disk)
            if late or self._closed or volume is None:
                return None
            with _errors_of(volume):
                return volume.read(offset, length)

    def _in_memory(self) -> list[WriteSet]:
        """Return all writes that are not on the volumes. `_memory` is held."""
        return [self._admitted, self._committed, *([self._batch.writes] if self._batch else [])]

    def hand_over(self) -> Epoch:
        """Sync, and note that a guest may write to the volumes from now on. Then close them, and start the guest.

        Returns `synced`, the epoch that the volumes are. Raises DiskFailedError; then call it again, or copy().
        """
        if self.state is not DiskState.HANDED_OVER:
            self._demand(DiskState.WHOLE)
            self.sync()
        faults.point("disk.before-open")
        with self._files:
            self.time = self._committed_time
            self._put_mark(DiskState.HANDED_OVER, self.synced)
        faults.point("disk.after-open")
        self.forget()
        return self.synced

    def close(self) -> None:
        """Close all files, once a sync() that is under way has ended. A later one does nothing."""
        with self._files:
            self.state = DiskState.UNKNOWN
            self._closed = True
            for file in (self._journal, *self._volumes.values()):
                file.close()

    # ------------------------------------------------------------ copies

    def copy(self) -> None:
        """Give up the epoch on the volumes, because a copy begins. Once this returns, no crash brings that epoch back.
        Whatever was admitted is a part of the copy. Raises DiskFailedError.
        """
        with self._files:
            self._put_mark(DiskState.COPYING, self.synced)
            with self._memory:
                self.exchanged, self._samples = "", Samples(dict.fromkeys(self._volumes, ()))
                copied = self._batch.writes if self._batch else WriteSet()
                copied.update(self._committed)
                copied.update(self._admitted)
                self._batch, self._committed, self._admitted = None, copied, WriteSet()

    def lay(self, writes: Iterable[Write]) -> None:
        """Take in a piece of the copy. sync() and finish() write it to the volumes, where many scattered writes take
        less time than each of them alone. Raises JournalFullError: sync first.
        """
        self._demand(DiskState.COPYING)
        new = self._merged(writes)
        length = sum(extent.end - extent.start for _, extent in new)
        with self._memory:
            if self._laid and self._laid + length > min(self._area, COPIED):
                raise JournalFullError("the copy is faster than the volumes: sync first")
            self._laid += length
            self._committed.update(new)

    def finish(self, epoch: Epoch) -> None:
        """End the copy: with all that was laid the volumes are this whole epoch. Raises DiskFailedError."""
        with self._files:
            self._demand(DiskState.COPYING)
            self._write_copied()
            self.state = DiskState.UNKNOWN  # after an error it is not certain that what was laid is there
            self._sync_volumes()
            self._samples = self._samples.completed(self._volumes)
            now = self._clock()
            self._put_mark(DiskState.WHOLE, epoch, now)
            self.synced = self.committed = epoch
            self.time = self._committed_time = now

    def _write_copied(self) -> None:
        """Write what was laid since the last call to the volumes."""
        with self._memory:
            writes, self._committed = self._committed, WriteSet()
            self._copying, self._laid = writes.size, 0
        try:
            self._write_volumes(writes)
            self._samples = self._samples.after(writes)
        except BaseException:
            self.state = DiskState.UNKNOWN  # something is missing
            raise
        finally:
            self._copying = 0

    # ------------------------------------------------------------ marks

    def _read_mark(self, *, untouched: bool) -> Mark:
        """Return the last mark that is whole. Raises StateError if it is of other disks, though these are said to be
        `untouched`.
        """
        sizes = {disk: volume.size for disk, volume in self._volumes.items()}
        with _errors_of(self._journal):
            # The last process may have been killed before a sync. What is read here must outlive a power cut, too.
            self._journal.sync()
        slots = _marks(self._journal)
        there = [mark for mark in slots if mark is not None]
        if not there:
            return Mark(0, DiskState.UNKNOWN, Epoch(0, 0), sizes, os.urandom(16).hex())
        last = max(there, key=lambda mark: mark.number)
        self._slot = slots.index(last)
        if last.disks != sizes and untouched:
            raise StateError(
                f"{self._journal.name} is of disks of these sizes: {dict(last.disks)}, and now they are {sizes}: mend "
                "the configuration, or remove the file to have all disks copied anew"
            )
        return last

    def _put_mark(self, state: DiskState, epoch: Epoch, when: float | None = None) -> None:
        """Say on stable storage what the volumes are. The mark before stays, in the other slot. `when`: see Mark.time;
        None: `epoch` is `synced`.
        """
        # After an error either of the two marks may count. A guest may be given the volumes in either case.
        self.state = state if state is DiskState.HANDED_OVER else DiskState.UNKNOWN
        slot = 1 - self._slot
        sizes = {disk: volume.size for disk, volume in self._volumes.items()}
        when = self.time if when is None else when
        mark = Mark(self._next_number(), state, epoch, sizes, self.name, self._samples.pack(), when)
        with _errors_of(self._journal):
            self._journal.write(slot * BLOCK, mark.render())
            self._journal.sync()
        self._slot = slot
        self.state = state

    def _next_number(self) -> int:
        self._number += 1
        return self._number

    # ------------------------------------------------------------ batches

    def _take_up(self, mark: Mark, *, untouched: bool) -> None:
        """Make volumes that were whole so again, or note that they are not. This decides whether they are trusted."""
        last = _last_batch(self._journal, mark) if mark.state is DiskState.WHOLE else None
        if last is not None:
            self._number = last.number
        if not untouched:
            self._put_mark(DiskState.COPYING, mark.epoch)
            return
        self._samples = _samples_of(mark, last)
        self.exchanged = _exchanged(mark, last, self._volumes)
        if self.exchanged:
            self.state = DiskState.UNKNOWN
        elif mark.state is DiskState.HANDED_OVER:
            self._put_mark(DiskState.WHOLE, mark.epoch)
        elif last is not None:  # the batch before it is on the volumes for certain
            self._batch, self._journalled = last, True
            self._finish_batch()

    def _finish_batch(self) -> None:
        """Bring the batch, if any, to the volumes, from the step on that failed the last time."""
        if self._batch is None:
            return
        if not self._journalled:
            # Not earlier: this may read a volume, and admit() would have to wait for that.
            samples = self._samples.outside(self._batch.writes, self._volumes)
            self._batch = replace(self._batch, samples=samples)
            self._write_ahead(self._batch)
            self._journalled = True
            faults.point("disk.journalled")
        self._write_volumes(self._batch.writes)
        self._sync_volumes()
        self._samples = self._batch.samples.after(self._batch.writes)
        self.synced, self.time = self._batch.epoch, self._batch.time
        self._batch = None

    def _write_ahead(self, batch: Batch) -> None:
        """Put a batch on stable storage, in the area that does not have the last one."""
        with _errors_of(self._journal):
            at = AREAS + batch.number % 2 * self._area
            for piece in batch.render(self._volumes):
                self._journal.write(at, piece)
                at += len(piece)
            self._journal.sync()

    def _write_volumes(self, writes: WriteSet) -> None:
        for disk, offset, data in writes.runs():
            with _errors_of(self._volumes[disk]):
                self._volumes[disk].write(offset, data)
            faults.point("disk.mid-apply")

    def _sync_volumes(self) -> None:
        for volume in self._volumes.values():
            with _errors_of(volume):
                volume.sync()

    # ------------------------------------------------------------ checks

    def _demand(self, state: DiskState) -> None:
        if self.state is not state:
            if self.exchanged:
                raise DiskError(
                    f"{self.exchanged}. Bring the right volume back, or have the guest's host copy its disks"
                )
            raise DiskError(f"the disks are {self.state}, and would have to be {state}")

    def _merged(self, writes: Iterable[Write]) -> WriteSet:
        """Check writes, and copy them, so that nothing else of their frames stays in memory. Raises StateError."""
        merged = WriteSet()
        for write in writes:
            volume = self._volumes.get(write.disk)
            if volume is None or not 0 <= write.offset < write.offset + write.length <= volume.size:
                raise DiskError(f"{write.disk} has no bytes {write.offset} to {write.offset + write.length}")
            if write.offset % volume.sector or write.length % volume.sector:
                raise DiskError(
                    f"{volume.name} has sectors of {volume.sector} bytes, and the guest's disk smaller ones"
                )
            data = None if write.data is None else bytes(write.data)
            merged.add(write.disk, Extent(write.offset, write.offset + write.length, data))
        return merged


class Found(NamedTuple):
    """The state that the volumes of a journal have once a DiskStore has taken them up."""

    state: DiskState
    epoch: Epoch
    exchanged: str  # see DiskStore
    time: float  # see Mark.time


def what_is_left(journal: File, volumes: Mapping[str, File]) -> Found | None:
    """Look at a journal, and at those of its volumes that can be opened, and change nothing. None: they never were a
    replica. Raises StateError.
    """
    marks = [mark for mark in _marks(journal) if mark is not None]
    if not marks:
        return None
    mark = max(marks, key=lambda mark: mark.number)
    last = _last_batch(journal, mark) if mark.state is DiskState.WHOLE else None
    exchanged = _exchanged(mark, last, volumes) if mark.state in _WERE_WHOLE else ""
    newest = last or mark
    return Found(DiskState.UNKNOWN if exchanged else mark.state, newest.epoch, exchanged, newest.time)


def _samples_of(mark: Mark, last: Batch | None) -> Samples:
    """Return the samples that the volumes have, whether or not the last batch is on them."""
    return last.samples if last else Samples.unpack(mark.samples, mark.disks)


def _exchanged(mark: Mark, last: Batch | None, volumes: Mapping[str, File]) -> str:
    """Say which volume is not the one that the journal with this mark and batch belongs to; "": all are."""
    name = _samples_of(mark, last).stranger(volumes, last.writes if last else WriteSet())
    return name and (
        f"{name} does not contain what was written to it here: it was exchanged, restored or changed by somebody else"
    )


def _area_of(journal: File) -> int:
    """Return how many bytes each area of a journal has."""
    return (journal.size - AREAS) // 2 // BLOCK * BLOCK


def _marks(journal: File) -> list[Mark | None]:
    """Return the mark in each slot; None: it has none that is whole."""
    with _errors_of(journal):
        return [Mark.parse(journal.read(slot * BLOCK, BLOCK)) for slot in range(SLOTS)]


def _last_batch(journal: File, mark: Mark) -> Batch | None:
    """Return the last batch that counts beside this mark; None: there is none."""
    area = _area_of(journal)
    found: list[Batch | None] = []
    with _errors_of(journal):
        for at in (AREAS, AREAS + area):
            length = length_of(journal.read(at, BLOCK), area)
            found.append(Batch.parse(journal.read(at, length), mark.disks) if length else None)
    after = [batch for batch in found if batch and batch.number > mark.number]
    return max(after, key=lambda batch: batch.number, default=None)


@contextmanager
def _errors_of(file: File) -> Iterator[None]:
    """Raise what happens to a file as an error that says what to do."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFullError(f"{file.name}: no space is left: make room on its disk") from error
        raise DiskFailedError(f"{file.name} fails ({error.strerror}): see the kernel's log, and replace it") from error
