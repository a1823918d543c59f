"""Reads a file in dom0 line by line as it grows, and notes when each line came."""

from __future__ import annotations

import subprocess
import threading
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Self, TypeVar

from tests.support.lab.guests import Felt, Tick, felt, ticks
from tests.support.lab.paths import LabError

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.support.lab.machine import Machine

TICK_LIMIT = 240.0  # s from the creation of a guest to its first tick; 20 s alone on an idle machine
CONSOLES = "/var/log/xen/console"
SaidT = TypeVar("SaidT", Tick, Felt)


@dataclass(frozen=True, slots=True)
class Line:
    at: float  # s, time.monotonic() of the machine that holds the lab
    text: str


class Follower:
    """Lines of some files of a host. It ends with the host."""

    def __init__(self, machine: Machine, *paths: str) -> None:
        self.lines: list[Line] = []
        self._changed = threading.Condition()
        self._process = subprocess.Popen(
            # -F: they need not be there yet. A pipe's line is whole, for tail writes what it reads.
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

    @property
    def text(self) -> str:
        with self._changed:
            return "\n".join(line.text for line in self.lines)

    def wait(self, found: Callable[[list[Line]], bool], limit: float, what: str) -> None:
        """Wait until `found` is true of the lines; LabError with the last ones after `limit` seconds."""
        with self._changed:
            if not self._changed.wait_for(lambda: found(self.lines), limit):
                last = "\n".join(line.text for line in self.lines[-20:])
                raise LabError(f"{what}: not seen within {limit:.0f} s; the last lines:\n{last}")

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
    """A guest's console, on the host where the guest is or will be: libxl calls it NAME--incoming at first."""

    def __init__(self, machine: Machine, guest: str) -> None:
        super().__init__(machine, *(f"{CONSOLES}/guest-{guest}{suffix}.log" for suffix in ("", "--incoming")))

    @property
    def ticks(self) -> list[tuple[float, Tick]]:
        with self._changed:
            return [(line.at, tick) for line in self.lines for tick in ticks(line.text)]

    def wait_ticks(self, count: int, limit: float = TICK_LIMIT, *, after: float = 0.0) -> list[tuple[float, Tick]]:
        """Wait for at least `count` ticks after the moment `after`. Each must say that all was well."""
        return self._wait_said(ticks, count, limit, after)

    def wait_felt(self, count: int, limit: float, *, after: float) -> list[tuple[float, Felt]]:
        """Wait for so many lines in which a spinning guest says what it felt."""
        return self._wait_said(felt, count, limit, after)

    def _wait_said(
        self, parse: Callable[[str], list[SaidT]], count: int, limit: float, after: float
    ) -> list[tuple[float, SaidT]]:
        def come(lines: list[Line]) -> list[tuple[float, SaidT]]:
            return [(line.at, said) for line in lines if line.at > after for said in parse(line.text)]

        self.wait(lambda lines: len(come(lines)) >= count, limit, f"{count} words of the guest ({parse.__name__})")
        seen = come(self.lines)
        wrong = [line.text for line in self.lines if "CORRUPT" in line.text]
        if wrong:
            raise LabError("the guest found its memory wrong:\n" + "\n".join(wrong[:20]))
        return seen
