"""Keeps the ownership records of one host on stable storage (ownership.py).

Each guest has one file, `guests/UUID.json`: a line of JSON and a line with its SHA-256. A record is replaced
atomically. A record that cannot be read is an error, because a guess could run the guest twice.

A record also names the file that it was written to, by inode and birth time. A file that was restored from a backup or
copied from another host has others, so an out-of-date record is recognized as such. The lock file beside it counts the
updates, which also reveals a record that was removed, or restored from a hard link.
"""

from __future__ import annotations

import fcntl
import hashlib
import logging
import os
import struct
import time
import uuid as uuids
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from checkpointd.devices.block.journal_superblock import journal_of
from checkpointd.devices.block.statx import file_id
from checkpointd.ha import earlier_layouts
from checkpointd.ha.ownership import Copy, Ownership
from checkpointd.util import codec, state_file
from checkpointd.util.atomic import REAL, FileSystem, fsync_directory, make_directory, put
from checkpointd.util.closing import Closing
from checkpointd.util.domain_info import ArbiterKind
from checkpointd.util.errors import BUG_HINT, StateError
from checkpointd.util.fs import lock_failed, open_fd
from checkpointd.util.high_water import HighWaterMark
from checkpointd.util.threads import JobThread

log = logging.getLogger(__name__)

# Epoch numbers that are reserved at a time: a day's at 100 ms. More are reserved when half of them are left. So an
# operator has half a day to fix a full or hung disk before protection ends.
EPOCH_BLOCK: Final = 1_000_000
RETRY_EPOCHS: Final = 1000  # epochs between a failed reservation and the next attempt, which logs another error
MAX_U64: Final = (1 << 64) - 1  # terms and epochs are u64 on the wire
RECORD_LIMIT: Final = 1 << 20  # bytes; a record has some KiB, so a longer file is damaged

_SUFFIX: Final = ".json"
_DISKS_ONLY: Final = ".disks-only"  # an empty file, because 0.3.0 could not read a record with a new field
# The disk files that begin with a version. The others are valid only with one of these, and may begin with guest data.
_VERSIONED: Final = (".journal", ".sessions", ".changes")
_EMBEDDED: Final = "embedded"  # folder of the state directory, with one host's state for each namespace
# A daemon takes an open file description lock on a whole file (fcntl(2)). Unlike flock(2), such a lock can be tested
# without taking it, so has_primary() never makes the start of a primary fail.
_STRUCT_FLOCK: Final = struct.Struct("hhqqi4x")  # l_type, l_whence, l_start, l_len, l_pid
_WRITE_LOCK: Final = _STRUCT_FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)


class DamagedRecordError(StateError):
    """A record's file was read, and has no valid record."""


