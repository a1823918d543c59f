"""Records the state changes of guests on disk, for `checkpointd history`.

All daemons that share a state directory append to one file, one JSON line per event. The history must never stall a
guest or terminate a daemon: a dedicated thread writes it, a full disk only loses events, and readers skip partial
lines.

Commands have a separate file, so that a script that repeats one cannot displace the record of a failover.
"""

from __future__ import annotations

import fcntl
import logging
import os
import queue
import select
import shlex
import signal
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import NoReturn

from checkpointd.daemon.units import SECOND
from checkpointd.util import codec
from checkpointd.util.closing import Closing
from checkpointd.util.fs import make_private_directory, open_fd

log = logging.getLogger(__name__)

KEPT = 1000  # events that are shown
# Size in bytes at which the file is rotated. A thousand events of maximum length fit.
FILE_LIMIT = 1 << 20
TEXT_LIMIT = 600  # characters of a reason, and of a name
QUEUE_LIMIT = 1000  # events queued while the disk is blocked; further events are dropped
CLOSE_TIMEOUT = 2.0  # s; how long a blocked disk may delay a daemon's exit
DRILL_ROLE = "drill"  # the role in a drill's event, whose state is the drill's outcome
# Further states in the events of a primary with --mode colo: the mode in effect, or that the secondary VM was lost.
COLO_STATES = ("colo", "remus", "vm-lost")
_COMMANDS = "commands.jsonl"


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """An operator's command, as part of a history event. The event's time is the start of the command, and its reason
    is the command's error, if any.
    """

    user: str  # the login name, also after sudo
    host: str  # the hostname of the machine on which it was entered
    arguments: tuple[str, ...]  # with secrets redacted
    exit_code: int | None = None  # null: it is still running, or was killed
    changed: bool | None = None  # as in its result
    forwarded_to: str | None = None  # the name of the host that has run it


@dataclass(frozen=True, slots=True)
class StateChange:
    """A history event: a guest's primary or secondary changed from the state `before` to `state`."""

    role: str  # the daemon that recorded the event: `primary`, `secondary` or `agent`; or `command` or `drill`
    guest: str  # the guest's name; empty if unknown
    uuid: str  # the guest's UUID
    before: str  # the previous state
    state: str  # the new state
    reason: str  # why the state changed
    time: float = field(default_factory=time.time)  # Unix time of the change
    recorded: bool = True  # False for a repetition, such as fencing that fails every second
    code: str | None = None  # the problem code of the reason
    duration_ns: int | None = None  # how long the failover or switchover took that this event completes
    command: Command | None = None  # if the role is `command`

    @property
    def name(self) -> str:
        return self.guest


def utc(seconds: float) -> str:
    """Format a time (s since 1970) in UTC, to the second: ``2026-01-31 12:00:00Z``."""
    return time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(seconds))


def encode(event: StateChange) -> dict[str, object]:
    """Return an event as `checkpointd history --json` prints it."""
    return {name: value for name, value in asdict(event).items() if name != "recorded"}


def _outcome(command: Command) -> str:
    if command.exit_code is None:
        return "still running, or killed"
    effect = "changed" if command.changed else "unchanged"
    return f"exit code {command.exit_code}, {effect}" if command.exit_code else effect


def describe(event: StateChange) -> str:
    """Return an event as one line, without its time. It may contain non-printable characters."""
    if command := event.command:
        where = f" on {command.forwarded_to}" if command.forwarded_to else ""
        ran = f'{command.user} ran "{shlex.join(command.arguments)}"{where}'
        return " ".join([f"{ran}: {_outcome(command)}.", *event.reason.split()])
    took = f" after {event.duration_ns / SECOND:.2f} s" if event.duration_ns else ""
    change = f"{event.before} -> {event.state}{took}"
    subject = ", ".join(filter(None, (event.guest or event.uuid, event.role)))
    return f"{subject}: {change}{': ' * bool(event.reason)}{event.reason}"


class HistoryWriter(Closing):
    """Appends a daemon's state changes to the history file from a dedicated thread, until close()."""

    def __init__(self, state_dir: Path) -> None:
        self._path = _current(state_dir)
        self._queue: queue.Queue[StateChange | None] = queue.Queue(QUEUE_LIMIT)
        self._thread = threading.Thread(target=self._write_all, name="history", daemon=True)
        self._thread.start()

    def add(self, change: StateChange) -> None:
        """Queue a state change for the history file, unless it is a repetition (`recorded` is False) or the queue is
        full. Thread-safe and non-blocking.
        """
        if change.recorded:
            with suppress(queue.Full):
                self._queue.put_nowait(change)

    def close(self) -> None:
        """Flush the queue within CLOSE_TIMEOUT seconds, and stop the thread."""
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


