"""When the dirty log is cleaned: the rule against the best fixed period, for each shape of working set."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable

import pytest

from checkpointd.primary.machine.hot_set import FAULT_COST, MAX_COMPARISONS, HotSet

CACHE, ARENA, EPOCHS = 4000, 2000, 600
Workload = Callable[[int], Iterable[int]]  # the pages that each epoch writes; a quarter of them change

WORKLOADS: dict[str, Workload] = {
    "constant": lambda _: range(100),
    "drifting": lambda epoch: range(epoch, epoch + 100),
    "moving-fast": lambda epoch: range(20 * epoch, 20 * epoch + 100),
    "streaming": lambda epoch: range(100 * epoch, 100 * epoch + 100),
    "jumping": lambda epoch: range(epoch // 50 * 100, epoch // 50 * 100 + 100),
    "shrinking": lambda epoch: range(1900 if epoch < 5 else 20),
    "bursts": lambda epoch: range(1500 if epoch % 100 == 1 else 50),
    "random": lambda epoch: random.Random(epoch).sample(range(400), 100),
    "sparse": lambda epoch: [*range(50), *random.Random(epoch).sample(range(100_000), 10)],
}


def run(workload: Workload, period: int | None = None, epochs: int = EPOCHS) -> tuple[int, list[int]]:
    """Return the cost in comparisons, and the size of the log after each epoch. `period` replaces the rule."""
    hot, log, cost, sizes = HotSet(CACHE, ARENA), set[int](), 0, []
    for epoch in range(epochs):
        pages = set(workload(epoch))
        new = len(pages - log)
        log |= pages
        cost += len(log) + FAULT_COST * new
        keep = epoch % period if period else hot.keep_log
        hot.checkpointed(len(log), max(new, len(pages) // 4), 0)
        if not keep:
            log.clear()
        assert period or hot.pages == len(log)
        sizes.append(len(log))
    return cost, sizes


@pytest.mark.parametrize("name", WORKLOADS)
def test_rule_costs_little_more_than_the_best_fixed_period(name: str) -> None:
    best = min(run(WORKLOADS[name], period)[0] for period in (1, 3, 10, 30, 100, EPOCHS))
    assert run(WORKLOADS[name])[0] < 1.25 * best


def test_working_set_beyond_the_cache_is_never_hot() -> None:
    assert not any(run(lambda _: range(CACHE), epochs=20)[1])


def test_working_set_that_outgrows_the_cache_is_hot_again_once_it_fits() -> None:
    _, sizes = run(lambda epoch: range(CACHE if 3 <= epoch < 7 else 10), epochs=10)
    assert sizes == [0, 10, 10, CACHE, 0, 0, 0, 0, 10, 10]


@pytest.mark.parametrize(("uncached", "epochs"), [(0, MAX_COMPARISONS), (25, 5)])
def test_log_is_cleaned_eventually_and_soon_if_the_cache_evicts_hot_pages(uncached: int, epochs: int) -> None:
    hot, kept = HotSet(CACHE, ARENA), 0
    hot.checkpointed(100, 100, 100)
    while hot.keep_log:
        hot.checkpointed(100, 100, uncached)
        kept += 1
    assert kept == epochs


def test_log_that_the_backend_has_cleaned_starts_a_new_cycle() -> None:
    hot = HotSet(CACHE, ARENA)
    for dirty in (1000, 1000, 1000, 10):
        hot.checkpointed(dirty, 10, 0)
    assert (hot.keep_log, hot.pages) == (True, 10)
