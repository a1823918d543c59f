"""Real clients of the database guest's services: pgbench, curl and ssh. Each repeats one operation without a pause.

A *script* is a shell command that runs the clients. Each client prints MARK before each operation, as pgbench does.
"""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import threading
import time
from bisect import bisect_right
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from pathlib import Path

from checkpointd.util.closing import Closing
from tests.support.lab import requirements
from tests.support.lab.paths import LabError

HERE = Path(__file__).parent
PREPARE = HERE / "prepare"
PROGRAMS = {"pgbench": "postgresql", "curl": "curl"}  # and their Debian packages; the lab has ssh
MARK = "client {} executing script"
FAILED = "a client has failed"
WAIT_LIMIT = 1200.0  # s of the wall clock; an operation in virtual time takes up to 20 on an idle machine
LINES_KEPT = 10  # of the clients' output, for an error message
# No operation reuses the connection or the TLS session of an earlier one.
CURL = "curl -sS --fail --fail-early --insecure --noproxy '*' --no-sessionid -H 'Connection: close' -o /dev/null"


def install() -> None:
    """Install the missing clients on this machine. Raises LabError."""
    requirements.install([package for program, package in PROGRAMS.items() if not shutil.which(program)])


def pgbench(name: str, url: str, clients: int) -> str:
    """Return the script of clients that run the transaction in NAME.sql over persistent connections."""
    file = shlex.quote(str(HERE / f"{name}.sql"))
    # With one thread each, the clients connect concurrently.
    return f"pgbench --debug --file={file} --no-vacuum --client={clients} --jobs={clients} --time=86400 '{url}'"


def https(url: str, clients: int) -> str:
    """Return the script of clients that fetch `url`, each time on a new connection."""
    mark = MARK.format("$client")
    client = f'echo {mark}; {CURL} -w "%{{stderr}}{mark}\\n" "{url}?[1-1000000]"; echo {FAILED}'
    # Line buffering, because curl otherwise writes the mark one character at a time.
    return f"for client in $(seq {clients}); do ({client}) 2>&1 | grep --line-buffered . & done; wait"


def repeated(command: str) -> str:
    """Return the script of one client that repeats a shell command."""
    return f"while echo {MARK.format(0)} && {command} </dev/null; do :; done"


def progress(starts: Sequence[float], at: float) -> float:
    """Return how many operations a client had completed at a time, including the elapsed share of the current one.

    `starts`: when its operations began; one must be later than `at`, and one must not.
    """
    current = bisect_right(starts, at) - 1
    return current + (at - starts[current]) / (starts[current + 1] - starts[current])


class Clients(Closing):
    """Runs a script, and records when each operation begins. Methods raise LabError once a client has failed."""

    def __init__(self, start: Callable[..., subprocess.Popen[str]], script: str, count: int) -> None:
        """`start`: starts a program on the clients' network, with a pipe for its merged output."""
        self._count, self._failed = count, False
        self._starts: dict[str, list[float]] = defaultdict(list)  # by client; s of time.monotonic()
        self._output: deque[str] = deque(maxlen=LINES_KEPT)
        self._changed = threading.Condition()
        # In a PID namespace, so that one signal ends all processes of the script.
        self._process = start("unshare", "--pid", "--kill-child", "sh", "-c", script)
        self._thread = threading.Thread(target=self._read, name="clients", daemon=True)
        self._thread.start()

    def _read(self) -> None:
        assert self._process.stdout
        mark = re.compile(MARK.format(r"(\d+)"))
        for line in self._process.stdout:
            self._output.append(line)
            if FAILED in line or "error:" in line:  # pgbench continues with its other clients
                break
            if found := mark.search(line):
                with self._changed:
                    self._starts[found[1]].append(time.monotonic())
                    self._changed.notify_all()
        with self._changed:
            self._failed = True
            self._changed.notify_all()

    def _wait(self, reached: Callable[[list[float]], bool]) -> list[list[float]]:
        def all_reached() -> bool:
            return sum(map(reached, self._starts.values())) == self._count

        with self._changed:
            if not self._changed.wait_for(lambda: self._failed or all_reached(), WAIT_LIMIT) or self._failed:
                raise LabError(f"the clients have failed or timed out; their last output:\n{''.join(self._output)}")
            return [list(starts) for starts in self._starts.values()]

    def wait(self, operations: int) -> list[list[float]]:
        """Wait until each client runs and has completed so many operations. Return the start times, by client."""
        return self._wait(lambda starts: len(starts) > operations)

    def operations(self, begin: float, end: float) -> float:
        """Return the number of operations between two times of time.monotonic(), which must follow a wait().

        Waits for the operations in progress at `end`. They count in part, because a window may hold only one or two.
        """
        clients = self._wait(lambda starts: starts[-1] > end)
        return sum(progress(starts, end) - progress(starts, begin) for starts in clients)

    def interrupt(self) -> None:
        """Kill the clients, which ends any wait."""
        self._process.kill()

    def close(self) -> None:
        self.interrupt()
        self._thread.join()
        self._process.communicate()
