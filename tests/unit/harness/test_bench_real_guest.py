"""The results that the benchmark of a real guest derives from its trials."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.bench.clients import progress
from tests.bench.real_guest import results
from tests.bench.real_guest.__main__ import FAILURES_MAX, measure
from tests.bench.real_guest.plan import (
    BUSY,
    CASES,
    COLO,
    DEFAULT,
    FIXED,
    GUESTS,
    HTTPS,
    INSIDE,
    MIRRORED,
    ON_DRBD,
    PVH,
    UNPROTECTED,
    WORKLOADS,
    Case,
)
from tests.bench.real_guest.results import Trial, WorkloadTrial, client_table, cost_table, differences
from tests.support.lab.paths import LabError

FREE = Trial(Case(PVH, UNPROTECTED, INSIDE, 4), "abc", 5.0, 800, 0, 0.0, 0.0, dom0_share=0.1, guest_share=0.9)
PROTECTED = Trial(Case(PVH, FIXED, INSIDE, 4), "abc", 5.0, 200, 50, 1.5, 0.015, dom0_share=0.4, guest_share=0.6)


def by_case(*trials: Trial) -> dict[Case, Trial]:
    return {trial.case: trial for trial in trials}


def test_cost_table_relates_each_method_to_the_unprotected_guest() -> None:
    assert cost_table(by_case(FREE, PROTECTED)).splitlines()[2:] == [
        "| pgbench inside, 4 clients | 100 ms | 10 | 25% | 30 ms | 15 ms | 40 ms | 40% |"
    ]


def test_workload_table_compares_the_rates_for_the_same_work() -> None:
    free = WorkloadTrial(
        Case(BUSY, UNPROTECTED, "xz", 1), "abc", [[1, 0.002, 8192], [2, 0.002, 9000]], 0.0, protected=False
    )
    slow = replace(free, case=Case(BUSY, DEFAULT, "xz", 1), replies=[[1, 0.1, 10], [4, 0.3, 8192]], throttle=0.6)
    assert results.workload_table({one.case: one for one in (free, slow)}).splitlines()[2:] == [
        "| xz | 1 | 25% | 2 of 8 KiB/s | 2 ms | 200 ms | 300 ms | 60% | **interrupted** |"
    ]


def test_mirroring_table_relates_both_methods_to_the_unprotected_guest(tmp_path: Path) -> None:
    cases = [case for case in CASES if case.guest in (MIRRORED, ON_DRBD)]
    for case, rate in zip((each for each in cases if each.load == INSIDE), (800, 600, 400), strict=True):
        results.add(tmp_path / "results.json", replace(FREE, case=case, rate=rate))
    for case, seconds in zip((each for each in cases if each.load == "xz"), (1, 2, 4), strict=True):
        results.add(tmp_path / "results.json", WorkloadTrial(case, "abc", [[seconds, 0, 8192]], 0.0, protected=True))
    ((name, (text, _)),) = results.tables(tmp_path / "results.json").items()
    assert name == "mirroring"
    assert text.splitlines()[2:] == [
        "| pgbench inside | 4 | 5 ms, 800/s | 6.7 ms, 600/s | 75% | 10 ms, 400/s | 50% |",
        "| xz | 0 | 8 KiB/s | 4 KiB/s | 50% | 2 KiB/s | 25% |",
    ]


def test_client_table_has_the_latency_in_the_column_of_its_method() -> None:
    trial = replace(PROTECTED, case=Case(PVH, DEFAULT, HTTPS, 32))
    assert client_table(by_case(FREE, trial)).splitlines()[::2] == [
        "| load | clients | default |",
        "| HTTPS | 32 | 160 ms, 200/s |",
    ]


def test_tables_name_only_the_commits_of_the_trials_that_they_show(tmp_path: Path) -> None:
    for trial in (FREE, replace(PROTECTED, commit="def")):
        results.add(tmp_path / "results.json", trial)
    origins = {name: found for name, (_, found) in results.tables(tmp_path / "results.json").items()}
    assert origins == {"guest_types": [(PVH, "abc")], "real_guest_cost": [(PVH, "abc"), (PVH, "def")]}


@pytest.mark.parametrize("begin", [0.0, 0.1, 1.4, 1.5])
def test_operation_count_does_not_depend_on_where_the_window_begins(begin: float) -> None:
    starts = [0.0, 1.5, 3.0, 4.5]
    assert progress(starts, begin + 2) - progress(starts, begin) == pytest.approx(2 / 1.5)


def test_differences_name_the_trial_that_differs_most() -> None:
    found = differences(by_case(FREE, PROTECTED), by_case(replace(FREE, rate=792), replace(PROTECTED, rate=180)))
    assert "rate: differs by at most 10.0% (PVH, 100 ms, pgbench inside, 4)" in found


def test_cpu_time_in_colo_mode_is_compared_as_a_share_of_the_processor() -> None:
    earlier = replace(PROTECTED, case=Case(PVH, COLO, INSIDE, 4), suspends=7)
    found = differences(by_case(earlier), by_case(replace(earlier, suspends=6, dom0_share=0.5)))
    assert "dom0_share: differs by at most 20.0% (PVH, COLO, pgbench inside, 4)" in found
    assert "dom0_per_epoch" not in found


def test_stored_trial_replaces_only_that_of_its_case(tmp_path: Path) -> None:
    repeated = replace(PROTECTED, commit="def")
    for trial in (PROTECTED, FREE, repeated):
        results.add(tmp_path / "results.json", trial)
    assert list(results.read(tmp_path / "results.json").values()) == [FREE, repeated]


def fake_hosts(crashes: Callable[[int], bool]) -> Mock:
    """`crashes` gets the number of each attempt at a trial."""

    def trial(case: Case) -> Trial | WorkloadTrial:
        hosts.guest.assert_called_with(case.guest)
        bench.protect.assert_called_with(case.method)
        if crashes(bench.measure.call_count):
            bench.protect.reset_mock()
            raise LabError("the guest has crashed")
        return (
            WorkloadTrial(case, "abc", [], 0.0, protected=True) if case.load in WORKLOADS else replace(FREE, case=case)
        )

    bench = Mock(measure=Mock(side_effect=trial))
    hosts = Mock(guest=Mock(return_value=nullcontext(bench)))
    return hosts


def test_run_repeats_a_failed_trial_with_a_new_guest(tmp_path: Path) -> None:
    hosts = fake_hosts(lambda attempt: attempt == 20)
    assert measure(hosts, CASES, tmp_path / "results.json") == 1
    assert {*results.read(tmp_path / "results.json"), *results.read_workloads(tmp_path / "results.json")} == {*CASES}
    assert hosts.guest.call_count == len(GUESTS) + 1


def test_run_fails_if_the_guest_always_crashes(tmp_path: Path) -> None:
    hosts = fake_hosts(lambda attempt: True)
    with pytest.raises(LabError):
        measure(hosts, CASES, tmp_path / "results.json")
    assert hosts.guest.call_count == FAILURES_MAX + 1
