"""The targets of `deploy/test --fuzz` still reach their parsers."""

from __future__ import annotations

import itertools

import pytest

from tests.fuzz.targets import INPUT_MAX, TARGETS, Target


def test_each_fuzz_target_accepts_a_seed_and_handles_damaged_ones() -> None:
    """One test, so that only one worker compiles the entry points."""
    for name, target in TARGETS.items():
        assert sum(map(target.accepts, target.seeds)), name
        for seed in target.seeds:
            target.accepts(seed[: len(seed) // 2])
        target.accepts(b"")


def test_check_reports_unexpected_errors_and_cpu_time_per_byte() -> None:
    with pytest.raises(IndexError):
        Target(lambda data: data[0] > 0, [], (ValueError,)).check(b"")
    seconds = itertools.count().__next__
    Target(bool, []).check(bytes(INPUT_MAX), seconds)
    with pytest.raises(AssertionError, match="CPU time"):
        Target(bool, []).check(bytes(100), seconds)
