"""The file in the run directory through which a host's primaries share --max-overhead.

Each publishes the CPU share that its checkpoints use. If the content is wrong or missing, at worst a guest gets an
equal part of --max-overhead, or all of it.
"""

from __future__ import annotations

import struct
import time
from pathlib import Path
from typing import Final

from checkpointd.primary.slot_table import SlotTable

NAME: Final = "overhead"
SLOT: Final = struct.Struct("=qd")  # when it was written, in ns of CLOCK_MONOTONIC; the share of a CPU in use
PERIOD: Final = 0.5  # s between two exchanges; it covers at least five checkpoints of a busy guest
EXPIRY_NS: Final = 2_000_000_000  # of an entry; four periods, because threads are late on a busy host


class OverheadTable(SlotTable):
    """Publishes the CPU share that one guest's checkpoints use, and reads the shares of the host's other guests."""

    def __init__(self, run_dir: Path) -> None:
        super().__init__(run_dir / NAME, SLOT, EXPIRY_NS, "--max-overhead")
        self.neighbours: tuple[float, ...] = ()  # the result of the last poll(); any thread may read it
        self._previous: tuple[int, int] | None = None  # `spent_ns` and the time at the last poll()

    def poll(self, spent_ns: int) -> float:
        """Publish the CPU share that this guest's checkpoints have used since the last call, and read the other guests'
        shares into `neighbours`. Return the s until the next call.

        `spent_ns`: the total cost of the guest's checkpoints so far.
        """
        now = time.monotonic_ns()
        if self._previous:
            spent_then, then = self._previous
            self.neighbours = self.exchange((spent_ns - spent_then) / (now - then), now)
        self._previous = spent_ns, now
        return PERIOD

    def exchange(self, used: float, now: int) -> tuple[float, ...]:
        """Publish the share of a CPU that this guest's checkpoints have `used`, and return the other guests' nonzero
        shares. `now`: ns of CLOCK_MONOTONIC.
        """
        return tuple(share for (share,) in self.publish(now, used) if share > 0)
