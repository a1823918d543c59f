"""Starts, monitors and kills guests, primaries and secondaries as separate processes.

The rig waits for a process by its sd_notify(3) messages (READY=1, STATUS=...), never by sleeping. If the process exits
instead, the error includes its log.
"""

from __future__ import annotations

import json
import os
import select
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.daemon.paths import RUN_VARIABLE
from checkpointd.ha import requests
from checkpointd.util.closing import Closing
from checkpointd.util.errors import CheckpointdError
from checkpointd.util.proc import HostIdentity, kill, with_environment
from checkpointd.util.spawn import module_command
from deploy.demos.ports import free_port

# s; a slow machine that starts several interpreters at once needs tens of seconds
PATIENCE = 60.0
POLL = 0.02  # s between two checks of a condition that has no event
LOG_TAIL = 4000  # characters of a log shown with an error


class RigError(CheckpointdError):
    """A process has exited or timed out while the rig waited for it. The message includes the end of its log."""


class Daemon:
    """A process `checkpointd ARGUMENTS`, with its output in `log`, and its notify socket at `address`."""

    def __init__(
        self, name: str, arguments: Sequence[str], environment: Mapping[str, str], log: Path, address: Path
    ) -> None:
        self.name, self.arguments, self.log = name, arguments, log
        self.notifications: list[str] = []  # every notify assignment so far, oldest first
        self.notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.notify.bind(str(address))
        environment = {**environment, "NOTIFY_SOCKET": str(address)}
        with log.open("wb") as output:
            self.process = self._spawn(stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment)
        self.pid = self.process.pid

    def _spawn(self, **options: Any) -> subprocess.Popen[bytes]:
        return subprocess.Popen(module_command("checkpointd.cli.main", *self.arguments), **options)

    @property
    def code(self) -> int | None:
        """The exit code, or None while the process runs."""
        return self.process.poll()

    def text(self) -> str:
        return self.log.read_text(errors="replace")

    def has_booted(self, timeout: float = PATIENCE) -> bool:
        """Wait for the line that `checkpointd guest` prints when its guest runs. Return False if it exits instead."""
        deadline = time.monotonic() + timeout
        while " runs: " not in self.text() and not self.ended(POLL):
            if time.monotonic() > deadline:
                raise RigError(f"{self.name} did not start in time. Check this host's load, then retry.\n{self.tail()}")
        return " runs: " in self.text()

    def wait_for(self, wanted: Callable[[str], bool], what: str, *, timeout: float = PATIENCE, since: int = 0) -> str:
        """Wait for a notify message for which `wanted` returns True, and return it. Messages before number `since` do
        not count. `what` describes the awaited event in an error.
        """
        deadline = time.monotonic() + timeout
        checked = since
        while True:
            while checked < len(self.notifications):
                checked += 1
                if wanted(self.notifications[checked - 1]):
                    return self.notifications[checked - 1]
            left = deadline - time.monotonic()
            ended = self.process.poll() is not None
            if not self._listen(0 if ended else min(left, 0.2)) and (ended or left <= 0):
                how = f"exited with code {self.process.returncode}" if ended else f"timed out after {timeout:.0f} s"
                raise RigError(
                    f"{self.name} {how} instead of {what}. Fix the cause in its log below, then retry. Its "
                    f"notifications: {self.notifications[-5:]}\n{self.tail()}"
                )

    def ready(self) -> Self:
        self.wait_for(lambda word: word == "READY=1", "becoming ready")
        return self

    def state(self, *states: str, timeout: float = PATIENCE, since: int = 0) -> str:
        """Wait until the daemon reports one of `states` for itself or for a guest."""
        return self.wait_for(
            lambda word: word.startswith("STATUS=") and word.split()[-1].removeprefix("STATUS=") in states,
            f"reaching {' or '.join(states)}",
            timeout=timeout,
            since=since,
        )

    def _listen(self, timeout: float) -> bool:
        if not select.select([self.notify], [], [], max(0, timeout))[0]:
            return False
        self.notifications += self.notify.recv(65536).decode(errors="replace").splitlines()
        return True

    def catch_up(self) -> int:
        """Read all messages until now. Return their number, to be given as `since`."""
        while self._listen(0):
            pass
        return len(self.notifications)

    def kill(self) -> None:
        """Kill the process by SIGKILL, as a crash would, and wait for its end."""
        with suppress(ProcessLookupError):
            self.process.send_signal(signal.SIGKILL)
        self.process.wait()

    def stop(self, timeout: float = PATIENCE) -> int:
        """Stop the process with SIGTERM, and return its exit code."""
        self.process.terminate()
        return self.wait(timeout)

    def wait(self, timeout: float = PATIENCE) -> int:
        try:
            return self.process.wait(timeout)
        except subprocess.TimeoutExpired:
            raise RigError(
                f"{self.name} did not end within {timeout:.0f} s. Check this host's load and the log below, then "
                f"retry.\n{self.tail()}"
            ) from None

    def ended(self, timeout: float) -> bool:
        """Wait for the process's end for at most `timeout` seconds, and return whether it has ended."""
        with suppress(subprocess.TimeoutExpired):
            self.process.wait(timeout)
        return self.process.poll() is not None

    def tail(self) -> str:
        return f"--- {self.log.name}\n{self.text()[-LOG_TAIL:]}---"

    def close(self) -> None:
        self.kill()
        self.notify.close()