def add_command(state_dir: Path, event: StateChange) -> str:
    """Append an operator's command to the history. Return why the write has failed, or "" if it has not.

    For readers, the event replaces an earlier one with the same time. Nothing is written unless `state_dir` exists and
    belongs to this user, because the daemons must be able to read the file.

    A child process writes, and the wait for it ends after CLOSE_TIMEOUT seconds: `recover` and `switchover` are needed
    when the file system hangs, and a blocked thread would keep them from exiting. The fork is safe although the command
    may have threads: the child only encodes and writes, so it needs none of their locks.
    """
    reader, writer = os.pipe()
    with open(reader, "rb", buffering=0) as reply:
        # A KeyboardInterrupt in a handler of os.register_at_fork() would be printed and then ignored.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            if (child := os.fork()) == 0:
                _append_and_exit(state_dir, event, writer)
        except OSError as error:
            return str(error.strerror)
        finally:
            os.close(writer)
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        poll = select.poll()
        poll.register(reply, select.POLLIN)
        if not poll.poll(CLOSE_TIMEOUT * 1000):
            return "the state directory does not respond"
        failure = reply.read(TEXT_LIMIT).decode()
    with suppress(ChildProcessError):  # SIGCHLD is ignored
        os.waitpid(child, 0)
    return failure


def _append_and_exit(state_dir: Path, event: StateChange, reply: int) -> NoReturn:
    try:
        os.closerange(0, 3)  # an abandoned child must not keep the command's pipes open
        if os.path.isdir(state_dir) and state_dir.stat().st_uid == os.geteuid():
            _append(state_dir / _COMMANDS, event)
    except OSError as error:
        os.write(reply, str(error.strerror).encode())
    finally:
        os._exit(0)


def read(state_dir: Path) -> list[StateChange]:
    """Return the most recent events of all daemons, in the order of writing. Raises OSError if one cannot be read."""
    return _latest(_events(_current(state_dir)))


def read_with_commands(state_dir: Path) -> list[StateChange]:
    """Return the most recent events of all daemons and the most recent commands, sorted by time. Raises OSError."""
    commands = {each.time: each for each in _events(state_dir / _COMMANDS)}
    return sorted([*read(state_dir), *_latest(commands.values())], key=lambda change: change.time)


def files(state_dir: Path) -> tuple[Path, Path]:
    """Return the paths of the two current history files: one for commands, and one for all other events."""
    return state_dir / _COMMANDS, _current(state_dir)


def sizes(current: Path) -> list[int]:
    """Return the sizes in bytes of a history file and of its rotated predecessor, as far as they exist. A caller
    compares them to detect new events. Raises OSError.
    """
    found = []
    for path in (current, _old(current)):
        with suppress(FileNotFoundError):
            found.append(path.stat().st_size)
    return found


def lines(current: Path) -> list[bytes]:
    """Return the lines of a history file and of its rotated predecessor, oldest first. Raises OSError."""
    found: list[bytes] = []
    for path in (current, _old(current)):  # in this order, a rotation meanwhile repeats lines instead of hiding them
        with suppress(FileNotFoundError), path.open("rb") as file:
            found[:0] = file.read(2 * FILE_LIMIT).splitlines()
    return list(filter(None, found))


def _events(current: Path) -> Iterator[StateChange]:
    return filter(None, map(parse, lines(current)))


def _latest(events: Iterable[StateChange]) -> list[StateChange]:
    return [*events][-KEPT:]


def last_of(role: str, state_dir: Path) -> dict[str, StateChange]:
    """Return, by guest UUID, the last history event that a daemon of `role` has recorded. Empty after a read error."""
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


def _old(current: Path) -> Path:
    return current.with_suffix(".old.jsonl")


def _append(path: Path, change: StateChange) -> None:
    """Append one event, and rotate the file if it is full. Raises OSError.

    A single write keeps the lines of different daemons from interleaving. The leading newline separates the event from
    a line that a full disk has truncated.
    """
    event = codec.encode(replace(change, guest=change.guest[:TEXT_LIMIT], reason=change.reason[:TEXT_LIMIT]))
    del event["recorded"]  # always true here
    with open_fd(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT) as file:
        os.write(file, b"\n" + codec.dumps(event) + b"\n")
        os.fdatasync(file)  # the record of a failover must survive a power failure
        if os.fstat(file).st_size > FILE_LIMIT:
            fcntl.flock(file, fcntl.LOCK_EX)
            with suppress(FileNotFoundError):  # another daemon has just rotated the file
                if path.stat().st_ino == os.fstat(file).st_ino:  # otherwise it has been rotated already
                    path.rename(_old(path))


def parse(line: bytes) -> StateChange | None:
    """Return the event in a line of the history; None: the line is incomplete or damaged."""
    with suppress(codec.CodecError):
        event = codec.parse(line)
        if isinstance(event, dict) and "time" in event:  # its default would be the time of reading
            return codec.decode(StateChange, event, lenient=True)
    return None