class OwnershipStore:
    """The ownership records of one host. Any thread of any process may use them."""

    def __init__(
        self,
        state_dir: Path,
        namespace: str | None = None,
        *,
        files: FileSystem = REAL,
        identify: Callable[[int], str] = file_id,
    ) -> None:
        """Locate the records in `state_dir`. `namespace`: the simulated host of embedded guests; None: this machine.

        `files` and `identify` access the file system. Tests replace them by a disk that crashes.
        """
        self.state_dir = state_dir
        self.namespace = namespace
        # All state of this host's guests is below this directory: their records, and the journals of their disks.
        self.host_dir = state_dir if namespace is None else state_dir / _EMBEDDED / namespace
        self.directory = self.host_dir / "guests"
        self._files = files
        self._identify = identify

    @classmethod
    def all_in(cls, state_dir: Path) -> list[OwnershipStore]:
        """Return the store of this machine, and those of all namespaces of embedded guests."""
        return [cls(state_dir), *(cls(state_dir, path.name) for path in sorted((state_dir / _EMBEDDED).glob("*")))]

    def path(self, uuid: str) -> Path:
        """Return the file of a guest's record. Raises StateError if `uuid` is not a UUID."""
        return self.directory / f"{_canonical(uuid)}{_SUFFIX}"

    def load(self, uuid: str) -> Ownership:
        """Return a guest's record, or a blank one (term 0) if there never was one. Raises StateError.

        If the file was removed, or restored from a backup, the result has Copy.UNKNOWN: this host cannot tell whether
        its copy of the guest has the latest writes.
        """
        path = self.path(uuid)
        updates = _updates(path)  # first, because update() writes it last
        try:
            fd = self._files.open(str(path), os.O_RDONLY | os.O_CLOEXEC)
            try:
                data, file = self._files.read(fd, RECORD_LIMIT), self._identify(fd)
            finally:
                self._files.close(fd)
        except FileNotFoundError:
            return Ownership(_canonical(uuid), copy=Copy.UNKNOWN if updates else Copy.CURRENT)
        except OSError as error:
            raise StateError(
                f"{path} cannot be read: {error.strerror}. Check its permissions and its file system."
            ) from error
        try:
            stored = _decode(data, path)
        except ValueError as error:
            raise DamagedRecordError(
                f"{path} is damaged ({error}), so the owner of this guest is unknown. If this host has its current "
                f"disks, run `checkpointd standalone {uuid} --force`. Otherwise run `checkpointd discard {uuid}`."
            ) from error
        return stored.record if stored.file == file and stored.update >= updates else stored.record.restored()

    def records(self, unreadable: dict[str, StateError] | None = None) -> list[Ownership]:
        """Return every record, in the order of UUIDs. Raises StateError, or adds it to `unreadable`, by UUID."""
        found = []
        for uuid in self.uuids():
            try:
                found.append(self.load(uuid))
            except StateError as error:
                if unreadable is None:
                    raise
                unreadable[uuid] = error
        return found

    def uuids(self) -> list[str]:
        """Return the UUID of each guest that has a record or has lost it, in order."""
        lost = filter(_updates, self.directory.glob("*.lock"))
        return sorted({path.stem for path in (*self.directory.glob(f"*{_SUFFIX}"), *lost)})

    def update(self, uuid: str, change: Callable[[Ownership], Ownership], *, always: bool = False) -> Ownership:
        """Atomically and durably replace a guest's record by `change` of it, and return the new one. `always`: write it
        even if it is unchanged.

        Other updates of this guest wait while `change` runs. If it raises, nothing is stored. Raises StateError if the
        record cannot be written, or if a term or an epoch number would decrease.
        """
        path = self.path(uuid)
        try:
            with self._locked(path):
                old = self.load(uuid)
                new = change(old)
                # The terms of a cluster are unrelated to those that this host has seen in a pair.
                first_term = 0 if (old.arbiter, new.arbiter) == (ArbiterKind.PAIR, ArbiterKind.CLUSTER) else old.term
                if not (first_term <= new.term <= MAX_U64 and old.next_epoch <= new.next_epoch <= MAX_U64):
                    raise StateError(
                        f"Cannot change {path} from term {old.term}, epoch {old.next_epoch} to term {new.term}, epoch "
                        f"{new.next_epoch}: terms and epoch numbers must never be reused. {BUG_HINT}"
                    )
                if new != old or always:
                    self._put(path, new)
                else:  # an earlier update may have renamed the file, and failed or died before its last fsync
                    fsync_directory(self.directory, self._files)
        except OSError as error:
            raise StateError(
                f"{path} cannot be written ({error.strerror}), so the guest's ownership cannot change. Free space "
                "there, or make it writable."
            ) from error
        return new

    def peer_mode(self, uuid: str) -> str | None:
        """Return the --mode that a pair's guest had on its other host; None: the default. Raises StateError."""
        record = self.load(uuid)
        is_marked = record.arbiter is ArbiterKind.PAIR and os.path.exists(self.path(uuid).with_suffix(_DISKS_ONLY))
        return "colo" if record.colo else "disks" if is_marked else None

    def set_peer_mode(self, uuid: str, *, colo: bool = False, disks_only: bool = False) -> None:
        """Durably store the mode of a guest on its other host. Raises StateError."""
        marker = self.path(uuid).with_suffix(_DISKS_ONLY)

        def change(record: Ownership) -> Ownership:  # update() then syncs the directory
            if disks_only:
                marker.touch()
            elif marker.exists():
                marker.unlink()
            return record.with_peer_mode(colo=colo)

        self.update(uuid, change)

    def check_versions(self, uuid: str) -> None:
        """Raise NewerStateError if a newer release has written any of the guest's files. They depend on each other, so
        call this before an operation changes the first of them.
        """
        disk_files = journal_of(self.host_dir, uuid).parent.glob(f"{uuid}.*")
        state_file.check_files([self.path(uuid), *(path for path in disk_files if path.suffix in _VERSIONED)])

    def sync(self) -> None:
        """Sync the directory of the records, so that what load() has returned is durable.

        Takes no lock. Raises StateError.
        """
        try:
            with suppress(FileNotFoundError):  # this host has never had a record
                fsync_directory(self.directory, self._files)
        except OSError as error:
            raise StateError(f"{self.directory} cannot be synced: {error.strerror}. Check its file system.") from error

    def replace_damaged(self, uuid: str) -> None:
        """If a guest's record is damaged, replace it by a blank one that marks this host's copy as unknown, so that the
        guest does not start without an override. Raises StateError and OSError.
        """
        path = self.path(uuid)
        with self._locked(path):
            try:
                self.load(uuid)
            except DamagedRecordError:
                self.check_versions(uuid)
                self._put(path, Ownership(_canonical(uuid), copy=Copy.UNKNOWN))

    def _put(self, path: Path, record: Ownership) -> None:
        # The count has to grow even after the lock file was lost. The time matters only if the record was lost too.
        update = max((_updates(path) or _stored_update(path)) + 1, time.time_ns())
        put(self.directory, path.name, lambda fd: _encode(record, self._identify(fd), update), files=self._files)
        HighWaterMark(path.with_suffix(".lock")).write(path.stem, update)

    def remove(self, uuid: str) -> None:
        """Remove the record of a guest that was never protected. Raises OSError."""
        path = self.path(uuid)
        path.with_suffix(".lock").unlink(missing_ok=True)
        path.unlink(missing_ok=True)

    def reserve_epochs(self, uuid: str) -> range:
        """Durably reserve a guest's next block of epoch numbers, and return it. None is reused. Raises StateError."""
        end = self.update(uuid, lambda record: replace(record, next_epoch=record.next_epoch + EPOCH_BLOCK)).next_epoch
        return range(end - EPOCH_BLOCK, end)

    @contextmanager
    def _locked(self, record: Path) -> Iterator[None]:
        # One lock for each guest: a stopped process that holds it must not delay the failover of another.
        make_directory(self.directory)
        with open_fd(record.with_suffix(".lock"), os.O_RDWR | os.O_CREAT) as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield


