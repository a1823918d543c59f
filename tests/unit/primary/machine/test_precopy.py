"""When copying a running guest has done what it can."""

from __future__ import annotations

import pytest

from checkpointd.primary.machine.next_epoch import MAX_FINAL_PAGES, PrecopyBudget

ARENA = 1 << 21  # pages: 8 GiB


def test_an_idle_guest_is_not_stopped_while_much_is_left_to_copy() -> None:
    """However much would fit the arena: it would stand still for all of it."""
    rounds = PrecopyBudget(ARENA, 30 * ARENA)
    left = 8 * ARENA
    while not rounds.converged(MAX_FINAL_PAGES, left):
        left -= MAX_FINAL_PAGES
    assert left <= MAX_FINAL_PAGES


@pytest.mark.parametrize("dirtied", [MAX_FINAL_PAGES * 2, ARENA // 2])
def test_one_that_writes_as_fast_as_it_is_copied_is_stopped_once_it_fits(dirtied: int) -> None:
    rounds = PrecopyBudget(ARENA, 30 * ARENA)
    assert not rounds.converged(ARENA, 4 * ARENA)
    assert not rounds.converged(ARENA, dirtied)
    assert rounds.converged(dirtied, dirtied)


def test_a_small_arena_keeps_room_for_what_is_written_until_the_guest_stands_still() -> None:
    rounds = PrecopyBudget(1000, 30_000)
    assert not rounds.converged(1000, 501)
    assert rounds.converged(501, 500)
