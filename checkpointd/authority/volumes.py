"""Says what the volumes of a guest's disks are on this host, and decides whether a guest may open them.

A *volume* is a block device or raw file that holds one disk of a guest. Both hosts have one for each disk, and at any
moment only one host's may be written to by the guest. Three things on stable storage tell which:

    note    STATE_DIR/disks/UUID.json: who had the guest's volumes last on this host, and where they are. The secondary
            writes it before it makes them a replica, and `checkpointd disk add` before a guest opens them
    mark    at the beginning of the guest's disk journal, in two slots of 4 KiB that are used in turn: what the
            secondary has made of the volumes. A mark that was half written has no valid digest: the other one counts
    terms   the term records of this host's primary and secondary (terms.py): which side may run the guest

refusal() puts them together. It is pure, and `Volumes` reads and writes what it needs.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
from base64 import b64decode, b64encode
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from checkpointd.authority.durable import REAL, make_directory, put
from checkpointd.authority.processes import machine_boot
from checkpointd.authority.terms import Role, TermRecord, read_record
from checkpointd.errors import StateError, VolumeError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from checkpointd.authority.durable import FileSystem

BLOCK: Final = 4096  # bytes; no disk has larger sectors, so whatever begins and ends at a block can be written directly
SLOTS: Final = 2
AREAS: Final = SLOTS * BLOCK  # bytes; behind the marks the first area of the journal begins
_MARK: Final = b"checkpointd volumes 4"  # another one for each format: what has an older one, or none, is no mark
LOOPS: Final = Path("/sys/block")  # has a folder for each loop device


class Epoch(NamedTuple):
    """An epoch of a guest. Later ones compare as greater, also if the guest has changed sides since."""

    term: int
    number: int


class DiskState(StrEnum):
    """The state of the volumes, as the mark has it."""

    UNKNOWN = "unknown"  # there is no mark, because they never were a replica; or they are in doubt, or were replaced
    COPYING = "copying"  # a copy is in progress or was interrupted: `Undo` tells whether it can be rolled back
    WHOLE = "whole"  # one whole epoch, once all batches that count are written to them
    HANDED_OVER = "handed-over"  # a guest may have written to them since: no batch counts


class Undo(StrEnum):
    """Whether a copy to the volumes can be rolled back (secondary/disks/undo.py)."""

    NONE = "none"  # no copy is in progress, or the volumes held no consistent data before it
    ACTIVE = "active"  # the undo log restores the last consistent state
    OVERFLOWED = "overflowed"  # the undo log was abandoned: the volumes are a mixture until a copy completes


class UndoEnd(NamedTuple):
    """The valid part of an undo log."""

    length: int = 0  # bytes
    digest: bytes = b""  # chained over all records


@dataclass(frozen=True, slots=True)
class Mark:
    """Says what the volumes are."""

    number: int
    state: DiskState
    epoch: Epoch  # the last one that was whole on the volumes; (0, 0): none ever was
    disks: Mapping[str, int]  # the size of each, in bytes
    store: str  # names this journal and what it has seen: 32 random hex digits, made with its first mark
    samples: bytes = b""  # by which the secondary recognizes the volumes (secondary/disks/samples.py)
    time: float = 0.0  # s since 1970; when the guest's disks were last known to equal `epoch`. 0: never
    undo: Undo = Undo.NONE
    undo_end: UndoEnd = UndoEnd()  # noqa: RUF009 - immutable
    resume: bytes = b""  # the resume point of the copy (wire/resume.py); empty: there is none

    @property
    def has_replica(self) -> bool:
        """Whether the volumes are a replica from which an operator can force a boot, consistent or not."""
        return self.state is DiskState.WHOLE or (self.state is DiskState.COPYING and self.undo is not Undo.NONE)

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
    def parse(cls, block: bytes) -> Mark | None:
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
            Epoch(*fields["epoch"]),
            fields["disks"],
            fields["store"],
            b64decode(fields["samples"]),
            fields["time"],
            Undo(undo),
            UndoEnd(length, bytes.fromhex(digest)),
            bytes.fromhex(fields["resume"]),
        )


def journal_of(state_dir: Path, uuid: str) -> Path:
    """Return where a secondary with this state directory has the disk journal of a guest."""
    return state_dir / "disks" / f"{uuid}.journal"


def read_mark(journal: Path) -> Mark | None:
    """Return what the volumes of this journal are, also while the secondary uses it. None: there is no journal, or
    nothing was copied. Raises OSError.
    """
    try:
        with journal.open("rb") as file:
            marks = [Mark.parse(file.read(BLOCK)) for _ in range(SLOTS)]
    except FileNotFoundError:
        return None
    return max(filter(None, marks), key=lambda mark: mark.number, default=None)


# -------------------------------------------------------------------- who may open them


class Use(StrEnum):
    """Who had a guest's volumes last on this host."""

    STANDBY = "standby"  # the secondary, which keeps a replica there
    FREE = "free"  # the secondary, until the guest ended in order: they are as the guest left them on its own host
    GUEST = "guest"  # the guest, which was started on this host
    TAKEN = "taken"  # the guest, until another host took it over


