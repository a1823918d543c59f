"""When the pre-copy of `checkpointd save` ends."""

from __future__ import annotations

import pytest

from checkpointd.admin.snapshot.writer import MAX_FINAL_PAGES, PrecopyBudget

ARENA = 1 << 21  # pages: 8 GiB


def test_precopy_continues_while_many_pages_are_left() -> None:
    """Even if they would fit the arena, because the guest would be suspended while they are copied."""
    rounds = PrecopyBudget(ARENA, 30 * ARENA)
    left = 8 * ARENA
    while not rounds.converged(MAX_FINAL_PAGES, left):
        left -= MAX_FINAL_PAGES
    assert left <= MAX_FINAL_PAGES


@pytest.mark.parametrize("dirtied", [MAX_FINAL_PAGES * 2, ARENA // 2])
def test_precopy_without_convergence_ends_once_pages_fit(dirtied: int) -> None:
    rounds = PrecopyBudget(ARENA, 30 * ARENA)
    assert not rounds.converged(ARENA, 4 * ARENA)
    assert not rounds.converged(ARENA, dirtied)
    assert rounds.converged(dirtied, dirtied)


def test_precopy_with_small_arena_leaves_half_for_new_writes() -> None:
    rounds = PrecopyBudget(1000, 30_000)
    assert not rounds.converged(1000, 501)
    assert rounds.converged(501, 500)


def test_converging_precopy_ends_at_half_an_arena() -> None:
    budget = PrecopyBudget(800, 10_000)
    assert [budget.converged(800, left) for left in (4000, 2000, 600, 401, 400)] == [False, False, False, False, True]


def test_precopy_ends_when_it_stops_converging() -> None:
    budget = PrecopyBudget(800, 100_000)
    assert [budget.converged(800, left) for left in (4000, 701, 705, 690, 690)] == [False, False, False, False, True]
    assert not budget.exhausted


def test_high_dirty_rate_exhausts_budget() -> None:
    budget = PrecopyBudget(800, 2000)
    for exhausted in (False, False, True):
        assert not budget.converged(800, 900)
        assert budget.exhausted is exhausted
