"""The working set, with an injected time."""

from __future__ import annotations

from checkpointd.native import Bitmap
from checkpointd.primary.memory.working_set import PERIOD_NS, WorkingSet


def write(working_set: WorkingSet, first: int, count: int) -> None:
    dirty = Bitmap(1000)
    dirty.add(first, count)
    working_set.add(dirty, count)


def test_page_counts_once_and_for_at_least_one_period() -> None:
    working_set = WorkingSet(1000, 0)
    write(working_set, 0, 100)
    write(working_set, 50, 100)
    assert [working_set.measure(periods * PERIOD_NS) for periods in (0, 1)] == [150, 150]
    write(working_set, 140, 20)
    assert [working_set.measure(periods * PERIOD_NS) for periods in (1, 2, 3)] == [160, 20, 0]


def test_copy_is_not_rewritten_but_a_loop_is() -> None:
    working_set = WorkingSet(1000, 0)
    for rewritten in (False, True):
        for first in range(0, 1000, 100):
            write(working_set, first, 100)
        working_set.measure(0)
        assert working_set.is_rewritten is rewritten
