"""Follows files in dom0 line by line, and records the arrival time of each line."""

from __future__ import annotations

import subprocess
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self

from tests.support.lab.guests import Tick, ticks
from tests.support.lab.paths import LabError

if TYPE_CHECKING:
    from tests.support.lab.machine import Machine

TICK_LIMIT = 240.0  # s from the creation of a guest to its first tick; 20 s on an idle machine
CONSOLES = "/var/log/xen/console"


@dataclass(frozen=True, slots=True)
class Line:
    at: float  # s, time.monotonic() of the machine that runs the lab
    text: str


class Follower:
    """The lines of some files on a host. Stops when the host does."""

    def __init__(self, machine: Machine, *paths: str) -> None:
        self.lines: list[Line] = []
        self._ended = False
        self._changed = threading.Condition()
        self._process = subprocess.Popen(
            # -F: the files need not exist yet. Lines arrive unsplit, because tail writes what it reads.
            [*machine.ssh_command(), f"exec tail -q -n +1 -s 0.1 -F {' '.join(paths)} 2>/dev/null"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        self._thread = threading.Thread(target=self._follow, name=f"follow-{machine.name}", daemon=True)
        self._thread.start()

    def _follow(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            with self._changed:
                self.lines.append(Line(time.monotonic(), line.decode(errors="replace").rstrip("\r\n")))
                self._changed.notify_all()
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    @property
    def text(self) -> str:
        with self._changed:
            return "\n".join(line.text for line in self.lines)

    def clear(self) -> None:
        """Discard the lines that have arrived so far."""
        with self._changed:
            self.lines.clear()

    def wait(self, found: Callable[[list[Line]], bool], limit: float, what: str) -> None:
        """Wait until `found` is true for the lines. Raises LabError after `limit` s, or once the host has stopped."""
        with self._changed:
            self._changed.wait_for(lambda: self._ended or found(self.lines), limit)
            if not found(self.lines):
                when = "before the host stopped" if self._ended else f"within {limit:.0f} s"
                last = "\n".join(line.text for line in self.lines[-20:])
                raise LabError(f"{what}: not seen {when}; the last lines:\n{last}")

    def wait_for(self, text: str, limit: float) -> Line:
        self.wait(lambda lines: any(text in line.text for line in lines), limit, repr(text))
        return next(line for line in self.lines if text in line.text)

    def close(self) -> None:
        self._process.kill()
        self._thread.join()
        if self._process.stdout:
            self._process.stdout.close()
        self._process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Console(Follower):
    """A guest's console on its current or future host. The log keeps the name that its domain had at first."""

    def __init__(self, machine: Machine, guest: str) -> None:
        suffixes = ("", "--incoming", "--secondary-vm", "--replica-shell")
        super().__init__(machine, *(f"{CONSOLES}/guest-{guest}{suffix}.log" for suffix in suffixes))

    @property
    def ticks(self) -> list[tuple[float, Tick]]:
        with self._changed:
            return [(line.at, tick) for line in self.lines for tick in ticks(line.text)]

    def wait_ticks(self, count: int, limit: float = TICK_LIMIT, *, after: float = 0.0) -> list[tuple[float, Tick]]:
        """Wait for at least `count` ticks after the time `after`. Raises LabError if the guest reports corruption."""

        def parsed(lines: list[Line]) -> list[tuple[float, Tick]]:
            return [(line.at, item) for line in lines if line.at > after for item in ticks(line.text)]

        self.wait(lambda lines: len(parsed(lines)) >= count, limit, f"{count} ticks of the guest")
        seen = parsed(self.lines)
        wrong = [line.text for line in self.lines if "CORRUPT" in line.text]
        if wrong:
            raise LabError("the guest has detected corruption:\n" + "\n".join(wrong[:20]))
        return seen
