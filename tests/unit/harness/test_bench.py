"""Benchmark statistics and reports, and a smoke test of each scenario. No test depends on a duration."""

from __future__ import annotations

import json
import random
import threading
from contextlib import closing
from functools import partial

import pytest

from tests.bench import report
from tests.bench.__main__ import CLUSTER_NAMES, NAMES, main
from tests.bench.baselines import PlainCopies, scattered
from tests.bench.engine import BenchError
from tests.bench.lib import ffi
from tests.bench.null_domain import NullDomain
from tests.bench.results import Goal, Measurement, Spread, compare, interleave, repeating
from tests.support.rigs import device_model
from tests.support.rigs.network import skip_reason

PAGE = 4096


def test_spread_of_a_series_has_median_quartiles_and_extremes() -> None:
    spread = Spread.of([5.0, 1.0, 4.0, 2.0, 3.0])
    assert spread == Spread(median=3.0, low=2.0, high=4.0, least=1.0, most=5.0, n=5)
    assert Spread.of([7.0]) == Spread(7.0, 7.0, 7.0, 7.0, 7.0, 1)
    assert Spread.of([1.0, 2.0]).median == 1.5


def test_interleave_rotates_the_first_variant() -> None:
    calls: list[str] = []

    def way(name: str) -> float:
        calls.append(name)
        return len(calls)

    ways = {name: partial(way, name) for name in "abc"}
    found = interleave(ways, 3, between=lambda: calls.append("-"))
    assert "".join(calls) == "-a-b-c-b-c-a-c-a-b"
    assert {name: len(values) for name, values in found.items()} == {"a": 3, "b": 3, "c": 3}


def test_compare_takes_the_ratio_per_round() -> None:
    """A machine that is twice as slow in one turn changes no ratio."""
    measurement = compare("x", "ms", [1e6, 2e6, 1e6], "y", [2e6, 4e6, 2e6], Goal(0.5), scale=1e-6)
    assert measurement.ratio is not None
    assert (measurement.ratio.least, measurement.ratio.most) == (0.5, 0.5)
    assert measurement.ours.most == 2.0
    assert measurement.met is True


@pytest.mark.parametrize(
    ("goal", "value", "met"), [(Goal(1.0), 1.0, True), (Goal(1.0), 1.01, False), (Goal(1.0, least=True), 0.99, False)]
)
def test_goal_at_its_bound_is_met_and_beyond_is_missed(goal: Goal, value: float, met: bool) -> None:
    measurement = Measurement("x", "ms", Spread.of([value]), goal=goal)
    assert measurement.met is met
    assert measurement.as_dict()["goal"] == str(goal)
    assert ("MISSED" in report.line(measurement)) is not met


def test_scattered_pages_are_ascending_and_within_the_guest() -> None:
    for count in (1, 7, 100):
        pfns = scattered(random.Random(3), 100, count)
        assert pfns == sorted(set(pfns))
        assert len(pfns) == count
        assert pfns[-1] < 100


def test_null_domain_larger_than_free_memory_raises() -> None:
    with pytest.raises(BenchError, match="MiB are free"):
        NullDomain(1 << 30)


def test_plain_copies_copy_the_requested_pages() -> None:
    with NullDomain(1 << 10) as domain, closing(PlainCopies(domain, 4)) as copies:

        def guest(pfn: int) -> bytes:
            return bytes(ffi.buffer(domain.memory + pfn * PAGE, PAGE))

        before = {pfn: guest(pfn) for pfn in (1, 5, 7, 8, 9, 10, 11, 40)}
        assert copies.scattered([1, 5, 9, 11]) > 0
        assert copies.content() == b"".join(before[pfn] for pfn in (1, 5, 9, 11))
        assert copies.one(7, 4) > 0
        assert copies.content() == b"".join(before[pfn] for pfn in (7, 8, 9, 10))
        assert copies.back([40, 1]) > 0
        assert (guest(40), guest(1), guest(5)) == (before[7], before[8], before[5])


# These scenarios start many processes even at their smallest size.
EXPENSIVE = (
    *CLUSTER_NAMES,
    *("busy_guest", "colo", "compression", "full_sync", "many_guests", "protected_pause", "services", "slowdown"),
    "sync_time",
)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[pytest.mark.campaign] * (name in EXPENSIVE)) for name in NAMES]
)
def test_each_scenario_runs(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    if name in ("busy_guest", "floods", "network", "services", "sync_time") and (why := skip_reason()):
        pytest.skip(why)
    if name == "device_model" and (why := device_model.missing()):
        pytest.skip(why)
    assert main(["--smallest", "--json", name]) == 0
    check_results(name, capsys.readouterr().out)


def test_repeating_calls_until_exit_and_raises_the_error() -> None:
    done = threading.Semaphore(0)
    with repeating(done.release, 0.0):
        for _ in range(3):
            assert done.acquire(timeout=60)

    started = threading.Event()

    def fail() -> None:
        started.set()
        raise BenchError("it went wrong")

    with pytest.raises(BenchError, match="it went wrong"), repeating(fail, 0.0):
        assert started.wait(60)


def check_results(name: str, printed: str) -> None:
    document = json.loads(printed)
    assert document["schema"] == report.SCHEMA
    assert document["machine"]["last_level_cache"] > 0
    assert 0 <= document["stolen"][name] < 1
    measurements = document["scenarios"][name]
    assert measurements
    for measurement in measurements:
        assert measurement["ours"]["n"] > 0
        # These subtract a measured baseline, so their results can be negative on a busy machine.
        if measurement["ratio"] and name not in ("latency", "durable_ack"):
            assert measurement["ratio"]["median"] > 0


def test_bench_unknown_scenario_is_a_usage_error(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["pause", "speed"]) == 2
    assert "Unknown scenario: speed. Choose from: pause" in capsys.readouterr().err


def test_bench_refuses_to_record_a_scenario_without_a_section(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--record", "pause"]) == 2
    assert "Unknown scenario: pause. Choose from: send" in capsys.readouterr().err


def test_markdown_report_has_a_row_per_measurement_and_no_goal() -> None:
    slow = Measurement("one", "ms", Spread.of([1430.0]), goal=Goal(1000))
    measurements = [compare("two", "ms", [1.0, 3.0], "other", [2.0, 2.0], Goal(0.1)), slow]
    assert report.as_markdown(measurements, 0.034).splitlines()[2:] == [
        "| two | 2 ms (1.5 to 2.5) | other: 2 ms | 1.00 |",
        "| one | 1.4 s |  |  |",
        "",
        "CPU steal time: 3.4%.",
    ]
    assert report.as_markdown([slow], 0.0) == "| measurement | checkpointd |\n| --- | ---: |\n| one | 1.4 s |\n"


def test_markdown_report_has_a_column_per_case_unless_that_would_lose_a_measurement() -> None:
    measurements = [compare(f"{case}: wait", "s", [value], "idle", [2.0]) for case, value in (("a", 1.0), ("b", 4.0))]
    assert report.as_markdown(measurements, 0.0).splitlines() == [
        "| measurement | a | b |",
        "| --- | ---: | ---: |",
        "| wait | 1 s | 4 s |",
        '| ratio to "idle" | 0.50 | 2.00 |',
    ]
    assert report.as_markdown(measurements * 2, 0.0).count(": wait |") == 4
