"""Detects storage that hangs instead of failing: a full thin pool, a suspended volume, a frozen file system."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

# s; an overloaded disk completes a request within a few seconds, and the kernel's own timeout for one is 30 s.
LIMIT: Final = 15.0


class Stall(NamedTuple):
    """A volume that has not completed a request for LIMIT or longer."""

    name: str  # its path
    seconds: float

    def __str__(self) -> str:
        return (
            f"I/O to {self.name} has hung for {self.seconds:.0f} s. Check for a full thin pool (`lvs`), a suspended "
            "volume (`dmsetup info`), a frozen file system or a lost storage path (`dmesg`)."
        )


class PendingCalls:
    """Times blocking calls to storage, so that another thread can report one that hangs. Thread-safe."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        """`clock` returns seconds."""
        self._clock = clock
        self._pending: dict[object, tuple[float, str]] = {}

    @contextmanager
    def timing(self, name: str) -> Iterator[None]:
        """Time the `with` block as one call to the file `name`."""
        key = object()
        self._pending[key] = (self._clock(), name)
        try:
            yield
        finally:
            del self._pending[key]

    def stall(self) -> Stall | None:
        """Return the oldest pending call if it has exceeded LIMIT. Never blocks."""
        now = self._clock()
        since, name = min(self._pending.copy().values(), default=(now, ""))
        return Stall(name, now - since) if name and now - since >= LIMIT else None


class DeviceProgress:
    """Detects a stall of a block device that others use, from successive readings of its `stat` file in sysfs
    (Documentation/block/stat.rst). Pure.
    """

    def __init__(self, name: str) -> None:
        """`name`: the path to report."""
        self._name = name
        self._counts: tuple[str, ...] = ()
        self._since = 0.0  # s; the last reading at which the device was idle or had made progress

    def observe(self, stat: str, now: float) -> Stall | None:
        """Take a reading made at `now` (s), and return the stall if there is one."""
        fields = stat.split()
        # Device-mapper counts a request when it is submitted, but adds its duration only on completion.
        counts = (fields[3], fields[7])  # ms spent on reads and on writes
        busy = int(fields[8]) > 0  # requests in flight
        if not busy or counts != self._counts:
            self._counts, self._since = counts, now
        return Stall(self._name, now - self._since) if busy and now - self._since >= LIMIT else None