class Rig(Closing):
    """Starts the processes of an installation in `directory`, and kills them at close(). The path has to be short,
    because it contains Unix sockets.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.daemons: list[Daemon] = []
        self.ports = {name: free_port() for name in ("control", "bulk", "metrics")}
        self.environment = {
            **os.environ,
            "CHECKPOINTD_CONFIG": os.devnull,  # this host's file may name a real secondary and a real fence
            "CHECKPOINTD_STATE_DIR": str(directory / "state"),
            RUN_VARIABLE: str(directory / "run"),
            "PYTHONUNBUFFERED": "1",
            # a machine that is busy for seconds must not cost a guest its replica
            "CHECKPOINTD_MAX_OUTPUT_DELAY": "0s",
            "CHECKPOINTD_DISK_JOURNAL": "16MiB",  # the guests' disks are small, and a journal is preallocated
        }
        for name in ("state", "run", "logs"):
            (directory / name).mkdir(mode=0o700, exist_ok=True)

    def start(self, name: str, *arguments: str, faults: str = "") -> Daemon:
        """Start `checkpointd ARGUMENTS` as a process. `name` is unique among the running ones. `faults`: rules of
        checkpointd.util.failpoints.
        """
        number = len(self.daemons)
        log = self.directory / "logs" / f"{number:02}-{name}.log"
        environment = {**self.environment, "CHECKPOINTD_FAULTS": faults}
        self.daemons.append(daemon := Daemon(name, arguments, environment, log, self.directory / f"n{number}"))
        return daemon

    def run(self, *arguments: str, timeout: float = PATIENCE) -> subprocess.CompletedProcess[str]:
        """Run `checkpointd ARGUMENTS` to completion. Its stdout includes stderr. Raises TimeoutExpired."""
        return subprocess.run(
            module_command("checkpointd.cli.main", *arguments),
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=timeout,
            check=False,
        )

    @property
    def run_dir(self) -> Path:
        return self.directory / "run"

    @staticmethod
    def udp_port() -> int:
        return free_port(socket.SOCK_DGRAM)

    def guest_is_up(self, guest: Daemon, *, timeout: float = PATIENCE) -> Daemon:
        if not guest.has_booted(timeout):
            raise RigError(f"{guest.name} did not start. Fix the cause in its log below, then retry.\n{guest.tail()}")
        return guest

    def guest(self, domid: int = 4, *arguments: str, faults: str = "") -> Daemon:
        """Start `checkpointd guest`, a process that runs an embedded guest. The guest listens at a free address unless
        `arguments` name one.
        """
        address = f"127.0.0.1:{self.udp_port()}"
        return self.start(
            f"guest{domid}", "guest", "--domid", str(domid), "--listen", address, *arguments, faults=faults
        )

    def secondary(self, *arguments: str, faults: str = "") -> Daemon:
        ports = self.ports
        return self.start(
            "secondary",
            *("secondary", "--control-port", str(ports["control"]), "--bulk-port", str(ports["bulk"])),
            *("--metrics", f"127.0.0.1:{ports['metrics']}", *arguments),
            faults=faults,
        )

    def primary(self, domid: int = 4, *arguments: str, faults: str = "") -> Daemon:
        ports = self.ports
        return self.start(
            f"primary{domid}",
            *("primary", "--domid", str(domid)),
            *("--secondary", f"127.0.0.1:{ports['control']}:{ports['bulk']}"),
            *("--metrics", f"127.0.0.1:{free_port()}", *arguments),
            faults=faults,
        )

    def status(self, role: str) -> dict[str, Any]:
        """Return the status of the first daemon of that role that answers; {} if none does."""
        return next(self.statuses(role), {})

    def statuses(self, role: str) -> Iterator[dict[str, Any]]:
        """Yield the status of each daemon of that role that answers."""
        for entry in self.entries(role):
            with suppress(CheckpointdError):
                yield send_command(entry, requests.Status())

    def entries(self, role: str) -> list[registry.DaemonEntry]:
        """Return the daemons of that role, as the run directory lists them."""
        return [entry for entry in registry.running(self.run_dir) if entry.role == role]

    def logs(self) -> str:
        return "\n".join(daemon.tail() for daemon in self.daemons)

    def close(self) -> None:
        """Kill the daemons and all their descendants at one instant, and wait until they have exited. Nothing writes to
        the directory afterwards.
        """
        mark = f"{RUN_VARIABLE}={self.run_dir}"  # all of them inherit it
        stopped: set[int] = set()
        while running := set(with_environment(mark)) - stopped:  # otherwise one could react to the death of another
            _signal(running, signal.SIGSTOP)
            stopped |= running
        while running := set(with_environment(mark)):
            _signal(running, signal.SIGKILL)
            time.sleep(POLL)
        self.kill_daemons()

    def kill_daemons(self) -> None:
        """Kill the processes that the rig has started, and the hosts of promoted guests, but no helper processes."""
        for daemon in reversed(self.daemons):
            daemon.close()
        for document in (self.directory / "run" / "embedded").glob("*/*/domain.json"):
            with suppress(OSError, ValueError, KeyError, TypeError):
                kill(HostIdentity(**json.loads(document.read_text())["host"]))


def _signal(pids: set[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
