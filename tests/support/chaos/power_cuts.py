"""A model of repeated power cuts under a real DiskStore.

A PowerCutScenario runs one guest's disks through many runs of the store. In each run the store recovers the previous
run's state, and continues with random epochs, resyncs, rollbacks and failovers, some of which merge a disk overlay. At
a random write or sync, the power is cut or only the process is killed. A power cut keeps or loses each unsynced sector
at random. The scenario independently tracks the contents of the guest's disks at each epoch, and what the store has
guaranteed.

Whenever the store recovers an interrupted resync, the scenario checks the resume point against the volumes, and rolls
back a clone of the files to check the undo log.

A ColoPowerCutScenario does the same for the overlay log.
"""

from __future__ import annotations

import errno
import os
import struct
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from random import Random
from typing import NamedTuple, TypeAlias

from checkpointd.devices.block.journal_superblock import AREAS, BLOCK, DiskState, EpochId, UndoState
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.native.extents import Runs
from checkpointd.secondary.disk import DirectFile, DiskFailedError, DiskStore, JournalFullError, TooLargeError, Write
from checkpointd.secondary.disk.files import File
from checkpointd.wire.frames import BytesLike
from checkpointd.wire.resync_state import ResumePoint, Span

SECTOR = 512  # bytes; a power cut leaves each sector old or new
DISKS = {"xvda": 16 * SECTOR, "xvdb": 8 * SECTOR}
JOURNAL = "journal"
UNDO = "undo"
OVERLAY = "overlay"
SPOOL = "spool"
# Most epochs fit a journal area, and most resyncs fit the undo log, but not all.
SIZES = {JOURNAL: AREAS + 2 * 2 * BLOCK, UNDO: 5 * BLOCK, SPOOL: 6 * BLOCK, **DISKS}
# The model's regions, for resume points, are sectors: (disk, offset).
REGIONS = [(disk, at) for disk, size in DISKS.items() for at in range(0, size, SECTOR)]
RUNS = 10  # per scenario
KILLS = 0.5  # share of runs that end with a kill instead of a power cut
MERGES = 0.25  # share of runs with consistent disks that end with the merge of a disk overlay
SPOOLS = 0.25  # share of parts that are spooled although they may fit the journal
ERRORS = (errno.EIO, errno.ENOSPC)

Contents: TypeAlias = dict[str, bytearray]


class MemoryFile:
    """A volume or journal in memory."""

    def __init__(self, name: str, content: bytearray) -> None:
        self.name, self.size, self.sector = name, len(content), SECTOR
        self._content = content

    def read(self, offset: int, length: int) -> bytes:
        return bytes(self._content[offset : offset + length])

    def read_scattered(self, extents: Sequence[tuple[int, int]], depth: int) -> list[bytes | None]:
        return [self.read(*extent) for extent in extents]

    def write(self, offset: int, data: BytesLike) -> None:
        self._content[offset : offset + len(data)] = data

    def write_scattered(self, runs: Runs) -> None:
        for write in runs.each():
            self.write(*write)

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
    """Return a factory that writes the contents to real files."""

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
    sync_failed: bool = False  # a write whose sync has failed: no later sync of this process covers it


@dataclass
class Log:
    """The writes and syncs since the last power cut, in order."""

    rng: Random
    errors: float = 0.0  # share of calls that fail
    skip_sync: str = ""  # planted bug: this kind of sync is skipped (LoggedFile)
    actions: list[Action] = field(default_factory=list)

    def kill(self, at: int) -> None:
        """Drop all but the first `at` actions, because the store's process was killed there."""
        del self.actions[at:]
        for action in self.actions:
            # With direct I/O the device keeps what it has accepted, even after a failed sync. The next process can
            # sync it.
            action.sync_failed = False

    def cut(self, contents: Contents, at: int, kept: float) -> Contents:
        """Return the disks' contents after a power cut that follows the first `at` actions.

        `kept` is the share of unsynced sectors that survive.
        """
        after = {name: bytearray(content) for name, content in contents.items()}
        synced = {action.file: place for place, action in enumerate(self.actions[:at]) if action.data is None}
        for place, action in enumerate(self.actions[:at]):
            if action.data is None:
                continue
            certain = place < synced.get(action.file, 0) and not action.sync_failed
            for start in range(0, len(action.data), SECTOR):
                if certain or self.rng.random() < kept:
                    offset = action.offset + start
                    after[action.file][offset : offset + SECTOR] = action.data[start : start + SECTOR]
        return after


