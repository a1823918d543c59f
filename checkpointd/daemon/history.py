"""Records each change of a guest's state on disk, for `checkpointd history`.

All daemons that share a state directory write one file, a line of JSON for each event. Nothing here may hold up a guest
or end a daemon: a thread of its own writes, a full disk costs only the events that find no room, and readers skip a
line that was only half written.
"""

from __future__ import annotations

import fcntl
import json
import logging
import os
import queue
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from checkpointd.util.closing import Closing
from checkpointd.util.fs import make_private_directory

if TYPE_CHECKING:
    from pathlib import Path

log = logging.getLogger(__name__)

KEPT = 1000  # events that are shown
# Bytes after which a file becomes the old one and a new one begins. A thousand of the longest events fit.
FILE_LIMIT = 1 << 20
TEXT_LIMIT = 600  # characters of a reason, and of a name
QUEUE_LIMIT = 1000  # events that wait for a disk that hangs; what does not fit is lost
CLOSE_TIMEOUT = 2.0  # s; how long a disk that hangs may delay the end of a daemon


@dataclass(frozen=True, slots=True)
class StateChange:
    """An event of the history: one side of a guest's protection has gone from the state `before` to `state`."""

    role: str  # "primary" or "secondary"
    guest: str  # its name; "": not known
    uuid: str
    before: str
    state: str
    reason: str
    time: float = field(default_factory=time.time)  # s since 1970
    news: bool = True  # False: not recorded, because people know it already, such as a fence that fails each second


def utc(seconds: float) -> str:
    """Format a time (s since 1970) in UTC, to the second: ``2026-01-31 12:00:00Z``."""
    return time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(seconds))


_TEXTS = ("role", "guest", "uuid", "before", "state", "reason")


class HistoryWriter(Closing):
    """Writes the changes that one daemon reports to the history file, on a thread of its own, until close()."""

    def __init__(self, state_dir: Path) -> None:
        self._path = _current(state_dir)
        self._queue: queue.Queue[StateChange | None] = queue.Queue(QUEUE_LIMIT)
        self._thread = threading.Thread(target=self._write_all, name="history", daemon=True)
        self._thread.start()

    def add(self, change: StateChange) -> None:
        """Record a change, if it is news. Any thread may call this; it never waits."""
        if change.news:
            with suppress(queue.Full):
                self._queue.put_nowait(change)

    def close(self) -> None:
        """Write what is queued, within CLOSE_TIMEOUT, and end the thread."""
        with suppress(queue.Full):
            self._queue.put_nowait(None)
        self._thread.join(CLOSE_TIMEOUT)

    def _write_all(self) -> None:
        failing = False
        with suppress(OSError):  # then the first event logs why
            make_private_directory(self._path.parent)
        while (change := self._queue.get()) is not None:
            try:
                _append(self._path, change)
                failing = False
            except OSError as error:
                if not failing:
                    log.warning("%s cannot be written, so events are lost: %s", self._path, error.strerror)
                failing = True


def read(state_dir: Path) -> list[StateChange]:
    """Return the last events of all daemons, the oldest first. Raises OSError if a file cannot be read."""
    found: list[StateChange] = []
    for path in (_old(state_dir), _current(state_dir)):
        with suppress(FileNotFoundError), path.open("rb") as file:
            found += filter(None, map(_parse, file.read(2 * FILE_LIMIT).splitlines()))
    return sorted(found, key=lambda change: change.time)[-KEPT:]


def last_of(role: str, state_dir: Path) -> dict[str, StateChange]:
    """Return the last event of each guest, by UUID, from daemons of this role; nothing if a file cannot be read."""
    try:
        return {change.uuid: change for change in read(state_dir) if change.role == role}
    except OSError as error:
        log.warning("earlier events are not known: %s", error)
        return {}


def _current(state_dir: Path) -> Path:
    return state_dir / "history.jsonl"


def _old(state_dir: Path) -> Path:
    return state_dir / "history.old.jsonl"


def _append(path: Path, change: StateChange) -> None:
    """Append one event as a line, and begin a new file if this one is full. The line is written in one call, so that
    the lines of other daemons stay whole. It begins with a line end, too, so that a line that a full disk has cut off
    before spoils only itself. Raises OSError.
    """
    event = {name: getattr(change, name) for name in (*_TEXTS, "time")}
    event |= {"guest": change.guest[:TEXT_LIMIT], "reason": change.reason[:TEXT_LIMIT]}
    file = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.write(file, b"\n" + json.dumps(event).encode() + b"\n")
        os.fdatasync(file)  # a power cut must not take the memory of a failover
        if os.fstat(file).st_size > FILE_LIMIT:
            fcntl.flock(file, fcntl.LOCK_EX)
            with suppress(FileNotFoundError):  # another daemon was faster, and nobody has written since
                if path.stat().st_ino == os.fstat(file).st_ino:  # else a new file has its place already
                    path.rename(_old(path.parent))
    finally:
        os.close(file)


def _parse(line: bytes) -> StateChange | None:
    with suppress(ValueError, TypeError, KeyError, RecursionError):
        event = json.loads(line)
        texts, at = {name: event[name] for name in _TEXTS}, event["time"]
        if isinstance(at, int | float) and all(isinstance(text, str) for text in texts.values()):
            return StateChange(**texts, time=at)
    return None