@dataclass(frozen=True, slots=True)
class Note:
    """Where the volumes of one guest are on this host, and who had them last."""

    uuid: str
    name: str  # the guest's, for people
    use: Use
    volumes: Mapping[str, str]  # for each disk, such as xvda, the path of its volume
    boot: str = ""  # if GUEST: machine_boot() as the guest was started here last

    @property
    def paths(self) -> dict[str, Path]:
        return {disk: Path(path) for disk, path in self.volumes.items()}


@dataclass(frozen=True, slots=True)
class Claims:
    """All that this host has on stable storage about who may write to a guest's volumes."""

    note: Note | None  # None: neither a guest nor a standby has had them
    state: DiskState  # by the mark of the secondary
    epoch: Epoch  # the last one that was whole on the volumes, by the same mark
    protected: TermRecord  # of this host's primary
    activated: TermRecord  # of this host's secondary
    this_boot: str  # machine_boot()

    @property
    def was_cut_off(self) -> bool:
        """Whether this host went down while it protected the guest, so that the standby may have started it since.

        A guest that reboots, with its engine alive or dead, is no such case: its standby starts it only once this host
        is off. Nor is a guest that this host has taken over since then.
        """
        boot = self.protected.domain.partition(" ")[0]  # see identity_of()
        started_since = self.note is not None and self.note.boot not in ("", boot)
        return self.protected.role is Role.PRIMARY and boot != self.this_boot and not started_since


def refusal(claims: Claims) -> str:
    """Say why no guest may open the volumes now, and what to do; "": one may. Pure.

    A wrong "" lets two hosts write to two copies of a disk, or starts a guest from half a copy. A wrong refusal costs
    an operator a look at the other host. So whatever is not certain is refused.
    """
    note = claims.note
    use = Use.GUEST if note is None else note.use
    name = claims.protected.uuid if note is None else note.name
    match use:
        case Use.FREE:
            return ""
        case Use.STANDBY if claims.state is DiskState.HANDED_OVER and claims.activated.role is Role.SECONDARY_ACTIVE:
            return ""  # this host was activating the guest when its secondary died
        case Use.STANDBY if claims.state in (DiskState.WHOLE, DiskState.HANDED_OVER):
            return (
                f"this is the replica of {name}, which another host runs or may start. If that host is lost for good, "
                f"and `checkpointd status` does not show that the guest is being started here, `checkpointd confirm "
                f"{name}` lets it start from this disk, as it was at epoch {claims.epoch.number}"
            )
        case Use.STANDBY:
            return (
                f"a copy of {name} to this disk was begun and is not whole, so nothing can start from it: start the "
                "guest on its own host, and protect it until `checkpointd status` shows the copy as whole"
            )
        case Use.TAKEN:
            return (
                f"another host has taken {name} over, and the newer disk is there. Protect it from there to this host: "
                "then it can come back with all that it has written"
            )
        case Use.GUEST if claims.was_cut_off:
            standby = claims.protected.standby
            where = standby.host if standby else "the standby's host"
            return (
                f"{name} was protected when this host went down, and {where} may have started it since. See "
                f"`checkpointd status` there. If it has, protect it from there to this host. If it has not, "
                f"`checkpointd confirm {name}` here, and start it again"
            )
        case Use.GUEST:
            return ""


