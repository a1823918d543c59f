"""A copy of a guest's disks keeps to the user's rate, and status says rightly how long it takes."""

from __future__ import annotations

import pytest

from checkpointd.primary.disk.rate_limit import CATCH_UP_NS, ResyncRateLimit
from checkpointd.primary.stats import ResyncProgress

MIB = 1 << 20
SECOND = 1_000_000_000
LOOK_NS = 10_000_000  # between two looks of whoever copies
RATE = 50 * MIB  # bytes/s


class Copy:
    """A copy by a disk that would take no time for it. `piece`: how many bytes it copies at a time."""

    def __init__(self, size: int, piece: int, rate: int | None = RATE) -> None:
        self.left, self.now = size, 7 * SECOND
        self._piece = piece
        self._rate = ResyncRateLimit(rate)
        self._rate.start(size, self.now)
        self.figures = ResyncProgress(size, rate)

    def run(self, ns: int, *, unthrottled: bool = False, stands: bool = False) -> int:
        """Copy for so long, and return how many bytes that were. `stands`: the link takes nothing."""
        before, until = self.left, self.now + ns
        while self.left and self.now < until:
            pause_at = self._rate.pause_at(self.left, self.now, unthrottled=unthrottled)
            for _ in range(100):  # as many as the link takes meanwhile
                if not stands and self.left - pause_at >= min(self._piece, self.left):
                    self.left -= min(self._piece, self.left)
            self.figures.seen(self.left, self.now)
            self.now += LOOK_NS
        return before - self.left


@pytest.mark.parametrize("piece", [64 << 10, MIB])
@pytest.mark.parametrize("rate", [MIB, RATE])
def test_a_copy_takes_as_much_as_the_user_allows(rate: int, piece: int) -> None:
    copy = Copy(100 * rate, piece, rate)
    assert copy.run(50 * SECOND) == pytest.approx(50 * rate, rel=0.03)
    copy.run(60 * SECOND)
    assert copy.left == 0
    assert copy.now - 7 * SECOND == pytest.approx(100 * SECOND, rel=0.03)


def test_a_copy_that_was_held_up_does_not_take_the_whole_link_after_that() -> None:
    copy = Copy(10_000 * MIB, MIB)
    copy.run(60 * SECOND, stands=True)
    assert copy.run(SECOND) <= RATE * (CATCH_UP_NS + SECOND) // SECOND


def test_a_copy_for_which_users_wait_is_as_fast_as_it_goes() -> None:
    copy = Copy(100_000 * MIB, MIB)
    copy.run(SECOND)
    assert copy.run(SECOND, unthrottled=True) > 50 * RATE
    assert copy.run(SECOND) == pytest.approx(RATE, rel=0.25), "the rate counts again"


def test_status_knows_how_long_a_copy_takes_also_after_its_speed_has_changed() -> None:
    copy = Copy(20_000 * MIB, MIB)
    copy.run(2 * SECOND)
    copy.run(SECOND // 2, unthrottled=True)
    copy.run(25 * SECOND)
    said = copy.figures.status(copy.now)
    assert said
    assert said["copied_per_s"] == pytest.approx(RATE, rel=0.05)
    began = copy.now
    copy.run(3600 * SECOND)
    assert said["to_copy_ns"] == pytest.approx(copy.now - began, rel=0.05)
