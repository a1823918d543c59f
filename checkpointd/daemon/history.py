"""Records the state changes of guests on disk, for `checkpointd history`.

All daemons that share a state directory append to one file, one JSON line per event. The history must never stall a
guest or terminate a daemon: a dedicated thread writes it, a full disk only loses events, and readers skip partial
lines.
"""

from __future__ import annotations

import fcntl
import logging
import os
import queue
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from checkpointd.util import codec
from checkpointd.util.closing import Closing
from checkpointd.util.fs import make_private_directory

log = logging.getLogger(__name__)

KEPT = 1000  # events that are shown
# Size in bytes at which the file is rotated. A thousand events of maximum length fit.
FILE_LIMIT = 1 << 20
TEXT_LIMIT = 600  # characters of a reason, and of a name
QUEUE_LIMIT = 1000  # events queued while the disk is blocked; further events are dropped
CLOSE_TIMEOUT = 2.0  # s; how long a blocked disk may delay a daemon's exit
# In the events of a primary with --mode colo: the mode in effect, or the window after the loss of a secondary VM.
COLO_STATES = ("colo", "remus", "vm-lost")


@dataclass(frozen=True, slots=True)
class StateChange:
    """A history event: a guest's primary or secondary changed from the state `before` to `state`."""

    role: str  # the daemon that recorded the event: `primary` or `secondary`
    guest: str  # the guest's name; empty if unknown
    uuid: str  # the guest's UUID
    before: str  # the previous state
    state: str  # the new state
    reason: str  # why the state changed
    time: float = field(default_factory=time.time)  # Unix time of the change
    recorded: bool = True  # False for a repetition, such as fencing that fails every second
    code: str | None = None  # the stable code of the reason
    duration_ns: int | None = None  # how long the failover or switchover took that this event completes

    @property
    def name(self) -> str:
        return self.guest


def utc(seconds: float) -> str:
    """Format a time (s since 1970) in UTC, to the second: ``2026-01-31 12:00:00Z``."""
    return time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(seconds))


class HistoryWriter(Closing):
    """Appends a daemon's state changes to the history file from a dedicated thread, until close()."""

    def __init__(self, state_dir: Path) -> None:
        self._path = _current(state_dir)
        self._queue: queue.Queue[StateChange | None] = queue.Queue(QUEUE_LIMIT)
        self._thread = threading.Thread(target=self._write_all, name="history", daemon=True)
        self._thread.start()

    def add(self, change: StateChange) -> None:
        """Record a change unless it is a repetition. Thread-safe and non-blocking."""
        if change.recorded:
            with suppress(queue.Full):
                self._queue.put_nowait(change)

    def close(self) -> None:
        """Flush the queue within CLOSE_TIMEOUT, and stop the thread."""
        with suppress(queue.Full):
            self._queue.put_nowait(None)
        self._thread.join(CLOSE_TIMEOUT)

    def _write_all(self) -> None:
        failing = False
        with suppress(OSError):  # the first write will log the error
            make_private_directory(self._path.parent)
        while (change := self._queue.get()) is not None:
            try:
                _append(self._path, change)
                failing = False
            except OSError as error:
                if not failing:
                    log.warning(
                        "Cannot write %s: %s. History events are being lost. Free space on that file system, or make "
                        "the file writable.",
                        self._path,
                        error.strerror,
                    )
                failing = True


def read(state_dir: Path) -> list[StateChange]:
    """Return the most recent events of all daemons, oldest first. Raises OSError if a file cannot be read."""
    found: list[StateChange] = []
    for path in (_old(state_dir), _current(state_dir)):
        with suppress(FileNotFoundError), path.open("rb") as file:
            found += filter(None, map(_parse, file.read(2 * FILE_LIMIT).splitlines()))
    return sorted(found, key=lambda change: change.time)[-KEPT:]


def last_of(role: str, state_dir: Path) -> dict[str, StateChange]:
    """Return this role's last event for each guest, by UUID. Empty if the history cannot be read."""
    try:
        return {change.uuid: change for change in read(state_dir) if change.role == role}
    except OSError as error:
        log.warning(
            "Cannot read the history: %s. Protection is not affected, but status omits earlier events. Check the "
            "permissions of that file.",
            error,
        )
        return {}


def _current(state_dir: Path) -> Path:
    return state_dir / "history.jsonl"


def _old(state_dir: Path) -> Path:
    return state_dir / "history.old.jsonl"


def _append(path: Path, change: StateChange) -> None:
    """Append one event, and rotate the file if it is full. Raises OSError.

    A single write keeps the lines of different daemons from interleaving. The leading newline separates the event from
    a line that a full disk has truncated.
    """
    event = codec.encode(replace(change, guest=change.guest[:TEXT_LIMIT], reason=change.reason[:TEXT_LIMIT]))
    del event["recorded"]  # always true here
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.write(file, b"\n" + codec.dumps(event) + b"\n")
        os.fdatasync(file)  # the record of a failover must survive a power failure
        if os.fstat(file).st_size > FILE_LIMIT:
            fcntl.flock(file, fcntl.LOCK_EX)
            with suppress(FileNotFoundError):  # another daemon has just rotated the file
                if path.stat().st_ino == os.fstat(file).st_ino:  # otherwise it has been rotated already
                    path.rename(_old(path.parent))
    finally:
        os.close(file)


def _parse(line: bytes) -> StateChange | None:
    with suppress(codec.CodecError):
        event = codec.parse(line)
        if isinstance(event, dict) and "time" in event:  # its default would be the time of reading
            return codec.decode(StateChange, event, lenient=True)
    return None
