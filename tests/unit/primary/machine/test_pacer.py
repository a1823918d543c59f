"""Background verification advances per second, and yields to output for a limited time."""

from __future__ import annotations

import random

import pytest

from checkpointd.primary.machine.pacer import MAX_DELAY_NS, Pacer

SECOND = 10**9
RATE = 100  # units per second


@pytest.mark.parametrize("calls_per_s", [1, 7, 100])
@pytest.mark.parametrize("waiting", [0.0, 0.5, 1.0])
def test_rate_is_independent_of_calls_and_output(calls_per_s: int, waiting: float) -> None:
    pacer, rng = Pacer(SECOND // RATE, batch=2 * RATE), random.Random(1)
    times = (call * SECOND // calls_per_s for call in range(60 * calls_per_s + 1))
    done = sum(pacer.take(now, output_waiting=rng.random() < waiting) for now in times)
    assert (60 - MAX_DELAY_NS // SECOND) * RATE < done <= 60 * RATE + 1


def test_short_output_defers_work_until_it_is_released() -> None:
    pacer = Pacer(MAX_DELAY_NS // 2)
    assert [pacer.take(now, output_waiting=True) for now in (0, MAX_DELAY_NS - 1)] == [0, 0]
    assert [pacer.take(MAX_DELAY_NS - 1, output_waiting=False) for _ in range(3)] == [1, 1, 0]


@pytest.mark.parametrize(("waiting", "burst"), [(True, 2), (False, 4)])
def test_overdue_work_after_an_outage_is_limited(waiting: bool, burst: int) -> None:
    pacer = Pacer(SECOND)
    assert pacer.take(0, output_waiting=False) == 1
    assert sum(pacer.take(3600 * SECOND, output_waiting=waiting) for _ in range(100)) == burst


def test_one_call_per_batch_keeps_the_rate_while_output_waits() -> None:
    pacer = Pacer(SECOND, batch=10)
    assert [pacer.take(10 * call * SECOND, output_waiting=True) for call in range(5)] == [0, 9, 10, 10, 10]
