"""The file in the run directory through which a host's primaries share --max-overhead.

The content is only advice: at worst a guest gets an equal part of the budget, or all of it.
"""

from __future__ import annotations

import struct
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from checkpointd.primary.slot_table import SlotTable

NAME: Final = "overhead"
SLOT: Final = struct.Struct("=qd")  # when it was written, in ns of CLOCK_MONOTONIC; the share of a CPU in use
PERIOD: Final = 0.5  # s between two exchanges; it covers at least five checkpoints of a busy guest
EXPIRY_NS: Final = 2_000_000_000  # of an entry; four periods, because threads are late on a busy host
CLOSE_TIMEOUT: Final = 0.2  # s after which close() abandons a thread that hangs in the file system


class OverheadTable(SlotTable):
    """One primary's access to the file."""

    def __init__(self, run_dir: Path) -> None:
        super().__init__(run_dir / NAME, SLOT, EXPIRY_NS, "--max-overhead")

    def exchange(self, used: float, now: int) -> tuple[float, ...]:
        """Publish this guest's share of a CPU, and return those of the other guests that use any. See publish()."""
        return tuple(share for (share,) in self.publish(now, used) if share > 0)


class OverheadThread:
    """Exchanges the overhead periodically, so that the epoch loop does no I/O for it. Any thread may read it."""

    def __init__(self, run_dir: Path, spent_ns: Callable[[], int]) -> None:
        """`spent_ns` returns the guest's total cost. It is called on the thread."""
        self.neighbours: tuple[float, ...] = ()  # the same for the other guests
        self._run_dir = run_dir
        self._spent_ns = spent_ns
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="overhead", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_TIMEOUT)

    def _run(self) -> None:
        then, spent_then = time.monotonic_ns(), self._spent_ns()
        with OverheadTable(self._run_dir) as table:
            while not self._closed.wait(PERIOD):
                now, spent = time.monotonic_ns(), self._spent_ns()
                used = (spent - spent_then) / (now - then)
                then, spent_then = now, spent
                self.neighbours = table.exchange(used, now)
