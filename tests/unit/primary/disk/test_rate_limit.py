"""--resync-rate, and the estimate of the remaining time in status."""

from __future__ import annotations

import pytest

from checkpointd.primary.disk.rate_limit import CATCH_UP_NS, ResyncRateLimit
from checkpointd.primary.stats import ResyncProgress

MIB = 1 << 20
SECOND = 1_000_000_000
POLL_NS = 10_000_000
RATE = 50 * MIB  # bytes/s


class Copy:
    """A resync from an infinitely fast disk, in steps of `piece` bytes."""

    def __init__(self, size: int, piece: int, rate: int | None = RATE) -> None:
        self.left, self.now = size, 7 * SECOND
        self._piece = piece
        self._rate = ResyncRateLimit(rate)
        self._rate.start(size, self.now)
        self.progress = ResyncProgress(size, rate)

    def run(self, ns: int, *, unthrottled: bool = False, stalled: bool = False) -> int:
        """Run for `ns`, and return the bytes copied. `stalled`: the link accepts nothing."""
        before, until = self.left, self.now + ns
        while self.left and self.now < until:
            pause_at = self._rate.pause_at(self.left, self.now, unthrottled=unthrottled)
            for _ in range(100):  # as many as the link takes meanwhile
                if not stalled and self.left - pause_at >= min(self._piece, self.left):
                    self.left -= min(self._piece, self.left)
            self.progress.seen(self.left, self.now)
            self.now += POLL_NS
        return before - self.left


@pytest.mark.parametrize("piece", [64 << 10, MIB])
@pytest.mark.parametrize("rate", [MIB, RATE])
def test_resync_runs_at_configured_rate(rate: int, piece: int) -> None:
    copy = Copy(100 * rate, piece, rate)
    assert copy.run(50 * SECOND) == pytest.approx(50 * rate, rel=0.03)
    copy.run(60 * SECOND)
    assert copy.left == 0
    assert copy.now - 7 * SECOND == pytest.approx(100 * SECOND, rel=0.03)


def test_delayed_resync_catches_up_only_briefly() -> None:
    copy = Copy(10_000 * MIB, MIB)
    copy.run(60 * SECOND, stalled=True)
    assert copy.run(SECOND) <= RATE * (CATCH_UP_NS + SECOND) // SECOND


def test_unthrottled_resync_ignores_rate() -> None:
    copy = Copy(100_000 * MIB, MIB)
    copy.run(SECOND)
    assert copy.run(SECOND, unthrottled=True) > 50 * RATE
    assert copy.run(SECOND) == pytest.approx(RATE, rel=0.25), "the rate applies again"


def test_status_estimates_remaining_time_after_speed_change() -> None:
    copy = Copy(20_000 * MIB, MIB)
    copy.run(2 * SECOND)
    copy.run(SECOND // 2, unthrottled=True)
    copy.run(25 * SECOND)
    status = copy.progress.status(copy.now)
    assert status
    assert status.resync_bytes_per_s == pytest.approx(RATE, rel=0.05)
    began = copy.now
    copy.run(3600 * SECOND)
    assert status.resync_eta_ns == pytest.approx(copy.now - began, rel=0.05)


@pytest.mark.parametrize("old", [None, 1 << 36, 1])
def test_changed_rate_applies_to_the_running_resync(old: int | None) -> None:
    limit, left, second = ResyncRateLimit(old), 1 << 30, 10**9
    limit.start(left, 0)
    limit.pause_at(left, second, unthrottled=False)
    limit.set_rate(1000)
    assert [limit.pause_at(left, now, unthrottled=False) for now in (second, 2 * second)] == [left, left - 1000]
