"""Decides how long an epoch may last while no output needs a checkpoint. Pure; times are nanoseconds."""

from __future__ import annotations

import math
from typing import Final

# An epoch fills an arena up to this fraction. A burst may double the dirty set, and an overflow needs pre-copy while
# output is buffered.
MAX_FILL: Final = 0.6
MIN_LOAD: Final = 0.001  # of a limit; an empty epoch that lasted for only an instant predicts nothing


class IdleInterval:
    """The longest epoch that fits an arena, and whose transfer the next packet can wait for.

    It is extrapolated from the last epoch. That errs on the short side, because a guest dirties the same pages
    repeatedly.
    """

    def __init__(self) -> None:
        self._ns = 0.0
        self._sample: tuple[int, float, float] | None = None  # length, fill and transfer time of the last acked epoch
        self.fastest_ack_ns = math.inf  # the shortest ack time, which is the fixed cost of an epoch

    def acked(self, length_ns: int, fill: float, ack_ns: int) -> None:
        """Record an epoch that has taken the fraction `fill` of an arena, and was acked `ack_ns` after its capture."""
        self.fastest_ack_ns = min(self.fastest_ack_ns, ack_ns)
        self._sample = (length_ns, fill, ack_ns - self.fastest_ack_ns)

    def overflowed(self, interval_ns: int, fill: float) -> None:
        """Record that the dirty pages of that interval would have filled `fill` arenas."""
        self._sample = None
        self._ns = interval_ns * MAX_FILL / max(fill, 1.0)

    def update(self, shortest_ns: int, longest_ns: int, max_transfer_ns: int) -> int:
        """Return the interval. An epoch beyond a limit can only shorten it, and one within both only lengthen it."""
        if self._sample is not None:
            length_ns, fill, transfer_ns = self._sample
            load = max(fill / MAX_FILL, transfer_ns / max_transfer_ns)  # 1: at a limit
            estimate = length_ns / max(load, MIN_LOAD)
            self._ns = min(self._ns, estimate) if load > 1 else max(self._ns, estimate)
        return round(max(min(self._ns, longest_ns), shortest_ns))
