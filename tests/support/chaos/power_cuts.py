"""Disks that lose power, again and again, under a real DiskStore.

A PowerCutScenario plays one guest's disks through many lives of the store. In each life the store takes up what the
last one has left, and goes on with random epochs, copies, rollbacks and takeovers. Then, at a random write or sync, the
power goes, or only the store's process is killed. A power cut keeps or loses whatever was not synced, sector by sector.
The story keeps books of its own: what the guest's disks contained at each epoch, and what the store has promised.

Whenever a store takes up an interrupted copy, the story checks its resume point against the volumes, and rolls a clone
of the files back to check the undo log.
"""

from __future__ import annotations

import errno
import os
import struct
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from checkpointd.block.superblock import AREAS, BLOCK, DiskState, EpochId, UndoState
from checkpointd.secondary.disk import DirectFile, DiskFailedError, DiskStore, JournalFullError, TooLargeError, Write
from checkpointd.wire.resync_state import ResumePoint, Span

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path

    from checkpointd.secondary.disk.files import File
    from checkpointd.wire.frames import BytesLike

SECTOR = 512  # bytes; a power cut leaves each sector old or new
DISKS = {"xvda": 16 * SECTOR, "xvdb": 8 * SECTOR}
JOURNAL = "journal"
UNDO = "undo"
# An area takes most epochs of a story, and not all. The undo log takes most copies, and not all.
SIZES = {JOURNAL: AREAS + 2 * 2 * BLOCK, UNDO: 5 * BLOCK, **DISKS}
# The story's regions, for resume points, are sectors: disk and offset of each.
REGIONS = [(disk, at) for disk, size in DISKS.items() for at in range(0, size, SECTOR)]
LIVES = 10  # of one story
KILLS = 0.5  # share of lives that end with the process, and not with the power
ERRORS = (errno.EIO, errno.ENOSPC)

Contents: TypeAlias = dict[str, bytearray]


class MemoryFile:
    """A volume or journal in memory."""

    def __init__(self, name: str, content: bytearray) -> None:
        self.name, self.size, self.sector = name, len(content), SECTOR
        self._content = content

    def read(self, offset: int, length: int) -> bytes:
        return bytes(self._content[offset : offset + length])

    def write(self, offset: int, data: BytesLike) -> None:
        self._content[offset : offset + len(data)] = data

    def sync(self) -> None: ...
    def close(self) -> None: ...


class MemoryLog(MemoryFile):
    """An undo log in memory."""

    def __init__(self, limit: int = 1 << 30) -> None:
        super().__init__(UNDO, bytearray())
        self.limit = limit

    def write(self, offset: int, data: BytesLike) -> None:
        super().write(offset, data)
        self.size = len(self._content)

    def clear(self) -> None:
        self._content.clear()
        self.size = 0


def in_memory(contents: Contents) -> dict[str, File]:
    return {name: MemoryFile(name, bytearray(content)) for name, content in contents.items()}


def on_disk(directory: Path) -> Callable[[Contents], dict[str, File]]:
    """Return what makes real files of contents."""

    def files(contents: Contents) -> dict[str, File]:
        for name, content in contents.items():
            (directory / name).write_bytes(content)
        return {name: DirectFile(directory / name) for name in contents}

    return files


@dataclass(slots=True)
class Action:
    """A write, or a sync, which has no data."""

    file: str
    offset: int = 0
    data: bytes | None = None
    doubtful: bool = False  # a write whose sync has failed: no later sync of this process covers it


@dataclass
class Log:
    """All that was written and synced since the last power cut, in order."""

    chance: Random
    errors: float = 0.0  # share of calls that fail
    deaf: str = ""  # a planted mistake: this kind of sync is left out (LoggedFile)
    actions: list[Action] = field(default_factory=list)

    def kill(self, at: int) -> None:
        """Forget what came after the first `at` actions, because the store's process was killed there."""
        del self.actions[at:]
        for action in self.actions:
            # Access is direct, so the disk has what it took, however its last sync ended. The next process can have it
            # synced.
            action.doubtful = False

    def cut(self, contents: Contents, at: int, kept: float) -> Contents:
        """Return what is on the disks if the power goes after the first `at` actions.

        `kept` is the share of sectors that were written and not synced, and are there all the same.
        """
        after = {name: bytearray(content) for name, content in contents.items()}
        synced = {action.file: place for place, action in enumerate(self.actions[:at]) if action.data is None}
        for place, action in enumerate(self.actions[:at]):
            if action.data is None:
                continue
            certain = place < synced.get(action.file, 0) and not action.doubtful
            for start in range(0, len(action.data), SECTOR):
                if certain or self.chance.random() < kept:
                    offset = action.offset + start
                    after[action.file][offset : offset + SECTOR] = action.data[start : start + SECTOR]
        return after


