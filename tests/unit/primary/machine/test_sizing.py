"""The sizes of one guest's buffers. test_flow_control.py has guests that compete for them."""

from __future__ import annotations

import pytest

from checkpointd.primary.machine.sizing import MIB, BudgetShare, Claim, Sizes, Sizing
from checkpointd.primary.memory.capture import arena_pages_within, part_bytes

GIB = 1024 * MIB
LEAST = Sizes(32 * MIB, 64 * MIB)


def settled(sizing: Sizing, working_set: int, granted: int, longest_epoch: int = GIB) -> Sizes:
    sizing.measured(working_set, longest_epoch)
    for _ in range(1000):
        before, after = sizing.sizes.total, sizing.step(granted).total
        assert after <= max(before, granted)
    return sizing.sizes


def test_buffers_follow_the_working_set_with_hysteresis() -> None:
    sizing = Sizing(8 * GIB, 32 * GIB)
    assert settled(sizing, 10 * MIB, 8 * GIB) == LEAST
    assert settled(sizing, 200 * MIB, 8 * GIB) == (300 * MIB, 300 * MIB)
    assert settled(sizing, 120 * MIB, 8 * GIB) == (300 * MIB, 300 * MIB)
    assert settled(sizing, 0, 8 * GIB) == LEAST
    assert settled(sizing, 2 * GIB, 8 * GIB, longest_epoch=60 * MIB) == (60 * MIB, 3 * GIB)
    assert settled(sizing, 2 * GIB, 8 * GIB, longest_epoch=MIB) == (60 * MIB, 3 * GIB)


def test_cache_gets_half_of_a_small_grant_and_no_buffer_falls_below_its_least() -> None:
    sizing = Sizing(8 * GIB, 32 * GIB)
    assert settled(sizing, 2 * GIB, GIB, longest_epoch=64 * MIB) == (64 * MIB, 896 * MIB)
    assert settled(sizing, 2 * GIB, GIB) == (256 * MIB, 512 * MIB)
    assert settled(sizing, 2 * GIB, -GIB) == LEAST


@pytest.mark.parametrize("ring_bytes", [0, 64 << 20])
def test_arena_fits_the_secondary_at_once(ring_bytes: int) -> None:
    sizing, limit = Sizing(8 * GIB, 32 * GIB), 256 << 20
    settled(sizing, GIB, 8 * GIB)
    sizing.limit_arena(arena_pages_within(limit, ring_bytes))
    assert 0.99 * limit < part_bytes(sizing.sizes.arena, ring_bytes) <= limit
    assert part_bytes(settled(sizing, GIB, 8 * GIB).arena, ring_bytes) <= limit


@pytest.mark.parametrize(("available", "granted"), [(8 * GIB, 2 * GIB), (GIB + 200 * MIB, 600 * MIB), (0, -12 * MIB)])
def test_grant_leaves_an_eighth_of_dom0_available(available: int, granted: int) -> None:
    share = BudgetShare(4 * GIB, 8 * GIB)
    for _ in range(2):
        share.claim(2 * GIB, held=500 * MIB)
        share.grant([Claim(LEAST.total, LEAST.total)], available, resident=GIB)
    assert share.granted == granted


def test_capacity_that_is_not_allocated_yet_counts_against_the_available_memory() -> None:
    sizing, share = Sizing(3 * GIB, 16 * GIB), BudgetShare(3 * GIB, 8 * GIB)
    for _ in range(10):
        share.claim(sizing.wanted.total, sizing.sizes.total)
        share.grant([], available=GIB + 300 * MIB, resident=400 * MIB)
        settled(sizing, 400 * MIB, share.granted)
    assert sizing.sizes.total == 700 * MIB