class EpochAllocator:
    """Reserves epoch numbers for the engine of one domain. Each number is recorded on stable storage before the engine
    uses it (invariant 4).
    """

    def __init__(self, records: OwnershipStore, uuid: str) -> None:
        """Reserve the engine's first block of epoch numbers in the guest's ownership record. Raises StateError."""
        self._records = records
        self._uuid = uuid
        block = records.reserve_epochs(uuid)
        self.first, self._end = block.start, block.stop
        self._retry_from = 0  # the first epoch at which to start another early reservation
        self._early = JobThread("reserve-epochs")

    def reserve(self, epoch: int) -> None:
        """Make sure that the number `epoch` is reserved on stable storage. Call this before the engine uses it.

        Numbers are reserved ahead in the background, so this blocks or raises StateError only if they have run out.
        """
        if epoch >= self._end:
            self._early.wait()
            while epoch >= self._end:
                self._end = self._records.reserve_epochs(self._uuid).stop
        elif epoch >= max(self._end - EPOCH_BLOCK // 2, self._retry_from):
            self._retry_from = epoch + RETRY_EPOCHS
            self._early.start(lambda: self._reserve_early(epoch))

    def _reserve_early(self, epoch: int) -> None:
        try:
            self._end = self._records.reserve_epochs(self._uuid).stop
        except StateError as error:
            log.error("Protection ends in %d epochs unless more can be reserved. %s", self._end - epoch, error)


class LockedError(StateError):
    """Another process holds a DaemonLock; `holder` is its pid, as text."""

    def __init__(self, path: Path, holder: str) -> None:
        super().__init__(
            f"{path.parents[1]} is in use by another checkpointd (pid {holder}). Stop that process first. "
            "One secondary and one agent serve any number of guests."
        )
        self.holder = holder


class DaemonLock(Closing):
    """Keeps a second daemon of the same kind from using a state directory, until close() or the end of the process."""

    def __init__(self, state_dir: Path, uuid: str | None = None, *, agent: bool = False) -> None:
        """Take the lock of the primary for the guest `uuid`, or of the `agent`, or by default of the secondary.

        Raises LockedError if another process holds it, and StateError.
        """
        path = state_dir / "locks" / "agent" if agent else _lock_path(state_dir, uuid)
        try:
            make_directory(path.parent)
            self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise StateError(
                f"Cannot use {path.parent}: {error.strerror}. Make it writable, or choose another --state-dir."
            ) from error
        try:
            fcntl.fcntl(self._fd, fcntl.F_OFD_SETLK, _WRITE_LOCK)
        except BlockingIOError as error:
            holder = os.pread(self._fd, 32, 0).decode("ascii", "replace").strip() or "unknown"
            os.close(self._fd)
            raise LockedError(path, holder) from error
        except OSError as error:
            os.close(self._fd)
            raise lock_failed(path, error) from error
        with suppress(OSError):  # a full disk: the lock holds, but its holder cannot be named
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, f"{os.getpid()}\n".encode(), 0)

    def close(self) -> None:
        """Release the lock. Idempotent."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def has_primary(state_dir: Path, uuid: str) -> bool:
    """Return whether a `checkpointd primary` for this guest is running."""
    try:
        with open_fd(_lock_path(state_dir, uuid), os.O_RDONLY) as lock:
            kind, *_ = _STRUCT_FLOCK.unpack(fcntl.fcntl(lock, fcntl.F_OFD_GETLK, _WRITE_LOCK))
    except FileNotFoundError:
        return False
    return bool(kind != fcntl.F_UNLCK)


def _lock_path(state_dir: Path, uuid: str | None) -> Path:
    return state_dir / "locks" / ("secondary" if uuid is None else f"primary-{_canonical(uuid)}")


def _canonical(uuid: str) -> str:
    try:
        return str(uuids.UUID(uuid))
    except ValueError:
        raise StateError(
            f"{uuid!r} is not a UUID, so it has no ownership record. Specify the guest's UUID, as shown by `xl list "
            "-v`."
        ) from None


@codec.serializable
@dataclass(frozen=True, slots=True)
class _RecordFile:
    record: Ownership
    file: str  # the file_id() of the file that the record was written to
    update: int  # grows with each update


def _encode(record: Ownership, file: str, update: int) -> bytes:
    """Return the content of an ownership record's file: a line of JSON, and its SHA-256. The JSON includes the file's
    identity (`file`) and the number of this `update`, which reveal a restored or copied record.
    """
    body = state_file.dumps(_RecordFile(record, file, update))
    return b"%s\n%s\n" % (body, hashlib.sha256(body).hexdigest().encode())


def _decode(data: bytes, path: Path) -> _RecordFile:
    """Verify and decode `data`, the content of the record file `path`. Raises NewerStateError and ValueError."""
    state_file.check(data, path)
    body, _, checksum = data.partition(b"\n")
    if checksum != hashlib.sha256(body).hexdigest().encode() + b"\n":
        raise ValueError("wrong checksum")
    stored = state_file.loads(_RecordFile, body, path, convert=earlier_layouts.ownership)
    if stored.record.uuid != path.stem:
        raise ValueError(f"it is the record of {stored.record.uuid}")
    return stored


def _stored_update(record: Path) -> int:
    """Return the update counter that is stored in a record's file; 0: the file is missing or damaged."""
    try:
        return _decode(record.read_bytes(), record).update
    except (OSError, ValueError):
        return 0


def _updates(record: Path) -> int:
    """Return the update counter that is stored in the lock file beside a record; 0: there is none."""
    return HighWaterMark(record.with_suffix(".lock")).read(record.stem)