class LoggedFile:
    """Logs the writes and syncs of a file, and injects errors."""

    def __init__(self, name: str, file: File, log: Log) -> None:
        self.name, self.size, self.sector = name, file.size, SECTOR
        self.read, self.read_scattered, self.close = file.read, file.read_scattered, file.close
        self._file, self._log = file, log
        # What the next sync covers: the last write, or the writes of an earlier process.
        self._kind = {JOURNAL: "left", UNDO: "undo", OVERLAY: OVERLAY, SPOOL: SPOOL}.get(name, "volume")
        self.limit = file.size  # of the undo log

    def clear(self) -> None:
        """Lose the content of the undo log, as a truncation does."""
        if self.read(0, self.size) != bytes(self.size):
            self.write(0, bytes(self.size))

    def punch_hole(self, offset: int, length: int) -> None:
        self.write(offset, bytes(length))

    def write(self, offset: int, data: BytesLike) -> None:
        if self.name == SPOOL and offset + len(data) > self.size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if self.name == JOURNAL:
            self._kind = "mark" if offset < AREAS else "batch"
        fails = self._fails()
        data = bytes(data)[: len(data) // 2 // SECTOR * SECTOR if fails else None]
        self._file.write(offset, data)
        self._log.actions.append(Action(self.name, offset, data))
        if fails:
            raise OSError(fails, os.strerror(fails))

    def write_scattered(self, runs: Runs) -> None:
        for write in reversed([*runs.each()]):  # the store must not depend on their order
            self.write(*write)

    def sync(self) -> None:
        if self._kind == self._log.skip_sync:
            return
        if fails := self._fails():
            for action in reversed(self._log.actions):
                if action.file == self.name:
                    if action.data is None:
                        break
                    action.sync_failed = True
            raise OSError(fails, os.strerror(fails))
        self._file.sync()
        self._log.actions.append(Action(self.name))

    def _fails(self) -> int:
        rng = self._log.rng
        return rng.choice(ERRORS) if self._log.errors and rng.random() < self._log.errors else 0


class Guarantee(NamedTuple):
    """The states that a power cut may leave, from one action onwards."""

    at: int  # number of preceding actions
    states: frozenset[DiskState]
    least: EpochId  # if consistent, or after a rollback: this epoch or a later one
    bootable: bool = False  # if inconsistent: there is an undo log, or the store reports that it has overflowed


@dataclass
class Merge:
    """A merge of a disk overlay."""

    epoch: EpochId  # which the journal names before and after it
    stages: list[dict[str, bytes]]  # the contents that may be recovered: before the merge, and after each layer
    recorded: int  # number of actions before the merged regions were recorded
    completed: int | None = None  # number of actions before the merge returned

    def cut(self, at: int) -> Merge:
        """Return the merge with the stages that a power cut after `at` actions may leave."""
        completed = self.completed is not None and at >= self.completed
        return replace(
            self, stages=self.stages[-1:] if completed else self.stages if at > self.recorded else self.stages[:1]
        )


class DiskGuaranteeError(AssertionError):
    """The recovered disks violate the store's guarantees."""


class SessionFailedError(Exception):
    """A resync could not start, so the secondary closes the store."""


class PowerCutScenario:
    """One guest's disks. `seed` determines all events. `files` creates files from the disks' contents."""

    def __init__(
        self,
        seed: int,
        files: Callable[[Contents], dict[str, File]] = in_memory,
        *,
        errors: float = 0.0,
        skip_sync: str = "",
        exchanges: float = 0.0,
    ) -> None:
        """`exchanges`: share of runs before which a volume is replaced by a blank or a foreign one."""
        self.rng = Random(seed)
        self.exchanges = exchanges
        self.errors, self.skip_sync, self._make = errors, skip_sync, files
        self.disks = {disk: bytearray(self.rng.randbytes(size)) for disk, size in DISKS.items()}  # the guest's own
        self.was: dict[EpochId, dict[str, bytes]] = {}  # their contents at each epoch
        self.epoch = EpochId(1, 0)
        self.cuts = 0  # power cuts so far
        # How often the store recovered each state, and whether no guest had written to the disks.
        self.seen: Counter[tuple[DiskState, bool]] = Counter()
        self.undone: Counter[UndoState] = Counter()  # how often it recovered a resync with each state of the undo log
        self.resumed = 0  # resyncs that continued at a resume point
        self.merges: Counter[int] = Counter()  # how often it recovered an interrupted merge with so many layers applied
        self._merge: Merge | None = None  # the one that has ended this run
        self._earlier_merge: Merge | None = None  # the last one before this run
        self._stamp = 0
        self._written = dict.fromkeys(REGIONS, 1)  # the write log: its last epoch that wrote to each region
        self._open = 2  # the write log's open epoch
        self._session = 0

    def play(self, runs: int = RUNS) -> None:
        """Simulate several runs, each ending with a power cut or a kill. Raises DiskGuaranteeError."""
        contents = {name: bytearray(size) for name, size in SIZES.items()}  # after the last power cut
        self.log = Log(self.rng, skip_sync=self.skip_sync)  # since then
        guarantee = Guarantee(0, frozenset({DiskState.UNKNOWN}), EpochId(0, 0))
        untouched = True  # no guest has written to the volumes since their hand-over
        for _ in range(runs):
            if self.exchanges and self.rng.random() < self.exchanges:
                disk = self.rng.choice([*DISKS])
                size = DISKS[disk]
                content = self.rng.choice((bytes(size), self.rng.randbytes(size)))
                self.log.actions += [Action(disk, 0, content), Action(disk)]
            begin = len(self.log.actions)
            there = self._make(self.log.cut(contents, begin, kept=1.0))
            files = {name: LoggedFile(name, file, self.log) for name, file in there.items()}
            try:
                self._run_store(files, guarantee._replace(at=begin), untouched=untouched)
            finally:
                for file in files.values():
                    file.close()
            at = self._end(begin)
            # The guarantee after the last completed call, or else the one that holds during a call.
            guarantee = next((each for each in self.guarantees if each.at == at), None) or next(
                each for each in reversed(self.guarantees) if each.at < at
            )
            if at >= self.guarantees[1].at:  # only after the store has recovered the disks
                untouched = self._first_write is None or at <= self._first_write
                if self._merge:
                    self._earlier_merge = self._merge.cut(at)
                elif self._earlier_merge and self._recovered_merge:
                    self._earlier_merge.stages = [self.was[self._earlier_merge.epoch]]
            if self.rng.random() < KILLS:
                self.log.kill(at)
            else:
                self.cuts += 1
                contents = self.log.cut(contents, at, self.rng.choice((0.0, 0.1, 0.5, 0.9, 1.0)))
                self.log = Log(self.rng, skip_sync=self.skip_sync)

    def _end(self, begin: int) -> int:
        """Choose after how many actions this run ends: often just before a sync, when most can be lost."""
        syncs = [at for at in range(begin, len(self.log.actions)) if self.log.actions[at].data is None]
        if syncs and self.rng.random() < 0.5:
            return self.rng.choice(syncs)
        return self.rng.randint(begin, len(self.log.actions))

    def _run_store(self, files: dict[str, LoggedFile], guarantee: Guarantee, *, untouched: bool) -> None:
        """Recover the disks, check them, and perform some random steps."""
        self.volumes = {disk: files[disk] for disk in DISKS}
        self._merge, self._recovered_merge = None, False
        self._resynced = False  # the store has received what it lost at the end of the previous run
        self.log.errors = 0.0
        if not untouched:  # this host is the former primary now
            self.was[EpochId(0, 0)] = self._contents(self.volumes)
            guarantee = guarantee._replace(least=EpochId(0, 0))
        self.store = DiskStore(
            files[JOURNAL], self.volumes, files[UNDO], spool_file=files[SPOOL], untouched=untouched, booted=True
        )
        self._check(guarantee, untouched=untouched)
        self._changed = self.store.synced  # the last epoch of this run that has writes
        if self.store.state is DiskState.INCONSISTENT:
            self._check_copy(files, guarantee)
        self._first_write: int | None = None  # actions before a guest wrote to its volumes; None: none did
        self._handed_over = False  # the volumes were handed over in this run
        if (
            not untouched
        ):  # the store may have written its first superblock, which makes any later start an ordinary one
            guarantee = guarantee._replace(states=guarantee.states | {DiskState.INCONSISTENT})
        recovered = self._guarantee(self.store.state)
        if self.store.mismatch:  # the superblock stays, and the next exchange may bring an equal volume back
            recovered = recovered._replace(states=recovered.states | guarantee.states)
        self.guarantees = [guarantee, recovered]
        self.log.errors = self.errors
        with suppress(SessionFailedError):
            for _ in range(self.rng.choice((0, 2, 6, 12))):
                with suppress(DiskFailedError, OSError):  # OSError: the guest's own write
                    self._step()
            if self.store.state is DiskState.CONSISTENT and self.rng.random() < MERGES:
                with suppress(DiskFailedError, OSError):
                    self._fail_over_to_secondary_vm()

    def _check(self, guarantee: Guarantee, *, untouched: bool) -> None:
        """Check the recovered state against the guarantee."""
        store = self.store
        self.seen[store.state, untouched] += 1
        left = {DiskState.IN_USE: DiskState.CONSISTENT if untouched else DiskState.INCONSISTENT}
        if store.mismatch and not self.exchanges:
            raise DiskGuaranteeError("wrongly detected as exchanged")
        if not store.mismatch and store.state not in {left.get(state, state) for state in guarantee.states}:
            raise DiskGuaranteeError(f"{store.state}, after {set(guarantee.states)}")
        written = {action.file for action in self.log.actions[guarantee.at :] if action.data}
        if (store.mismatch or not untouched) and written & DISKS.keys():
            raise DiskGuaranteeError("wrote to foreign volumes, or to volumes on which a guest has run")
        if store.state is DiskState.CONSISTENT and store.synced < guarantee.least:
            raise DiskGuaranteeError(f"{store.synced}, and {guarantee.least} was synced")
        merge = self._earlier_merge
        if store.state is DiskState.CONSISTENT and merge and merge.epoch == store.synced:
            found = self._contents(self.volumes)
            if found not in merge.stages:
                raise DiskGuaranteeError(f"not epoch {store.synced} with whole layers of its recorded overlay")
            self.merges[merge.stages.index(found)] += len(merge.stages) > 1
            self.was[store.synced], self._recovered_merge = found, True  # the next resync covers the merged regions
        if store.state is DiskState.CONSISTENT and self._contents(self.volumes) != self.was[store.synced]:
            raise DiskGuaranteeError(f"not epoch {store.synced}")

    def _check_copy(self, files: Mapping[str, File], guarantee: Guarantee) -> None:
        """Check the resume point and the undo log of an interrupted resync."""
        store = self.store
        self.undone[store.undo] += 1
        missing = self._to_send(store.resume)
        for disk, at in REGIONS:
            if (disk, at) not in missing and self.volumes[disk].read(at, SECTOR) != self.disks[disk][at : at + SECTOR]:
                raise DiskGuaranteeError(f"the resume point omits byte {at} of {disk}, which differs")
        if store.undo is UndoState.NONE and guarantee.bootable and not self.exchanges:
            raise DiskGuaranteeError("the consistent state was overwritten without an undo log")
        if store.undo is UndoState.ACTIVE:
            clone = in_memory({name: bytearray(content) for name, content in self._contents(files).items()})
            volumes = {disk: clone[disk] for disk in DISKS}
            undo = LoggedFile(UNDO, clone[UNDO], Log(self.rng))
            other = DiskStore(clone[JOURNAL], volumes, undo, untouched=True)
            if not other.roll_back():
                raise DiskGuaranteeError(f"no rollback: {other.undo_lost}")
            if other.synced < guarantee.least or self._contents(volumes) != self.was[other.synced]:
                raise DiskGuaranteeError(f"rolled back, and not epoch {other.synced} or older than {guarantee.least}")

    def _contents(self, files: Mapping[str, File]) -> dict[str, bytes]:
        return {name: file.read(0, file.size) for name, file in files.items()}

    # ------------------------------------------------------------ steps

    def _step(self) -> None:
        state = self.store.state
        if state is DiskState.CONSISTENT:
            steps = self._commit, self._write_ahead, self._sync, self._hand_over, self._copy
            self.rng.choices(steps, (12, 6, 6, 1, 1))[0]()
        elif self._handed_over:
            if self.rng.random() < 0.5:
                self._first_write = len(self.log.actions) if self._first_write is None else self._first_write
                self.volumes["xvda"].write(0, self.rng.randbytes(SECTOR))
        elif state is DiskState.IN_USE:
            self._hand_over()
        elif self.store.undo is not UndoState.NONE and state is DiskState.INCONSISTENT and self.rng.random() < 0.25:
            self._roll_back()
        else:
            self._copy()

    def _commit(self) -> None:
        """Commit an epoch, sometimes after an aborted one."""
        for aborted in self.rng.choice(((False,), (True, False))):
            self.epoch = self.epoch._replace(number=self.epoch.number + 1)
            writes = [*self._missing(), *self._writes()]
            try:
                self._admit(WriteSet(writes))
            except TooLargeError:
                self._begin_copy(None)
                self._lay(writes, None)
                self._finish()
                return
            except DiskFailedError:
                self._copy()  # these writes were rejected, and only a resync sends them again
                return
            self._resynced = True
            if not aborted:
                self._remember()
                if self.store.commit_needs_journal:
                    self._changed = self.epoch
                self.store.commit(self.epoch)
            elif self.rng.random() < SPOOLS:  # this frees earlier records of the spool file, and keeps later ones
                self._sync()

    def _admit(self, writes: WriteSet) -> None:
        if self.rng.random() < SPOOLS:
            self.store.spool(writes)
        else:
            self.store.admit(writes)

    def _write_ahead(self) -> None:
        """An ack follows, so no later power cut may leave an earlier content of the disks."""
        if self.store.write_ahead():
            self.guarantees.append(self.guarantees[-1]._replace(at=len(self.log.actions), least=self._changed))

    def _sync(self) -> None:
        self._call(self.store.sync, DiskState.CONSISTENT)

    def _hand_over(self) -> None:
        self._call(self.store.hand_over, DiskState.IN_USE)
        self._handed_over = True

    def _fail_over_to_secondary_vm(self) -> None:
        """Write to an overlay, sometimes more than the journal holds, and merge it. Errors are retried twice."""
        store, overlay = self.store, self.store.overlay()
        before = self.was[store.committed]
        expected = {disk: bytearray(content) for disk, content in before.items()}
        overlay.unblock()
        for _ in range(self.rng.randrange(12)):
            write = self._random_write(expected)
            overlay.write(write.disk, write.offset, write.length, None if write.data is None else bytes(write.data))
        if {disk: overlay.read(disk, 0, size) for disk, size in DISKS.items()} != expected:
            raise DiskGuaranteeError(f"the overlay is not epoch {store.committed} with the secondary VM's writes")

        def will_merge(layers: list[WriteSet]) -> None:
            if self._merge is None:
                stages = [before]
                for layer in layers:
                    stages.append({disk: bytes(layer.overlaid(disk, content)) for disk, content in stages[-1].items()})
                self._merge = Merge(store.synced, stages, len(self.log.actions))

        merge = partial(self._call, partial(store.merge, overlay, will_merge), DiskState.CONSISTENT)
        for _ in range(2):
            with suppress(DiskFailedError):
                merge()
        merge()
        if self._contents(self.volumes) != expected:
            raise DiskGuaranteeError("the volumes differ from the secondary VM's disks")
        if self._merge:
            self._merge.completed = len(self.log.actions)
        self._hand_over()
        for _ in range(self.rng.choice((0, 20))):  # the promoted guest may write
            self._step()

    def _roll_back(self) -> None:
        """Recover the volumes as a forced failover does."""
        consistent = self.store.undo is UndoState.ACTIVE
        self._call(self.store.roll_back, DiskState.CONSISTENT if consistent else DiskState.IN_USE)
        self._resynced = False
        if consistent and self._contents(self.volumes) != self.was[self.store.synced]:
            raise DiskGuaranteeError(f"rolled back, and not epoch {self.store.synced}")
        self._handed_over = not consistent

    def _copy(self) -> None:
        """Resync what the resume point does not cover, while the guest writes. Some resyncs are interrupted."""
        self.epoch = EpochId(self.epoch.term + self.rng.randrange(2), self.epoch.number + 1)
        self.store.discard_admitted()
        self._session += 1
        there = self.store.resume
        self.resumed += bool(there and there.known)
        point = ResumePoint(self._session, there.spans if there else (Span(len(REGIONS), 0),))
        missing = self._to_send(point)
        if self.store.state is not DiskState.INCONSISTENT:
            self._begin_copy(point)
        while missing:
            count = self.rng.randint(1, len(REGIONS))
            copied = [
                Write(disk, at, SECTOR, bytes(self.disks[disk][at : at + SECTOR])) for disk, at in missing[:count]
            ]
            self._written.update(dict.fromkeys(missing[:count], self._open))
            del missing[:count]
            self._lay([*copied, *self._writes()], point)
            point = point.advanced(REGIONS.index(missing[0]) if missing else len(REGIONS), self._open)
            self._open += 1
            if self.rng.random() < 0.2:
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
            self._call(lambda: self.store.begin_resync(point), DiskState.INCONSISTENT)
        except DiskFailedError as error:
            raise SessionFailedError from error

    def _lay(self, writes: list[Write], point: ResumePoint | None) -> None:
        if self.rng.random() < 0.3:
            self.store.sync()
        try:
            self.store.queue_resync(WriteSet(writes), point)
        except JournalFullError:
            self.store.sync()
            self.store.queue_resync(WriteSet(writes), point)

    def _finish(self) -> None:
        self._remember()
        self._resynced = True
        self._call(lambda: self.store.finish_resync(self.epoch), DiskState.CONSISTENT)

    def _remember(self) -> None:
        self.was[self.epoch] = {disk: bytes(content) for disk, content in self.disks.items()}

    def _call(self, call: Callable[[], object], state: DiskState) -> None:
        """Make a call that moves the disks to `state`. Until it succeeds, the previous states are also allowed."""
        last = self.guarantees[-1]
        self.guarantees.append(last._replace(at=len(self.log.actions), states=last.states | {state}))
        call()
        self._changed = self.store.synced
        self.guarantees.append(self._guarantee(state, bootable=last.bootable))

    def _guarantee(self, state: DiskState, *, bootable: bool = False) -> Guarantee:
        """Return the guarantee that holds once the store is in `state`."""
        bootable = bootable or state is DiskState.CONSISTENT or self.store.undo is not UndoState.NONE
        states = {state}
        if state is DiskState.IN_USE and self.store.undo is UndoState.OVERFLOWED:
            states = {DiskState.INCONSISTENT}  # a mixture must never be recovered as an epoch
        return Guarantee(len(self.log.actions), frozenset(states), self.store.synced, bootable)

    def _missing(self) -> Iterator[Write]:
        """Yield the guest's writes since the recovered epoch, as the primary's bitmap would."""
        if self._resynced:
            return
        for disk, content in self.disks.items():
            for at in range(0, len(content), SECTOR):
                data = bytes(content[at : at + SECTOR])
                if data != self.was[self.store.synced][disk][at : at + SECTOR]:
                    yield Write(disk, at, SECTOR, data)

    def _writes(self) -> Iterator[Write]:
        """Make the guest write to its disks, and yield the writes."""
        for _ in range(self.rng.randrange(5)):
            write = self._random_write(self.disks)
            sectors = range(write.offset, write.offset + write.length, SECTOR)
            self._written.update({(write.disk, at): self._open for at in sectors})
            yield write

    def _random_write(self, disks: Contents) -> Write:
        """Apply a random write to these disks, and return it."""
        disk = self.rng.choice([*DISKS])
        length = self.rng.randint(1, 6) * SECTOR
        offset = self.rng.randrange(0, DISKS[disk] - length + 1, SECTOR)
        self._stamp += 1
        data = struct.pack("<Q", self._stamp) * (length // 8) if self.rng.random() < 0.8 else None
        disks[disk][offset : offset + length] = data or bytes(length)
        return Write(disk, offset, length, data)


class ColoPowerCutScenario:
    """One guest's disks in COLO mode. After each power cut or kill, a boot from a clone of the files must find the last
    state that was acknowledged, or a later one. Checkpoints and output acks acknowledge states.
    """

    def __init__(self, seed: int, *, errors: float = 0.0, skip_sync: str = "") -> None:
        self.rng = Random(seed)
        self.errors, self.skip_sync = errors, skip_sync
        self.merged: Counter[DiskState] = Counter()  # how often a boot from each state has needed the overlay log
        self._epoch = EpochId(1, 1)

    def play(self, runs: int = RUNS) -> None:
        """Simulate several runs, each ending with a power cut or a kill. Raises DiskGuaranteeError."""
        sizes = {JOURNAL: AREAS + 2 * 8 * BLOCK, UNDO: 16 * BLOCK, OVERLAY: 24 * BLOCK, **DISKS}
        contents = {name: bytearray(size) for name, size in sizes.items()}
        self.log = Log(self.rng)
        first, _ = self._open(contents, self.log)
        first.begin_resync()
        first.finish_resync(self._epoch)
        # The states that a boot may find, oldest first, each with the number of actions before its confirmation.
        self._confirmed = [(0, {disk: contents[disk] for disk in DISKS})]
        for _ in range(runs):
            begin = len(self.log.actions)
            self._durable = [(begin, 0)]  # from so many actions on, no state before this index
            self._run(self.log.cut(contents, begin, kept=1.0))
            end = len(self.log.actions)
            for at in range(begin, end + 1):
                if at == end or self.log.actions[at].data is None:  # most can be lost just before a sync
                    self._check_boot(self.log.cut(contents, at, self.rng.choice((0.0, 0.5, 0.9))), self._allowed(at))
            at = self.rng.choice((end, self.rng.randint(begin, end)))
            self._confirmed = [(0, state) for state in self._allowed(at)]
            if self.rng.random() < KILLS:
                self.log.kill(at)
            else:
                contents, self.log = self.log.cut(contents, at, self.rng.choice((0.0, 0.5, 0.9))), Log(self.rng)

    def _allowed(self, at: int) -> list[Contents]:
        """Return the states that a boot may find after the first `at` actions."""
        least = max(index for since, index in self._durable if since <= at)
        return [state for since, state in self._confirmed[least:] if since <= at]

    def _open(self, contents: Contents, log: Log) -> tuple[DiskStore, dict[str, LoggedFile]]:
        files = {name: LoggedFile(name, file, log) for name, file in in_memory(contents).items()}
        volumes = {disk: files[disk] for disk in DISKS}
        return DiskStore(files[JOURNAL], volumes, files[UNDO], files[OVERLAY], untouched=True), volumes

    def _check_boot(self, contents: Contents, allowed: list[Contents]) -> None:
        store, volumes = self._open(contents, Log(self.rng))
        state = store.state
        if state is DiskState.INCONSISTENT and not store.roll_back():
            raise DiskGuaranteeError(f"no rollback: {store.undo_lost}")
        self.merged[state] += store.merge_log(lambda _: None)
        found = {disk: bytearray(volume.read(0, volume.size)) for disk, volume in volumes.items()}
        if found not in allowed:
            raise DiskGuaranteeError("the disks miss confirmed writes, or have those of an obsolete secondary VM")

    def _run(self, contents: Contents) -> None:
        self.log.errors, self.log.skip_sync = 0.0, self.skip_sync
        store = self.store = self._open(contents, self.log)[0]
        if store.state is DiskState.INCONSISTENT:
            store.roll_back()
        self._overlay = store.overlay()
        self._base = {disk: store.read_committed(disk, 0, size) for disk, size in DISKS.items()}
        self._vm: Contents | None = None  # its disks; None: this run has no checkpoint yet
        self.log.errors = self.errors
        for _ in range(self.rng.choice((0, 3, 12))):
            with suppress(DiskFailedError):
                self.rng.choices((self._checkpoint, self._output_ack, self._sync), (2, 4, 4))[0]()
        with suppress(DiskFailedError):
            self.rng.choice((self._sync, self._resync, self._fail_over))()

    def _write(self, disks: Contents, count: int) -> tuple[Contents, list[Write]]:
        """Return the disks after some random writes, and those writes."""
        disks, writes = {disk: bytearray(content) for disk, content in disks.items()}, []
        for disk in self.rng.choices([*DISKS], k=count):
            length = self.rng.randint(1, 4) * SECTOR
            offset = self.rng.randrange(0, DISKS[disk] - length + 1, SECTOR)
            data = self.rng.randbytes(length) if self.rng.random() < 0.8 else None
            disks[disk][offset : offset + length] = data or bytes(length)
            writes.append(Write(disk, offset, length, data))
        return disks, writes

    def _checkpoint(self) -> None:
        """The primary VM has written other data than the secondary VM, or none. Epoch numbers may repeat."""
        self._base, writes = self._write(self._base, self.rng.choice((0, 2)))
        self._epoch = EpochId(1, self._epoch.number + self.rng.randrange(2))
        self.store.admit(WriteSet(writes))
        needs_journal = self.store.commit_needs_journal or not self.store.is_durable
        self.store.commit(self._epoch)
        self._confirmed.append((len(self.log.actions), self._base))
        self._overlay.write("xvda", 0, SECTOR, self.rng.randbytes(SECTOR))  # the obsolete VM runs until its rollback
        self._vm = self._base
        if not needs_journal or self.store.write_ahead():
            self._now_durable()

    def _output_ack(self) -> None:
        if self._vm is None:
            return
        if self._vm is self._base:
            self._overlay.drop()
        self._vm, writes = self._write(self._vm, self.rng.randrange(4))
        for disk, offset, length, data in writes:
            self._overlay.write(disk, offset, length, None if data is None else bytes(data))
        self._confirmed.append((len(self.log.actions), self._vm))
        if self.store.log_overlay(self._overlay):
            self._now_durable()

    def _sync(self) -> None:
        self.store.sync(final=self.rng.random() < 0.2)

    def _resync(self) -> None:
        self.log.errors = 0.0  # an error abandons the undo log, which PowerCutScenario covers
        disks, writes = self._write(self._base, 2)
        self.store.begin_resync()
        self.store.queue_resync(WriteSet(writes))
        self.store.sync()
        if self.rng.random() < 0.5:
            self._confirmed.append((len(self.log.actions), disks))
            self.store.finish_resync(self._epoch)
            self._now_durable()

    def _fail_over(self) -> None:
        if self._vm is None:
            self.store.merge_log(lambda _: None)
        elif self._vm is not self._base:
            self._overlay.close()  # the VM has ended
            self.store.merge(self._overlay, lambda _: None)
            self._now_durable()
        self.store.hand_over()

    def _now_durable(self) -> None:
        self._durable.append((len(self.log.actions), len(self._confirmed) - 1))
