"""Paces background verification (the scrub and the audit) by time, whatever the epoch rate. Pure; times are ns."""

from __future__ import annotations

from typing import Final

# Work that is due yields to waiting output for this long. That outlasts an SSH login or a short download.
MAX_DELAY_NS: Final = 2_000_000_000


class Pacer:
    """Paces the scrub or the audit: makes one unit of its work due per period, starting at the first take().

    Waiting output delays a unit by at most MAX_DELAY_NS. Continuous output therefore does not reduce the rate.
    """

    def __init__(self, period_ns: int, batch: int = 1) -> None:
        """One unit of scrub or audit work is due every `period_ns`. `batch`: the most units that one take() returns."""
        self._period_ns = period_ns
        self._batch = batch
        # Older work is dropped. It could no longer yield, and would run in a burst after each outage.
        self._max_overdue_ns = MAX_DELAY_NS + batch * period_ns
        self._due_ns: int | None = None  # of the next unit

    def take(self, now: int, *, output_waiting: bool) -> int:
        """Return how many units of background work (scrub or audit steps) are due now, and count them as done. With
        `output_waiting`, only those count that are overdue by MAX_DELAY_NS, so that clients are served first.
        """
        due_ns = now if self._due_ns is None else max(self._due_ns, now - self._max_overdue_ns)
        until_ns = now - MAX_DELAY_NS if output_waiting else now
        units = min(self._batch, max(0, (until_ns - due_ns) // self._period_ns + 1))
        self._due_ns = due_ns + units * self._period_ns
        return units

    def put_back(self, units: int) -> None:
        """Make `units` of the background work that take() has granted due again, because they were not performed."""
        assert self._due_ns is not None, "follows take()"
        self._due_ns -= units * self._period_ns
