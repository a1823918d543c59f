"""The cost budget of checkpoints, and its division among a host's guests. Pure; times are nanoseconds.

The *cost* of a checkpoint is its pause plus the engine's CPU time until the next one. A *share* is cost per elapsed
time: 1.0 is one CPU.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

# Debt beyond this time is cancelled, so that a full sync or a past overload delays clients for only a few checkpoints.
MAX_DEBT_NS: Final = 300_000_000


class TokenBucket:
    """A token bucket that limits the cost of checkpoints. Each is charged afterwards, which may leave a debt."""

    def __init__(self, burst_ns: int, now: int) -> None:
        """`burst_ns` is the bucket's capacity: the most cost that an idle period can save up for later."""
        self._burst_ns = burst_ns
        self.ready_at = now

    def charge(self, cost_ns: int, share: float, now: int) -> None:
        """Deduct `cost_ns` from the bucket, and set `ready_at` to the time at which it is out of debt again. It refills
        by `share` (> 0) ns of cost per elapsed ns.
        """
        self.ready_at = round(
            min(max(self.ready_at + cost_ns / share, now - self._burst_ns / share), now + MAX_DEBT_NS)
        )


def fair_share(budget: float, neighbours: Sequence[float]) -> float:
    """Return a guest's max-min fair share: an equal part of `budget`, and of what the other guests leave unused.
    `neighbours`: the shares that they use.
    """
    guests = len(neighbours) + 1
    for used in sorted(neighbours):
        if used >= budget / guests:
            break
        budget, guests = budget - used, guests - 1
    return budget / guests