class LoggedFile:
    """Logs what is done to a file, and lets some calls fail."""

    def __init__(self, name: str, file: File, log: Log) -> None:
        self.name, self.size, self.sector = name, file.size, SECTOR
        self.read, self.close = file.read, file.close
        self._file, self._log = file, log
        # What the next sync is for: what was written last, or what an earlier process has left.
        self._kind = {JOURNAL: "left", UNDO: "undo"}.get(name, "volume")
        self.limit = file.size  # of the undo log

    def clear(self) -> None:
        """Lose the content of the undo log, as a truncation does."""
        if self.read(0, self.size) != bytes(self.size):
            self.write(0, bytes(self.size))

    def write(self, offset: int, data: BytesLike) -> None:
        if self.name == JOURNAL:
            self._kind = "mark" if offset < AREAS else "batch"
        fails = self._fails()
        data = bytes(data)[: len(data) // 2 // SECTOR * SECTOR if fails else None]
        self._file.write(offset, data)
        self._log.actions.append(Action(self.name, offset, data))
        if fails:
            raise OSError(fails, os.strerror(fails))

    def sync(self) -> None:
        if self._kind == self._log.deaf:
            return
        if fails := self._fails():
            for action in reversed(self._log.actions):
                if action.file == self.name:
                    if action.data is None:
                        break
                    action.doubtful = True
            raise OSError(fails, os.strerror(fails))
        self._file.sync()
        self._log.actions.append(Action(self.name))

    def _fails(self) -> int:
        chance = self._log.chance
        return chance.choice(ERRORS) if self._log.errors and chance.random() < self._log.errors else 0


class Promise(NamedTuple):
    """What a power cut may leave from an action on."""

    at: int  # actions before it
    states: frozenset[DiskState]
    least: EpochId  # if WHOLE, or after a rollback: this epoch or a later one
    bootable: bool = False  # if COPYING: there is an undo log, or the store reports that it has overflowed


class WrongDisksError(AssertionError):
    """The store took up disks that are not what it promised."""


class SessionFailedError(Exception):
    """A copy could not begin, so the secondary closes the store."""


class PowerCutScenario:
    """One guest's disks. `seed` decides all that happens, `files` makes files of what is on the disks."""

    def __init__(
        self,
        seed: int,
        files: Callable[[Contents], dict[str, File]] = in_memory,
        *,
        errors: float = 0.0,
        deaf: str = "",
        exchanges: float = 0.0,
    ) -> None:
        """`exchanges`: share of lives before which an empty or a used volume takes the place of another one."""
        self.chance = Random(seed)
        self.exchanges = exchanges
        self.errors, self.deaf, self._make = errors, deaf, files
        self.disks = {disk: bytearray(self.chance.randbytes(size)) for disk, size in DISKS.items()}  # the guest's own
        self.was: dict[EpochId, dict[str, bytes]] = {}  # what they were at each epoch
        self.epoch = EpochId(1, 0)
        self.cuts = 0  # of the power
        # How often the store took up disks in each state, and whether no guest had written to them.
        self.seen: Counter[tuple[DiskState, bool]] = Counter()
        self.undone: Counter[UndoState] = Counter()  # how often it took up a copy with each state of the undo log
        self.resumed = 0  # copies that continued at a resume point
        self._stamp = 0
        self._written = dict.fromkeys(REGIONS, 1)  # the recorder: the last of its epochs that wrote to each region
        self._open = 2  # the recorder's open epoch
        self._session = 0

    def play(self, lives: int = LIVES) -> None:
        """Play some lives. Each ends with a power cut, or with the store's process alone. Raises WrongDisksError."""
        contents = {name: bytearray(size) for name, size in SIZES.items()}  # as the last power cut has left them
        self.log = Log(self.chance, deaf=self.deaf)  # since then
        promise = Promise(0, frozenset({DiskState.UNKNOWN}), EpochId(0, 0))
        untouched = True  # whether no guest has written to volumes that it was given
        for _ in range(lives):
            if self.exchanges and self.chance.random() < self.exchanges:
                disk = self.chance.choice([*DISKS])
                size = DISKS[disk]
                content = self.chance.choice((bytes(size), self.chance.randbytes(size)))
                self.log.actions += [Action(disk, 0, content), Action(disk)]
            begin = len(self.log.actions)
            there = self._make(self.log.cut(contents, begin, kept=1.0))
            files = {name: LoggedFile(name, file, self.log) for name, file in there.items()}
            try:
                self._live(files, promise._replace(at=begin), untouched=untouched)
            finally:
                for file in files.values():
                    file.close()
            at = self._end(begin)
            # What held as the last call before the end returned, or else what holds during a call.
            promise = next((each for each in self.promises if each.at == at), None) or next(
                each for each in reversed(self.promises) if each.at < at
            )
            if at >= self.promises[1].at:  # not before the store had taken the disks up
                untouched = self._first_write is None or at <= self._first_write
            if self.chance.random() < KILLS:
                self.log.kill(at)
            else:
                self.cuts += 1
                contents = self.log.cut(contents, at, self.chance.choice((0.0, 0.1, 0.5, 0.9, 1.0)))
                self.log = Log(self.chance, deaf=self.deaf)

    def _end(self, begin: int) -> int:
        """Choose after how many actions this life ends: often right before a sync, when most can be lost."""
        syncs = [at for at in range(begin, len(self.log.actions)) if self.log.actions[at].data is None]
        if syncs and self.chance.random() < 0.5:
            return self.chance.choice(syncs)
        return self.chance.randint(begin, len(self.log.actions))

    def _live(self, files: dict[str, LoggedFile], promise: Promise, *, untouched: bool) -> None:
        """Take the disks up, check them, and go on with some steps."""
        self.volumes = {disk: files[disk] for disk in DISKS}
        self._resynced = False  # the store has got what it lost by the end of the last life
        self.log.errors = 0.0
        if not untouched:  # this host is the former primary now
            self.was[EpochId(0, 0)] = self._contents(self.volumes)
            promise = promise._replace(least=EpochId(0, 0))
        self.store = DiskStore(files[JOURNAL], self.volumes, files[UNDO], untouched=untouched, booted=True)
        self._check(promise, untouched=untouched)
        if self.store.state is DiskState.INCONSISTENT:
            self._check_copy(files, promise)
        self._first_write: int | None = None  # actions before a guest wrote to its volumes; None: none did
        self._given = False  # the volumes were handed over in this life
        if not untouched:  # the store may have stored its first mark, which makes any later start an ordinary one
            promise = promise._replace(states=promise.states | {DiskState.INCONSISTENT})
        taken_up = self._promise(self.store.state)
        if self.store.exchanged:  # the mark stays, and the next exchange may bring an equal volume back
            taken_up = taken_up._replace(states=taken_up.states | promise.states)
        self.promises = [promise, taken_up]
        self.log.errors = self.errors
        with suppress(SessionFailedError):
            for _ in range(self.chance.choice((0, 2, 6, 12))):
                with suppress(DiskFailedError, OSError):  # OSError: the guest's own write
                    self._step()

    def _check(self, promise: Promise, *, untouched: bool) -> None:
        """Compare what the store took up with what it may be."""
        store = self.store
        self.seen[store.state, untouched] += 1
        left = {DiskState.IN_USE: DiskState.CONSISTENT if untouched else DiskState.INCONSISTENT}
        if store.exchanged and not self.exchanges:
            raise WrongDisksError("taken for exchanged")
        if not store.exchanged and store.state not in {left.get(state, state) for state in promise.states}:
            raise WrongDisksError(f"{store.state}, after {set(promise.states)}")
        written = {action.file for action in self.log.actions[promise.at :] if action.data}
        if (store.exchanged or not untouched) and written & DISKS.keys():
            raise WrongDisksError("written to, though they are another's, or a guest has run on them")
        if store.state is DiskState.CONSISTENT and store.synced < promise.least:
            raise WrongDisksError(f"{store.synced}, and {promise.least} was synced")
        if store.state is DiskState.CONSISTENT and self._contents(self.volumes) != self.was[store.synced]:
            raise WrongDisksError(f"not epoch {store.synced}")

    def _check_copy(self, files: Mapping[str, File], promise: Promise) -> None:
        """Check the resume point and the undo log of an interrupted copy."""
        store = self.store
        self.undone[store.undo] += 1
        missing = self._to_send(store.resume)
        for disk, at in REGIONS:
            if (disk, at) not in missing and self.volumes[disk].read(at, SECTOR) != self.disks[disk][at : at + SECTOR]:
                raise WrongDisksError(f"the resume point omits byte {at} of {disk}, which differs")
        if store.undo is UndoState.NONE and promise.bootable and not self.exchanges:
            raise WrongDisksError("the consistent state was overwritten without an undo log")
        if store.undo is UndoState.ACTIVE:
            clone = in_memory({name: bytearray(content) for name, content in self._contents(files).items()})
            volumes = {disk: clone[disk] for disk in DISKS}
            undo = LoggedFile(UNDO, clone[UNDO], Log(self.chance))
            other = DiskStore(clone[JOURNAL], volumes, undo, untouched=True)
            if not other.roll_back():
                raise WrongDisksError(f"no rollback: {other.undo_lost}")
            if other.synced < promise.least or self._contents(volumes) != self.was[other.synced]:
                raise WrongDisksError(f"rolled back, and not epoch {other.synced} or older than {promise.least}")

    def _contents(self, files: Mapping[str, File]) -> dict[str, bytes]:
        return {name: file.read(0, file.size) for name, file in files.items()}

    # ------------------------------------------------------------ steps

    def _step(self) -> None:
        state = self.store.state
        if state is DiskState.CONSISTENT:
            self.chance.choices((self._commit, self._sync, self._hand_over, self._copy), (12, 8, 1, 1))[0]()
        elif self._given:
            if self.chance.random() < 0.5:
                self._first_write = len(self.log.actions) if self._first_write is None else self._first_write
                self.volumes["xvda"].write(0, self.chance.randbytes(SECTOR))
        elif state is DiskState.IN_USE:
            self._hand_over()
        elif self.store.undo is not UndoState.NONE and state is DiskState.INCONSISTENT and self.chance.random() < 0.25:
            self._roll_back()
        else:
            self._copy()

    def _commit(self) -> None:
        """Commit an epoch, which may be an earlier one that was given up, too."""
        for given_up in self.chance.choice(((False,), (True, False))):
            self.epoch = self.epoch._replace(number=self.epoch.number + 1)
            writes = [*self._missing(), *self._writes()]
            try:
                try:
                    self.store.admit(writes)
                except JournalFullError:
                    self._sync()
                    self.store.admit(writes)
            except TooLargeError:
                self._begin_copy(None)
                self._lay(writes, None)
                self._finish()
                return
            except DiskFailedError:
                self._copy()  # these writes were not taken, and only a copy brings them again
                return
            self._resynced = True
            if not given_up:
                self._remember()
                self.store.commit(self.epoch)

    def _sync(self) -> None:
        self._call(self.store.sync, DiskState.CONSISTENT)

    def _hand_over(self) -> None:
        self._call(self.store.hand_over, DiskState.IN_USE)
        self._given = True

    def _roll_back(self) -> None:
        """Recover the volumes as a forced failover does."""
        consistent = self.store.undo is UndoState.ACTIVE
        self._call(self.store.roll_back, DiskState.CONSISTENT if consistent else DiskState.IN_USE)
        self._resynced = False
        if consistent and self._contents(self.volumes) != self.was[self.store.synced]:
            raise WrongDisksError(f"rolled back, and not epoch {self.store.synced}")
        self._given = not consistent

    def _copy(self) -> None:
        """Copy what the store's resume point does not cover, while the guest writes. Some copies are interrupted."""
        self.epoch = EpochId(self.epoch.term + self.chance.randrange(2), self.epoch.number + 1)
        self.store.forget()
        self._session += 1
        there = self.store.resume
        self.resumed += bool(there and there.known)
        point = ResumePoint(self._session, there.spans if there else (Span(len(REGIONS), 0),))
        missing = self._to_send(point)
        if self.store.state is not DiskState.INCONSISTENT:
            self._begin_copy(point)
        while missing:
            count = self.chance.randint(1, len(REGIONS))
            copied = [
                Write(disk, at, SECTOR, bytes(self.disks[disk][at : at + SECTOR])) for disk, at in missing[:count]
            ]
            self._written.update(dict.fromkeys(missing[:count], self._open))
            del missing[:count]
            self._lay([*copied, *self._writes()], point)
            point = point.advanced(REGIONS.index(missing[0]) if missing else len(REGIONS), self._open)
            self._open += 1
            if self.chance.random() < 0.2:
                return
        self._finish()

    def _to_send(self, point: ResumePoint | None) -> list[tuple[str, int]]:
        """Return the regions that a primary sends after this resume point."""
        spans = point.spans if point else (Span(len(REGIONS), 0),)
        return [
            region
            for number, region in enumerate(REGIONS)
            if self._written[region] > next(span.closed for span in spans if number < span.end)
        ]

    def _begin_copy(self, point: ResumePoint | None) -> None:
        try:
            self._call(lambda: self.store.copy(point), DiskState.INCONSISTENT)
        except DiskFailedError as error:
            raise SessionFailedError from error

    def _lay(self, writes: list[Write], point: ResumePoint | None) -> None:
        if self.chance.random() < 0.3:
            self.store.sync()
        try:
            self.store.lay(writes, point)
        except JournalFullError:
            self.store.sync()
            self.store.lay(writes, point)

    def _finish(self) -> None:
        self._remember()
        self._resynced = True
        self._call(lambda: self.store.finish(self.epoch), DiskState.CONSISTENT)

    def _remember(self) -> None:
        self.was[self.epoch] = {disk: bytes(content) for disk, content in self.disks.items()}

    def _call(self, call: Callable[[], object], state: DiskState) -> None:
        """Make a call after which the disks are in `state`. Until it returns, also after an error, what was before may
        be so, too.
        """
        last = self.promises[-1]
        self.promises.append(last._replace(at=len(self.log.actions), states=last.states | {state}))
        call()
        self.promises.append(self._promise(state, bootable=last.bootable))

    def _promise(self, state: DiskState, *, bootable: bool = False) -> Promise:
        """Return what holds now that the store is in `state`."""
        bootable = bootable or state is DiskState.CONSISTENT or self.store.undo is not UndoState.NONE
        states = {state}
        if state is DiskState.IN_USE and self.store.undo is UndoState.OVERFLOWED:
            states = {DiskState.INCONSISTENT}  # a mixture must never be taken up as an epoch
        return Promise(len(self.log.actions), frozenset(states), self.store.synced, bootable)

    def _missing(self) -> Iterator[Write]:
        """Yield what the guest has written since the epoch that the store took up, as the primary's bitmap has it."""
        if self._resynced:
            return
        for disk, content in self.disks.items():
            for at in range(0, len(content), SECTOR):
                data = bytes(content[at : at + SECTOR])
                if data != self.was[self.store.synced][disk][at : at + SECTOR]:
                    yield Write(disk, at, SECTOR, data)

    def _writes(self) -> Iterator[Write]:
        """Make the guest write to its disks, and yield the writes."""
        for _ in range(self.chance.randrange(5)):
            disk = self.chance.choice([*DISKS])
            length = self.chance.randint(1, 6) * SECTOR
            offset = self.chance.randrange(0, DISKS[disk] - length + 1, SECTOR)
            self._stamp += 1
            data = struct.pack("<Q", self._stamp) * (length // 8) if self.chance.random() < 0.8 else None
            self.disks[disk][offset : offset + length] = data or bytes(length)
            self._written.update({(disk, at): self._open for at in range(offset, offset + length, SECTOR)})
            yield Write(disk, offset, length, data)
