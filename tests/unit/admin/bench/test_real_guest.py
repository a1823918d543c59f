"""The results that the benchmark of a real guest derives from its trials."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.bench.real_guest import trials
from tests.bench.real_guest.__main__ import CRASHES_MAX, measure
from tests.bench.real_guest.results import COLO, INSIDE, LOADS, UNPROTECTED, Trial, differences, table

FREE = Trial(UNPROTECTED, INSIDE, 5.0, 4000, 0, 0.0, 0.0, dom0_share=0.1, guest_share=0.9)
PROTECTED = Trial("100 ms", INSIDE, 5.0, 1000, 50, 1.5, 0.015, dom0_share=0.4, guest_share=0.6)


def test_table_relates_each_method_to_the_unprotected_guest() -> None:
    assert table([FREE, PROTECTED]).splitlines()[2:] == [
        "| pgbench inside | unprotected | 0.0 | 800 | 100% | 5.0 |  |  |  | 10% | 90% |",
        "| pgbench inside | 100 ms | 10.0 | 200 | 25% | 20.0 | 30.0 | 15.0 | 40.0 | 40% | 60% |",
    ]


def test_differences_name_the_trial_that_differs_most() -> None:
    later = [replace(FREE, transactions=3960), replace(PROTECTED, transactions=900)]
    assert "rate: differs by at most 10.0% (100 ms, pgbench inside)" in differences([FREE, PROTECTED], later)


def test_cpu_time_in_colo_mode_is_compared_as_a_share_of_the_processor() -> None:
    earlier = replace(PROTECTED, method=COLO, suspends=7)
    found = differences([earlier], [replace(earlier, suspends=6, dom0_share=0.5)])
    assert "dom0_share: differs by at most 20.0% (COLO, pgbench inside)" in found
    assert "dom0_per_epoch" not in found


def fake_hosts(monkeypatch: pytest.MonkeyPatch, crashes: Callable[[int], bool]) -> Mock:
    """Replace the lab. `crashes` gets the number of each attempt at a trial. Return the function that boots hosts."""

    def trial(method: str, load: str) -> Trial:
        if crashes(bench.measure.call_count):
            raise trials.GuestCrashedError("the guest has crashed")
        return replace(FREE, method=method, load=load)

    bench = Mock(protected=nullcontext, measure=Mock(side_effect=trial))
    boot = Mock(return_value=nullcontext(bench))
    monkeypatch.setattr(trials, "bench", boot)
    return boot


def test_run_continues_on_new_hosts_with_the_trial_that_crashed(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    boot, methods = fake_hosts(monkeypatch, lambda attempt: attempt == 5), (UNPROTECTED, "COLO")
    found, crashes = measure(Mock(), methods, tmp_path / "results.json")
    assert [(each.method, each.load) for each in found] == [(method, load) for method in methods for load in LOADS]
    assert (crashes, boot.call_count) == (1, 2)


def test_run_fails_if_the_guest_always_crashes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    boot = fake_hosts(monkeypatch, lambda attempt: True)
    with pytest.raises(trials.GuestCrashedError):
        measure(Mock(), ["COLO"], tmp_path / "results.json")
    assert boot.call_count == CRASHES_MAX + 1
