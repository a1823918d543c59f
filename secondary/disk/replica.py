"""One guest's disks on the standby's host, beside the replica of its memory.

Both are always of the same epoch: the replica's thread admits and commits the writes of a part together with its pages.
Another thread brings what is committed to the volumes, by sync(), and no ack waits for that as long as the journal has
room.

A copy that fits the journal leaves the volumes at their old epoch until it is whole. A larger one is written to the
volumes as it comes. The replica of the memory is dropped first, and an undo log keeps the old epoch bootable.
"""

from __future__ import annotations

import logging
import threading
from contextlib import ExitStack, closing, suppress
from typing import TYPE_CHECKING, Any

from checkpointd.block.stall import PendingCalls
from checkpointd.block.superblock import DiskState, EpochId, journal_of, read_superblock
from checkpointd.secondary.disk.baselines import Baselines
from checkpointd.secondary.disk.files import UndoFile, make_journal, open_exclusively
from checkpointd.secondary.disk.records import split
from checkpointd.secondary.disk.regions import ResyncTracker
from checkpointd.secondary.disk.store import (
    RESYNC_BUFFER,
    DiskError,
    DiskFailedError,
    DiskStore,
    JournalFullError,
    StoredDiskState,
    TooLargeError,
    scan_journal,
)
from checkpointd.secondary.disk.writes import Write
from checkpointd.secondary.receive.budget import Reservation
from checkpointd.util import failpoints
from checkpointd.util.domain import EndReason
from checkpointd.util.errors import StateError, VolumeSizeError
from checkpointd.wire.messages import IN_MEMORY, UNREADABLE, SyncedDisks

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from pathlib import Path

    from checkpointd.block.stall import Stall
    from checkpointd.secondary.disk.files import DirectFile
    from checkpointd.secondary.disk.records import UnchangedRegion
    from checkpointd.secondary.receive.budget import Budget
    from checkpointd.util.domain import DomainInfo
    from checkpointd.wire.frames import BytesLike, Digester
    from checkpointd.wire.resync_state import ResumePoint


log = logging.getLogger(__name__)


