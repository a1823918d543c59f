"""A host on this machine: starts, monitors and kills guests, daemons and commands as separate processes.

The rig waits for a process by its sd_notify(3) messages (READY=1, STATUS=...), never by sleeping. If the process exits
instead, the error includes its log.
"""

from __future__ import annotations

import itertools
import json
import os
import select
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple, Self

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
COMMAND_LIMIT = 3 * PATIENCE  # s; a command may wait for several processes to start, one after the other
POLL = 0.02  # s between two checks of a condition that has no event
LOG_TAIL = 4000  # characters of a log shown with an error


class RigError(CheckpointdError):
    """A process has exited or timed out while the rig waited for it. The message includes the end of its log."""


class Result(NamedTuple):
    """The outcome of a command."""

    returncode: int  # negative: the signal that has ended it
    stdout: str  # includes stderr


class Daemon:
    """A process `checkpointd ARGUMENTS`, with its output in `log`, and its sd_notify messages on `notify`."""

    def __init__(
        self, name: str, arguments: Sequence[str], process: subprocess.Popen[bytes], log: Path, notify: socket.socket
    ) -> None:
        self.name, self.arguments, self.log, self.notify = name, arguments, log, notify
        self.process, self.pid = process, process.pid
        self.notifications: list[str] = []  # every notify assignment so far, oldest first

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
        while self.notify.fileno() >= 0 and self._listen(0):
            pass
        return len(self.notifications)

    def last_state(self) -> str:
        """Return the last state that the daemon has reported, or ""."""
        self.catch_up()
        states = [word for word in self.notifications if word.startswith("STATUS=")]
        return states[-1].removeprefix("STATUS=") if states else ""

    def is_ready(self) -> bool:
        """Return whether the daemon has reported readiness."""
        self.catch_up()
        return "READY=1" in self.notifications

    def signal(self, number: int) -> None:
        """Signal the process, if it still runs."""
        self.process.send_signal(number)

    def kill(self) -> None:
        """Kill the process by SIGKILL, as a crash would, and wait for its end."""
        self.process.kill()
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
    """A host: the processes that use one state directory and one run directory. close() kills them. Methods raise
    RigError. tests/support/rigs/machines.py adds namespaces.
    """

    command_limit = COMMAND_LIMIT  # s

    def __init__(self, directory: Path) -> None:
        """`directory` is created if necessary, and names the host. It has to be short, because it contains sockets."""
        self.directory, self.name = directory, directory.name
        self.state_dir, self.run_dir = directory / "state", directory / "run"
        self.daemons: list[Daemon] = []  # without the commands that have completed
        self.history: list[Daemon] = []  # all that were started
        self._numbers = itertools.count()
        self.environment = {
            **os.environ,
            "CHECKPOINTD_CONFIG": os.devnull,  # this host's file may name a real secondary and a real fence
            "CHECKPOINTD_STATE_DIR": str(self.state_dir),
            RUN_VARIABLE: str(self.run_dir),
            "CHECKPOINTD_FAULTS": "",
            "PYTHONUNBUFFERED": "1",
            # a machine that is busy for seconds must not cost a guest its replica
            "CHECKPOINTD_MAX_OUTPUT_DELAY": "0s",
            "CHECKPOINTD_DISK_JOURNAL": "16MiB",  # the guests' disks are small, and a journal is preallocated
        }
        for name in ("state", "run", "logs"):
            (directory / name).mkdir(mode=0o700, parents=True, exist_ok=True)

    @cached_property
    def ports(self) -> dict[str, int]:
        """The ports of secondary()."""
        return {name: free_port() for name in ("control", "bulk", "metrics")}

    def start(self, name: str, *arguments: str, faults: str = "") -> Daemon:
        """Start `checkpointd ARGUMENTS` as a process. `name` is unique among the running ones. `faults`: rules of
        checkpointd.util.failpoints.
        """
        number = next(self._numbers)
        log, address = self.directory / "logs" / f"{number:04}-{name}.log", str(self.directory / f"n{number}")
        environment = self.environment | {"NOTIFY_SOCKET": address} | ({"CHECKPOINTD_FAULTS": faults} if faults else {})
        notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        notify.bind(address)
        with log.open("wb") as output:
            process = self._spawn(arguments, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=environment)
        self.daemons.append(daemon := Daemon(name, arguments, process, log, notify))
        self.history.append(daemon)
        return daemon

    def _spawn(self, arguments: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
        return subprocess.Popen(module_command("checkpointd.cli.main", *arguments), **options)

    def running(self, name: str) -> Daemon | None:
        """Return the oldest running process with this name."""
        return next((each for each in self.daemons if each.name == name and each.code is None), None)

    def run(self, *arguments: str) -> str:
        """Run a command that must succeed, and return its output."""
        code, text = self.call(*arguments)
        if code:
            raise self.failed(arguments, f"exited with code {code}: {text}")
        return text

    def call(self, *arguments: str, timeout: float | None = None) -> Result:
        """Run `checkpointd ARGUMENTS` to completion. `timeout`: in s; by default `command_limit`."""
        return self.finish(self.start(arguments[0], *arguments), timeout or self.command_limit)

    def finish(self, command: Daemon, timeout: float) -> Result:
        """Wait for the exit of a command. It is killed after `timeout` s."""
        if not command.ended(timeout):
            command.process.kill()  # without a wait, because it may be blocked on hung storage
            raise self.failed(command.arguments, f"did not complete within {timeout:.0f} s")
        self.daemons.remove(command)
        command.close()
        return Result(command.wait(), command.text())

    def failed(self, arguments: Sequence[str], how: str) -> RigError:
        """Return the error for a command, with this host's logs."""
        return RigError(
            f"`checkpointd {' '.join(arguments)}` on {self.name} {how}\nFix the cause in the logs below, then retry.\n"
            f"{self.logs()}"
        )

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
                yield send_command(entry, requests.Status()) or {}

    def entries(self, role: str) -> list[registry.DaemonEntry]:
        """Return the daemons of that role, as the run directory lists them."""
        found = [registry.agent(self.run_dir)] if role == "agent" else registry.running(self.run_dir)
        return [entry for entry in found if entry and entry.role == role]

    def logs(self) -> str:
        return "\n".join(daemon.tail() for daemon in self.daemons)

    def close(self) -> None:
        self.power_off()

    def power_off(self) -> None:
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
        for daemon in self.daemons[::-1]:
            daemon.close()
        for document in (self.run_dir / "embedded").glob("*/*/domain.json"):
            with suppress(OSError, ValueError, KeyError, TypeError):
                kill(HostIdentity(**json.loads(document.read_text())["host"]))


def _signal(pids: set[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
