"""Lab processes that outlive their parent. Each is identified by PID and start time, so it can be killed safely."""

from __future__ import annotations

import json
import os
import select
import signal
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Self

from checkpointd.util import syscalls
from tests.support.lab.paths import LabError

WAIT_LIMIT = 60.0  # s; SIGKILL can take this long while the machine writes memory back to disk


@dataclass(frozen=True, slots=True)
class Process:
    pid: int
    start_time: int  # clock ticks since boot (proc(5), field 22); distinguishes processes with the same PID

    @classmethod
    def of(cls, pid: int) -> Self:
        return cls(pid, _start_time(pid))

    def alive(self) -> bool:
        try:
            return _start_time(self.pid) == self.start_time and _state(self.pid) != "Z"
        except OSError:
            return False

    def kill(self, limit: float = WAIT_LIMIT) -> None:
        """Send SIGKILL, and wait for the exit."""
        try:
            handle = syscalls.pidfd_open(self.pid)
        except ProcessLookupError:
            return
        try:
            if self.alive():  # checked after pidfd_open, so that the PID cannot have been reused
                with suppress(ProcessLookupError):
                    syscalls.pidfd_send_signal(handle, signal.SIGKILL)
                self._wait(handle, limit)
        finally:
            os.close(handle)

    def wait(self, limit: float) -> None:
        try:
            handle = syscalls.pidfd_open(self.pid)
        except ProcessLookupError:
            return
        try:
            if self.alive():
                self._wait(handle, limit)
        finally:
            os.close(handle)

    def _wait(self, handle: int, limit: float) -> None:
        if not select.select([handle], [], [], limit)[0]:
            raise LabError(f"process {self.pid} has not exited after {limit:.0f} s")


def _start_time(pid: int) -> int:
    return int(_stat(pid)[19])


def _state(pid: int) -> str:
    return _stat(pid)[0]


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat from the third on. The second may contain spaces."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


@dataclass(frozen=True, slots=True)
class Record:
    """A file that maps a name to a process. All lab commands read it."""

    name: str
    process: Process
    facts: dict[str, Any]

    def write(self, directory: Path) -> None:
        path = directory / f"{self.name}.json"
        new = path.with_suffix(".new")
        new.write_text(json.dumps(asdict(self)))
        new.rename(path)

    @classmethod
    def last(cls, directory: Path, name: str) -> Record | None:
        """Return the latest record with this name, even if its process has exited; None if there is none."""
        try:
            data = json.loads((directory / f"{name}.json").read_text())
        except FileNotFoundError:
            return None
        return cls(data["name"], Process(**data["process"]), data["facts"])

    @classmethod
    def read(cls, directory: Path, name: str) -> Record | None:
        """Return the record with this name, or None if its process is not running."""
        record = cls.last(directory, name)
        return record if record and record.process.alive() else None