class GuestDisks:
    """The volumes and the journal of one guest. They are open from the beginning of a session until the guest is
    started here, or its replica is dropped.

    Only the replica's thread may call the methods, except those for any thread.
    """

    def __init__(
        self,
        uuid: str,
        state_dir: Path,
        area: int,
        budget: Budget,
        find: Callable[[DomainInfo], Mapping[str, Path]],
        *,
        undo_limit: int,
    ) -> None:
        """`area`: bytes of writes that the journal takes at least. `budget`: for writes that wait in memory. `find`
        returns where this host has the guest's disks, or raises HypervisorError. `undo_limit`: the largest size of the
        undo log, in bytes.
        """
        self.trouble = ""  # why the last sync() has failed; "": it has not
        # Why a region could not be read, by disk and offset, until it can be. The guest would get that error.
        self.unreadable: dict[tuple[str, int], str] = {}
        self.changed = ""  # the result of the last verify(); cleared when the volumes are closed
        self.calls = PendingCalls()  # times all I/O to the volumes and the journal
        self._volumes: Mapping[str, DirectFile] = {}  # the open volume of each disk
        self._uuid = uuid
        self._journal = journal_of(state_dir, uuid)
        self._baselines = Baselines(state_dir, uuid)
        self._area = area
        self._undo_limit = undo_limit
        self._undo_lost = ""  # the last value of DiskStore.undo_lost that was logged
        self._name = ""  # the guest's, as of the last session
        self._find = find
        self._memory = Reservation(budget)
        self._sizing = threading.Lock()  # held while `_memory` is made to fit what waits
        self._store: DiskStore | None = None  # None: nothing is open
        self._left: StoredDiskState | None = None  # None: the volumes are open, or never were a replica
        self._disks: Mapping[str, int] = {}  # the guest's, with the size of each, as of the last session
        self._paths: Mapping[str, Path] = {}  # of the volumes behind them
        self._exchanged = ""  # what the log was told of volumes that are not the right ones (DiskStore.exchanged)
        self._fits = True  # False: begin() has failed, or the volumes were closed since, so no epoch may be admitted
        self._term = self._first = self._epoch = 0  # the session's term and first epoch, and the epoch in the making
        # The highest numbers that the recorder gave to writes: of all whole epochs, and of the one in the making too.
        self._closed = self._seen = 0
        self._copied = 0  # bytes that this session's copy has written to the volumes
        self._regions = ResyncTracker({})  # the session's
        # The session's last resume point, and the last one that holds without the uncommitted writes.
        self._point: ResumePoint | None = None
        self._committed_point: ResumePoint | None = None
        self._from_nothing = False  # the volumes were no whole epoch before the copy, so it has to have all of them
        self._broken = ""  # why the session has ended; the next one is refused with that
        self._replica: int | None = None  # the committed epoch of the guest's memory that the volumes belong to
        # Set while the volumes still have to get what a guest wrote that has ended in order: how it ended.
        self._owed: EndReason | None = None
        self._given: EpochId | None = None  # the epoch of the volumes that were handed over, until the next session

    # ------------------------------------------------------------ for any thread

    def sync(self) -> bool:
        """Bring what is committed to the volumes and to stable storage. Return whether that went well: `trouble` says
        what did not, and the next call goes on there.
        """
        store = self._store
        if store is None:
            return True
        try:
            store.sync()
        except DiskFailedError as error:
            self.trouble = str(error)
            if store.state is not DiskState.CONSISTENT:
                self._broken = str(error)  # a part of the copy is missing, so only a new session helps
            return False
        self.trouble = ""
        self._fit(store)
        self._log_overflow(store)
        return True

    @property
    def resync_interrupted(self) -> bool:
        """Whether the volumes were closed during a copy. Call poll_mark() periodically then."""
        left = self._left
        return self._store is None and left is not None and left.state is DiskState.INCONSISTENT

    def poll_mark(self) -> None:
        """Update status() once a forced failover, which runs in another process, has ended the interrupted copy."""
        left = self._left
        with suppress(OSError):  # the next session reports it
            mark = read_superblock(self._journal)
            if mark is not None and mark.state is not DiskState.INCONSISTENT and self._left is left:
                self._left = StoredDiskState(mark.state, mark.epoch, mark.time, mark.undo)

    def _log_overflow(self, store: DiskStore) -> None:
        reason, logged = store.undo_lost, self._undo_lost
        self._undo_lost = reason
        if reason and reason != logged:
            log.error(
                "%s (%s): the resync of its disks can no longer be rolled back: %s. The disks on this host are "
                "inconsistent until the resync completes. Keep the primary running until then",
                self._name,
                self._uuid,
                reason,
            )

    def verify(self) -> str:
        """Check that the open volumes are still the replica: not removed, replaced, shrunk or overwritten by another
        program. Return what was found, and keep it in `changed`; "": nothing. Blocks while the storage does.
        """
        store, volumes = self._store, self._volumes
        if store is None:
            return ""

        def inspect() -> str:
            modified = [volume.name for volume in volumes.values() if volume.refresh()]
            return f"{modified[0]} was modified by another program" if modified else ""

        moved = {volume.name: found for volume in volumes.values() if not (found := volume.is_at_path())}
        try:
            problem = store.verify(inspect)
        except (DiskError, OSError) as error:
            problem = store.exchanged or f"the guest's volumes cannot be checked: {error}"
        for name, found in moved.items():
            problem = f"{name} was {'removed' if found is None else 'replaced'} while the secondary used it"
        if store is not self._store:  # closed meanwhile, so the result is obsolete
            return ""
        self.changed = problem
        return problem

    @property
    def stall(self) -> Stall | None:
        """The call to a volume or the journal that hangs, if any."""
        return self.calls.stall()

    @property
    def capacities(self) -> tuple[int, ...]:
        """The size in bytes of each disk's volume at the last verify(), in the order of DomainInfo.disks."""
        return tuple(volume.size for volume in self._volumes.values())

    @property
    def version(self) -> object:
        """A value that changes whenever the volumes are written to, opened or closed."""
        return [(volume, volume.writes) for volume in self._volumes.values()]

    def digests(self, key: Digester, disk: int, first: int, count: int) -> tuple[int, bytes]:
        """Return what some regions of a disk are, as `epoch` and `digests` of the message Regions. Takes as long as the
        disk does.
        """
        regions = self._regions
        epoch = synced.number if (synced := self.synced) else 0  # first: what is read later may have more
        found = []
        for region in range(first, first + count):
            span = regions.span(disk, region)
            digest = self._digest(key, *span) if span else IN_MEMORY
            if span:
                regions.tell(disk, region, digest)
            found.append(digest)
        return epoch, b"".join(found)

    def _digest(self, key: Digester, disk: str, offset: int, length: int) -> bytes:
        store = self._store
        try:
            content = store.read(disk, offset, length) if store else None
        except DiskError as error:
            self.unreadable[disk, offset] = f"MiB {offset >> 20} of the guest's disk {disk}: {error}"
            return UNREADABLE
        self.unreadable.pop((disk, offset), None)
        return IN_MEMORY if content is None else key.digest(content)

    @property
    def are_open(self) -> bool:
        return self._store is not None

    @property
    def paths(self) -> Mapping[str, Path]:
        """The volumes that are open, by disk."""
        return self._paths if self._store else {}

    @property
    def synced(self) -> EpochId | None:
        """The epoch that the volumes certainly are, also after a power cut; None: they are no whole epoch."""
        store = self._store
        return store.synced if store and store.state is DiskState.CONSISTENT else None

    @property
    def greeting(self) -> SyncedDisks | None:
        """What HELLO_ACK reports of the volumes, so that the primary copies only what can differ. None: the guest has
        no disks.
        """
        store, synced = self._store, self.synced
        if store is None or not self._baselines.session:
            return None
        baselines = self._baselines.current(store)
        return SyncedDisks(self._baselines.session, synced.number if synced else 0, baselines, store.resume)

    @property
    def synced_epoch(self) -> int:
        """The last epoch of the session that has changed a disk and is on stable storage; 0: there is none."""
        synced = self.synced
        return synced.number if synced and synced.term == self._term and synced.number >= self._first else 0

    def status(self) -> dict[str, Any] | None:
        """Return what `checkpointd status` shows of the guest's disks here; None: there are none."""
        store, left = self._store, self._left
        if store is not None:
            copying = store.state is not DiskState.CONSISTENT
            return {
                "state": str(store.state),
                "epoch": store.synced.number or None,
                "time": store.time or None,
                "bytes": sum(self._disks.values()),
                "copied_bytes": self._got if copying else None,
                "journal_used": store.fill,
                "undo_log": str(store.undo),
                "undo_log_bytes": store.undo_bytes,
            }
        if left is None:
            return None
        epoch, when = left.epoch.number or None, left.time or None
        return {"state": str(left.state), "epoch": epoch, "time": when, "undo_log": str(left.undo)}

    @property
    def _got(self) -> int:
        """How many bytes the session's copy has brought, or left out because they are here."""
        return sum(self._disks.values()) - self._regions.lacking if self._from_nothing else self._copied

    # ------------------------------------------------------------ a session

    def recall(self, name: str, volumes: Mapping[str, str]) -> None:
        """Find out for status() what an earlier process has left of the guest `name` on these volumes, by disk."""
        found = scan_journal(self._journal, volumes)
        if found is not None:
            self._left = found
            self._tell(name, found.exchanged)

    def _tell(self, name: str, exchanged: str) -> None:
        """Log once that volumes of the guest `name` are not the right ones; "": they are."""
        if exchanged and exchanged != self._exchanged:
            log.warning("%s (%s): %s. The guest cannot be started from its disks here", name, self._uuid, exchanged)
        self._exchanged = exchanged

    def begin(
        self,
        info: DomainInfo,
        term: int,
        first_epoch: int,
        *,
        untouched: bool = True,
        booted: bool = False,
        approve: Callable[[bool], object] = lambda exchanged: None,
    ) -> None:
        """Open the volumes for a session, unless they are open. `untouched`: only the secondary has written to them
        since the last session. `booted`: see DiskStore. `approve` is called before any volume changes, with whether one
        was found exchanged; it raises to refuse the session. Raises StateError or HypervisorError otherwise.
        """
        self._fits = False
        if self._broken:
            text, self._broken = self._broken, ""
            self.close()
            raise DiskFailedError(text)
        with self.calls.timing("the guest's volumes"):
            paths = self._find(info) if info.disks else {}  # a guest that was started anew may have other volumes
        reopen = self._store is None or not untouched or (info.disks, paths) != (self._disks, self._paths)
        if reopen:
            self.close()
            self._disks, self._paths = info.disks, paths
        if reopen and info.disks:
            store = self._store = self._open(info, paths, untouched=untouched, booted=booted)
            try:
                self._tell(info.name, store.exchanged)
                approve(store.exchanged != "")
                self._resize(store, info.disks)
            except BaseException:
                self.close()
                raise
        else:
            approve(False)
        self._term, self._first, self._epoch = term, first_epoch, 0
        self._closed = self._seen = self._copied = 0
        self._given = self._owed = None
        self.unreadable.clear()
        self._name, self._point, self._committed_point = info.name, None, None
        resume = self._store.resume if self._store else None
        self._regions = ResyncTracker(info.disks, resume.known if resume else 0)
        self._from_nothing = False
        if self._store is not None:
            self._left = None
            self._store.forget()
            self._fit(self._store)
            self._from_nothing = self._store.state is not DiskState.CONSISTENT and self._regions.lacking > 0
            self._baselines.begin(self._store, info.disks, paths, EpochId(term, first_epoch))
        self._fits = True

    def refuse(self) -> None:
        """Admit no epoch until the next begin(), because the session may not write to the volumes."""
        self._fits = False

    def admit(
        self,
        epoch: int,
        frames: Sequence[BytesLike],
        alike: Sequence[UnchangedRegion] = (),
        point: ResumePoint | None = None,
        *,
        final: bool,
        alone: bool,
    ) -> None:
        """Take in what a part has of writes, before the part is acked: afterwards its commit cannot fail. `alike`: the
        regions that the engine leaves out. `point`: the part's resume point; None: the previous one still holds.
        `alone`: there is no replica whose epoch the volumes have to keep.

        Raises JournalFullError: the same call succeeds after a sync(). TooLargeError: the same call succeeds once the
        replica is given up. DiskError: the volumes have failed, or what has come is wrong.
        """
        if not self._fits:
            raise DiskFailedError("no epoch can be taken: this host has not opened the guest's disks for it")
        store = self._store
        if store is None:
            return
        self._epoch = epoch
        if self._broken or self.changed:
            raise DiskFailedError(self._broken or self.changed)
        self._point, self._committed_point = point or self._point, self._committed_point or point
        try:
            for region in alike:
                self._regions.alike(*region, clean=self._baselines.is_clean(*region))
            if store.state is not DiskState.CONSISTENT:
                raise TooLargeError("the volumes are no whole epoch")
            if alone and not final and store.waiting > RESYNC_BUFFER and self._undo_limit >= self._area:
                raise TooLargeError("progress is kept only on the volumes, and the undo log protects the old epoch")
            self._reserve(store, sum(map(len, frames)), final=final)
            store.admit(self._writes(frames))
        except TooLargeError:
            if not alone:
                raise
            self._copy(store, frames, final=final)
        except DiskError as error:
            self._broken = str(error)
            raise
        failpoints.point("disk.admitted")

    def commit(self, epoch: int) -> None:
        """Make all that was admitted a part of the replica. sync() brings it to the volumes."""
        if self._store is not None:
            self._store.commit(EpochId(self._term, epoch))
            self._replica, self._closed = epoch, self._seen
            self._committed_point = self._point

    def _copy(self, store: DiskStore, frames: Sequence[BytesLike], *, final: bool) -> None:
        """Have a part written to the volumes, and with a final part make them a whole epoch."""
        has_room = self._fit(store, sum(map(len, frames)))
        if store.unsynced and not has_room:
            raise JournalFullError("the memory for epochs (--receive-buffer) is in use")
        try:
            writes = [*self._writes(frames)]
            if store.state is DiskState.CONSISTENT:
                store.sync()
                self._baselines.will_resync(store, self._paths)
            if store.state is not DiskState.INCONSISTENT:
                store.copy(self._committed_point)
            self._baselines.will_write(writes)
            store.lay(writes, self._point)
            if not has_room:
                store.sync()  # now, because these writes may not wait in memory
            self._copied += sum(write.length for write in writes)
            if final and not self._is_copied:
                size = sum(self._disks.values())
                raise DiskError(f"a copy of the guest's disks has ended after {self._got} of {size} bytes")
            if final:
                store.finish(EpochId(self._term, self._epoch))
                self._baselines.resynced()
                self._from_nothing = False
        except DiskError as error:
            self._broken = str(error)
            raise
        finally:
            self._fit(store)

    @property
    def _is_copied(self) -> bool:
        """Whether the volumes lack nothing that the session's copy has to have."""
        return not (self._from_nothing and self._regions.lacking)

    def _writes(self, frames: Sequence[BytesLike]) -> Iterator[Write]:
        """Yield the writes of a part. Raises DiskError if one comes too late, because its epoch is whole already."""
        names = [*self._disks]
        for frame in frames:
            for record in split(frame):
                if record.epoch <= self._closed:
                    raise DiskError(
                        f"a write to {names[record.disk]} has come after the epoch that it belongs to: its disks here "
                        "may be wrong"
                    )
                self._seen = max(self._seen, record.epoch)
                if self._from_nothing:
                    self._regions.written(record.disk, record.offset, record.length)
                yield Write(names[record.disk], record.offset, record.length, record.data)

    # ------------------------------------------------------------ memory

    def _reserve(self, store: DiskStore, more: int, *, final: bool) -> None:
        """Reserve memory for writes that have come. Raises JournalFullError if a sync() or another guest will free
        some, and TooLargeError if this guest's own copy takes it.
        """
        if self._fit(store, more):
            return
        if store.unsynced or (final and not store.waiting):
            raise JournalFullError("the memory for epochs (--receive-buffer) is in use")
        raise TooLargeError("a copy of the guest's disks does not fit the memory for epochs (--receive-buffer)")

    def _fit(self, store: DiskStore, more: int = 0) -> bool:
        """Reserve as much memory as the store needs, and `more`. False: there is no room."""
        with self._sizing:
            return self._memory.resize(store.waiting + more if store is self._store else 0)

    # ------------------------------------------------------------ ends

    def settle(self, epoch: int | None) -> EpochId | None:
        """Bring all that is committed to the volumes, before the guest is started from `epoch`. Return the last epoch
        that has changed them, by which take_up() knows them; None: the guest has no disks. Raises StateError.
        """
        if not self._disks:
            return None
        if self._replica != epoch:
            raise StateError(f"its disks here are not of epoch {epoch}, as its memory is: nothing is started")
        return self._store.sync() if self._store else self._given

    def take_up(self, info: DomainInfo, epoch: int, disks: EpochId | None) -> None:
        """Open the volumes for an activation of `epoch` that an earlier process began. Raises StateError unless they
        are what settle() returned there, `disks`.
        """
        self._disks = info.disks
        if not info.disks:
            return
        # No guest has run on them, or there would be no activation to finish.
        self._paths = self._find(info)
        store = self._store = self._open(info, self._paths, untouched=True)
        if store.state is DiskState.CONSISTENT and store.synced == disks:
            self._replica = epoch
            return
        found = store.exchanged or f"{store.state}, epoch {store.synced.number}"
        self.close()
        raise StateError(f"its disks here ({found}) do not belong to epoch {epoch} of its memory: nothing is started")

    def hand_over(self) -> None:
        """Note that the volumes are the guest's from now on, and close them. Call this right before the guest is
        started, and again if that has failed. Raises StateError.
        """
        if problem := self.verify():
            raise DiskError(problem)
        if self._store is not None:
            epoch, self._given = self._replica, self._store.hand_over()
            self._baselines.handed_over(self._store, self._paths)
            self.close()
            self._replica = epoch

    def end(self, ended: EndReason | None = None) -> bool:
        """Sync and close the volumes, because nothing will be started from the replica. Raises StateError.

        `ended`: the guest has ended in order, and all that it wrote after the last epoch is here. Then the volumes
        become what its disks are. After an error they stay open, and the next call tries again.

        Returns whether the volumes have the guest's final state. One that was saved or migrated may still be writing.
        """
        store = self._store
        if store is None:
            return False
        # A missing volume may come back intact. A copy that has taken its place cannot be trusted.
        if self.verify() and any(volume.is_at_path() is False for volume in self._volumes.values()):
            with suppress(DiskError):  # the next session detects the replacement by its samples
                store.invalidate(self.changed)
        last = EpochId(self._term, max(self._epoch, store.committed.number))
        copied = store.state is DiskState.INCONSISTENT and self._is_copied
        if ended and (store.state is DiskState.CONSISTENT or copied):
            self._owed = ended
        try:
            if ended and copied:
                store.finish(last)
                self._baselines.resynced()
            elif ended and self._owed:
                store.commit(last)
            store.sync(final=True)
            final, self._owed = self._owed not in (None, EndReason.MOVED), None
        finally:
            if self._owed is None:
                self.close()
        return final

    def close(self) -> None:
        """Close all files. What is committed and not synced is lost, except what is in the journal."""
        store, self._store = self._store, None
        self._volumes, self.changed = {}, ""
        if store is not None:
            self._left = StoredDiskState(store.state, store.synced, store.time, store.undo)
            store.close()
        with self._sizing:
            self._memory.release()
        self._replica = None
        self._fits = False
        self.trouble = ""

    # ------------------------------------------------------------ files

    def _resize(self, store: DiskStore, sizes: Mapping[str, int]) -> None:
        """Give the disks the sizes of a new session, and grow raw files that are too small. This comes after the store
        has checked the volumes, because growing would hide that a file was truncated. Raises StateError.
        """
        for disk, volume in self._volumes.items():
            if volume.size < sizes[disk]:
                if store.exchanged:
                    store.copy()  # otherwise the next process could take the regrown file for the old epoch
                try:
                    volume.grow(sizes[disk])
                except OSError as error:
                    raise StateError(f"{volume.name} cannot grow to {sizes[disk]} bytes: {error.strerror}") from error
        store.resize(sizes)

    def _open(self, info: DomainInfo, paths: Mapping[str, Path], *, untouched: bool, booted: bool = False) -> DiskStore:
        """Open journal and volumes. Raises StateError."""
        with ExitStack() as undo:
            volumes = {}
            for disk, size in info.disks.items():
                volume = undo.enter_context(
                    closing(open_exclusively(paths[disk], f"the guest's disk {disk}", self.calls))
                )
                if volume.size < size and not volume.is_raw_file:
                    raise VolumeSizeError.of(volume.name, volume.size, disk, size)
                volumes[disk] = volume
            try:
                make_journal(self._journal, self._area)
            except OSError as error:
                raise StateError(
                    f"{self._journal}, which takes {2 * self._area >> 20} MiB, cannot be made ({error.strerror}): make "
                    "room there, or set a smaller disk-journal"
                ) from error
            journal = undo.enter_context(
                closing(open_exclusively(self._journal, "the journal of the guest's disks", self.calls))
            )
            undo_file = undo.enter_context(closing(UndoFile(self._journal, self._undo_limit, self.calls)))
            store = DiskStore(journal, volumes, undo_file, untouched=untouched, booted=booted)
            undo.pop_all()
        self._volumes = volumes
        return store
