"""The list of daemons that run on this host: one small file each in the run directory.

A killed daemon leaves a stale file. The pid and start time in the file identify it as stale even if the pid is reused.
"""

from __future__ import annotations

import os
import pwd
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from checkpointd.daemon import paths
from checkpointd.util import codec
from checkpointd.util.closing import Closing
from checkpointd.util.errors import DaemonError
from checkpointd.util.fs import is_listening
from checkpointd.util.proc import is_trusted, start_time

SCHEMA = 1
_LARGEST = 65536  # bytes; a longer file is not an entry


@dataclass(frozen=True, slots=True)
class DaemonEntry:
    """The registration of one daemon."""

    role: str  # `primary`, `secondary` or `agent`
    id: str  # unique within the role: the guest's UUID, or the control port
    pid: int  # its process ID
    start_time: int  # when the process started, in clock ticks since boot (field 22 of /proc/PID/stat)
    domid: int | None  # the guest's domain ID; only for a primary
    http: str | None  # the base URL of its metrics, unless HTTP is disabled
    control_socket: str  # the path of the Unix socket that accepts commands
    state_dir: str = field(default="", kw_only=True)  # the absolute path of its state directory
    settings: Mapping[str, str] = field(default_factory=dict, kw_only=True, hash=False)  # its options at the start


class Registration(Closing):
    """Adds this process to the host's list of running daemons, until close()."""

    def __init__(
        self,
        run_dir: Path,
        role: str,
        ident: str,
        *,
        domid: int | None,
        http: str | None,
        control_socket: str,
        state_dir: str = "",
        settings: Mapping[str, str] | None = None,
    ) -> None:
        pid = os.getpid()
        started = start_time(pid)
        assert started is not None
        self.entry = DaemonEntry(
            role,
            id=ident,
            pid=pid,
            start_time=started,
            domid=domid,
            http=http,
            control_socket=control_socket,
            state_dir=state_dir,
            settings=settings or {},
        )
        directory = paths.private(paths.private(run_dir) / "daemons")
        self.path = directory / f"{role}-{ident}.json"
        temporary = directory / f".{role}-{ident}.{pid}"
        temporary.write_bytes(codec.dumps({"schema": SCHEMA, **codec.encode(self.entry)}) + b"\n")
        temporary.rename(self.path)  # atomic for readers

    def close(self) -> None:
        """Remove this daemon's file from the run directory, unless a later daemon has overwritten it. Idempotent."""
        if _read(self.path) == self.entry:
            self.path.unlink(missing_ok=True)


def running(run_dir: Path) -> list[DaemonEntry]:
    """Return the running primaries and secondaries, sorted by role and id. Raises DaemonError if the list of daemons is
    unreadable.
    """
    return [entry for entry in _running(run_dir) if entry.role != "agent"]


def agent(run_dir: Path) -> DaemonEntry | None:
    """Return the running agent, or None. Raises DaemonError."""
    return next((entry for entry in _running(run_dir) if entry.role == "agent"), None)


def _running(run_dir: Path) -> list[DaemonEntry]:
    directory = run_dir / "daemons"
    try:
        names = sorted(os.listdir(directory))
    except FileNotFoundError:
        return []
    except OSError as error:
        raise DaemonError(
            f"Cannot list the running daemons in {directory}: {error.strerror}. Run this command as their user or as "
            "root."
        ) from error
    entries = []
    for path in (directory / name for name in names if name.endswith(".json") and not name.startswith(".")):
        entry = _read(path)
        if entry is not None and _is_running(entry):
            entries.append(entry)
    return entries


def _is_running(entry: DaemonEntry) -> bool:
    """Check whether a daemon is running: by its socket, which works across containers, or else by its process."""
    return is_listening(Path(entry.control_socket)) or start_time(entry.pid) == entry.start_time


@dataclass(frozen=True, slots=True)
class DaemonProcess:
    """A daemon that was found in /proc by its command line, whether or not it is registered in the run directory."""

    role: str
    pid: int
    user: str


def elsewhere(proc: Path = Path("/proc")) -> list[DaemonProcess]:
    """Return the daemons in /proc that root or this user runs, whatever run directory they use."""
    found = []
    for entry in proc.iterdir():
        if not entry.name.isdecimal():
            continue
        with suppress(OSError):  # the process has just exited
            if not is_trusted(entry):
                continue
            role = _role_of((entry / "cmdline").read_bytes().decode(errors="replace").split("\0"))
            if role is not None:
                found.append(DaemonProcess(role, int(entry.name), _user(entry.stat().st_uid)))
    return found


def _role_of(words: list[str]) -> str | None:
    """Return the role in the command line python [-P] [-m] checkpointd[.cli.main] ROLE ..., or None if it is not a
    daemon.
    """
    if not Path(words[0]).name.startswith("py"):
        return None
    for word, role in pairwise(words[1:]):
        if not word.startswith("-"):
            is_checkpointd = word == "checkpointd.cli.main" or Path(word).name == "checkpointd"
            return role if is_checkpointd and role in ("primary", "secondary", "agent") else None
    return None


def _user(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)


def _read(path: Path) -> DaemonEntry | None:
    with suppress(OSError, codec.CodecError), path.open("rb") as file:
        fields = codec.parse(file.read(_LARGEST))
        if isinstance(fields, dict) and fields.pop("schema", None) == SCHEMA:
            return codec.decode(DaemonEntry, fields)
    return None