class Volumes:
    """The notes of one host about the volumes of all its guests. Each call that changes a note returns once the change
    is on stable storage, so call it before what it allows. Any process may call; a lock keeps them apart.
    """

    def __init__(self, state_dir: Path, *, files: FileSystem = REAL) -> None:
        self._state_dir = state_dir
        self._directory = state_dir / "disks"
        self._files = files

    def open(
        self,
        uuid: str,
        name: str,
        disk: str,
        path: str,
        look: Callable[[], None] = lambda: None,
        *,
        received: bool = False,
        unchanged: bool = False,
    ) -> None:
        """Note that a guest gets this volume as its disk `disk`. Raises VolumeError if it may not have it, and then
        changes no note.

        `look` raises VolumeError if somebody uses the volume: a guest that runs must not lose its note to another one.
        `received`: the toolstack brings the guest from another host, which has to be a failover. `unchanged`: the guest
        is protected with the volume that it had, and has to get the same one.
        """
        with self._locked():
            if received and not (self._state_dir / "activations" / f"{uuid}.json").exists():
                raise VolumeError(
                    f"{path}: neither `xl migrate` nor a recording takes the disks of {name} along. To move the guest, "
                    "protect it to this host, power it off there, and start it here. After a recording, `xl create` it"
                )
            others = self._others_without(uuid, {path})
            claims = self.claims(uuid)
            if why := refusal(claims):
                raise VolumeError(f"{path}: {why}")
            before = claims.note.volumes if claims.note else {}
            if unchanged and before.get(disk) != path:
                raise VolumeError(
                    f"{path}: {name} is protected with {before.get(disk)} as {disk}: end its protection, and start it "
                    "again"
                )
            look()
            for note in others:
                self._put(note)
            self._put(Note(uuid, name, Use.GUEST, {**before, disk: path}, machine_boot()))

    def look(self, path: str) -> None:
        """Raise VolumeError if no guest may have this volume. Notes nothing: a boot loader only reads it."""
        with self._locked():
            for note in self.notes():
                if _overlap(note, {path}) and (why := refusal(self.claims(note.uuid))):
                    raise VolumeError(f"{path}: {why}")

    def stand_by(self, uuid: str, name: str, volumes: Mapping[str, str]) -> bool:
        """Note that the secondary keeps a replica of a guest on these volumes. From now on no guest gets them here.

        Call this for each session, once its term is stored and before the disk journal is read. Returns whether the
        volumes are still as the secondary left them. If not, a guest has written to them since: copy them anew. Raises
        VolumeError if another guest needs one of them.
        """
        with self._locked():
            for note in self._others_without(uuid, set(volumes.values())):
                self._put(note)
            before = self.claims(uuid).note
            self._put(Note(uuid, name, Use.STANDBY, dict(volumes)))
        return before is not None and before.use in (Use.STANDBY, Use.FREE) and before.volumes == dict(volumes)

    def pass_to(self, uuid: str, use: Use) -> None:
        """Note who has a guest's volumes from now on. Does nothing if they were never noted here.

        GUEST: the guest is started from its replica, by the secondary or by an operator; call this after
        DiskStore.hand_over(), and before the start. Or an operator says that no other host has the guest.
        FREE: the guest has ended in order, and the secondary has all of its disks on stable storage.
        TAKEN: another host has taken over the guest that ran here.
        """
        with self._locked():
            note = self.note(uuid)
            if note is not None and note.use is not use:
                self._put(replace(note, use=use, boot=machine_boot() if use is Use.GUEST else ""))

    def claims(self, uuid: str) -> Claims:
        """Read all that decides about one guest's volumes. Raises StateError."""
        mark = read_mark(journal_of(self._state_dir, uuid))
        terms = self._state_dir / "terms"
        return Claims(
            self.note(uuid),
            mark.state if mark else DiskState.UNKNOWN,
            mark.epoch if mark else Epoch(0, 0),
            read_record(terms / "primary" / uuid, uuid),
            read_record(terms / "secondary", uuid),
            machine_boot(),
        )

    def note(self, uuid: str) -> Note | None:
        """Return the note of one guest; None: nobody has had its volumes here. Raises StateError."""
        return self._load(f"{uuid}.json")

    def notes(self) -> list[Note]:
        """Return all notes, in the order of UUIDs. Raises StateError for one that cannot be read."""
        if not self._directory.is_dir():
            return []
        names = sorted(name for name in os.listdir(self._directory) if name.endswith(".json"))
        return [note for name in names if (note := self._load(name))]

    # ------------------------------------------------------------ notes on the disk

    def _others_without(self, uuid: str, paths: set[str]) -> list[Note]:
        """Return the notes of other guests that have these volumes, without them. Raises VolumeError if one of those
        guests still needs them.

        A guest whose configuration has no `uuid` gets another one at each start, and finds its own volumes here.
        """
        found = []
        for note in self.notes():
            shared = _overlap(note, paths)
            if note.uuid == uuid or not shared:
                continue
            if why := refusal(self.claims(note.uuid)):
                raise VolumeError(
                    f"{note.volumes[shared[0]]} belongs to the guest with the UUID {note.uuid}, and {why}. (If it is "
                    "the same guest, its configuration lacks `uuid`)"
                )
            # What is left of that guest's disks is no longer as its standby has left it.
            left = {disk: path for disk, path in note.volumes.items() if disk not in shared}
            found.append(replace(note, use=Use.GUEST, volumes=left))
        return found

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep other processes from the notes. The kernel ends the lock with its process."""
        try:
            make_directory(self._directory)
            lock = os.open(self._directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise StateError(f"{self._directory} cannot be used: {error.strerror}: make it writable") from error
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield
        finally:
            os.close(lock)

    def _put(self, note: Note) -> None:
        name = f"{note.uuid}.json"
        try:
            put(self._directory, name, json.dumps(asdict(note)).encode(), files=self._files)
        except OSError as error:
            raise StateError(
                f"{self._directory / name} cannot be written ({error.strerror}): free space or make it writable; until "
                "then no disk of this guest is given to anybody"
            ) from error

    def _load(self, name: str) -> Note | None:
        path = self._directory / name
        try:
            found = json.loads(path.read_bytes())
            return Note(found["uuid"], found["name"], Use(found["use"]), dict(found["volumes"]), found["boot"])
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise StateError(
                f"{path} cannot be read ({error!r}), so it is not known who may write to this guest's disks: see that "
                "the guest runs nowhere, and which host has its newest disk, then remove the file there"
            ) from error


def _overlap(note: Note, paths: set[str]) -> list[str]:
    """Return the disks of a note whose volumes are among these, by whatever name."""
    wanted = {identity for path in paths if (identity := _identity(path))}
    return [disk for disk, path in note.volumes.items() if path in paths or _identity(path) in wanted]


def loop_of(file: Path, loops: Path | None = None) -> str | None:
    """Return the loop device that is over a raw file, such as loop3: a guest uses the file, or it is mounted. None:
    there is none. `loops`: where to look, instead of LOOPS.
    """
    wanted = _identity(str(file))
    for loop in (loops or LOOPS).glob("loop*/loop/backing_file"):
        with suppress(OSError):  # it has just gone
            if wanted and _identity(loop.read_text(encoding="utf-8").rstrip("\n")) == wanted:
                return loop.parts[-3]
    return None


def _identity(path: str) -> tuple[int, ...]:
    """Return numbers that are the same for all names of one volume; empty: there is none."""
    try:
        found = os.stat(path)
    except OSError:
        return ()
    return (found.st_rdev,) if found.st_rdev else (found.st_dev, found.st_ino)
