"""Measures from outside how long a Xen domain stands still, whoever stops it."""

from __future__ import annotations

import statistics
import time

from checkpointd.bench.engine import BenchError
from checkpointd.hypervisor.xen.lib import ffi, lib, open_libs

# Pause between two looks, in multiples of the time of one: looking takes a tenth of a processor, however slow it is.
REST = 9
LOOKS = 50  # that are timed to find how long one takes


class Stops:
    """Measures each stop of a domain, by looking whether it is suspended: the caller calls look() every `every` s."""

    def __init__(self, domid: int) -> None:
        self._domid = domid
        self._libs = open_libs()
        self._info = ffi.new("struct xen_dominfo *")
        began = time.monotonic()
        for _ in range(LOOKS):
            self.stands()
        self.every = REST * (time.monotonic() - began) / LOOKS  # s
        self._since: float | None = None  # when the present stop was first seen; None: the domain runs
        self._lasted: list[float] = []

    def stands(self) -> bool:
        """Tell whether the domain is suspended now. Raises BenchError if it has ended."""
        if lib.xen_domain_state(self._libs, self._domid, self._info) < 0:
            raise BenchError(f"domain {self._domid} has ended while it was measured")
        return bool(lib.xen_is_suspended(self._info))

    def so_far(self) -> int:
        """Return how many stops are over."""
        return len(self._lasted)

    def mean(self, first: int, count: int) -> float:
        """Return the mean length of `count` stops from number `first` on, in s. A single length may be wrong by the
        time between two looks, and is too long as often as too short.
        """
        counted = self._lasted[first : first + count]
        if not counted:
            raise BenchError(f"no stop was seen with a look every {self.every * 1000:.1f} ms")
        return statistics.mean(counted)

    def look(self) -> None:
        stands, now = self.stands(), time.monotonic()
        if stands and self._since is None:
            self._since = now
        elif self._since is not None and not stands:
            self._lasted.append(now - self._since)
            self._since = None
