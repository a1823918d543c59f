"""Runs each Hypothesis state machine on random examples for `--minutes`, and the simulation on `--schedules` seeds.

A failure prints its steps, which can be added as a regression test next to the model.
"""

from __future__ import annotations

import importlib.util
import logging
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

from tests.support.docs import report
from tests.support.simulation import planned_work
from tests.support.simulation.promise import check_round
from tests.support.simulation.schedules import MODES, explore

UNIT = Path(__file__).parents[1] / "unit"
MODELS = sorted(path for path in UNIT.rglob("test_*.py") if "RuleBasedStateMachine" in path.read_text("utf-8"))
BATCH = 200  # examples between two checks of the deadline; a few seconds


def machines(path: Path) -> Iterator[type[RuleBasedStateMachine]]:
    """Yield the state machines that the module exports as test cases."""
    spec = importlib.util.spec_from_file_location(path.stem, path)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[path.stem] = module  # dataclasses need their module in sys.modules
    spec.loader.exec_module(module)
    cases = {value for name, value in vars(module).items() if name.startswith("Test")}
    for value in vars(module).values():
        if isinstance(value, type) and issubclass(value, RuleBasedStateMachine) and value.TestCase in cases:
            yield value


@pytest.mark.campaign
@pytest.mark.parametrize("path", MODELS, ids=lambda path: path.stem)
def test_model_with_random_examples_keeps_its_invariants(path: Path, request: pytest.FixtureRequest) -> None:
    found = list(machines(path))
    assert found
    for machine in found:
        chosen = settings(machine.TestCase.settings, derandomize=False, database=None, max_examples=BATCH)
        end = time.monotonic() + 60 * request.config.getoption("--minutes", 5.0) / len(found)
        while time.monotonic() < end:
            run_state_machine_as_test(machine, settings=chosen)


@pytest.mark.campaign
@pytest.mark.parametrize("mode", MODES)
def test_random_schedules_violate_nothing(
    mode: str, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL, "checkpointd")  # each captured error would keep its simulation in memory
    count, began = request.config.getoption("--schedules", 10_000), time.process_time()
    events = Counter(event.partition(": ")[2] for seed in range(count) for event in explore(mode, seed).history)
    report.write_section(
        f"simulation-{mode}",
        f"Commit {report.commit()}, {time.strftime('%Y-%m-%d')}: **{count:,} schedules of the {mode}, no violation**, "
        f"in {time.process_time() - began:.0f} CPU s.\nThe guest was promoted "
        f"{events['guest resumes from the replica']:,} times, and booted {events['guest boots']:,} times.\n"
        f"Machine: {report.machine()}.\n",
    )


@pytest.mark.campaign
@pytest.mark.parametrize("mode", MODES)
def test_partial_failures_keep_the_promise(
    mode: str, request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL, "checkpointd")
    count, began = request.config.getoption("--schedules", 10_000), time.process_time()
    counts = sum((check_round(mode, seed) for seed in range(count)), Counter[str]())
    report.write_section(
        f"simulated-promise-{mode}",
        f"Commit {report.commit()}, {time.strftime('%Y-%m-%d')}: **{count:,} rounds of the {mode}, no violation**, in "
        f"{time.process_time() - began:.0f} CPU s.\nIn {counts['protected']:,} of them the guest was reported as "
        f"protected, and survived the loss of each host.\nThe faults caused {counts['yields']:,} yields and "
        f"{counts['failovers']:,} failovers. No move was without a cause.\n",
    )


@pytest.mark.campaign
def test_planned_work_keeps_guests_running_and_protected(request: pytest.FixtureRequest) -> None:
    count, began, commit = request.config.getoption("--schedules", 10_000), time.process_time(), report.commit()
    histories = (planned_work.explore(seed).history for seed in range(count))
    events = Counter(event.rpartition(" ")[2] for history in histories for event in history)
    report.write_section(
        "simulated-planned-work",
        f"Commit {commit}, {time.strftime('%Y-%m-%d')}: **{count:,} schedules of planned work, no violation**, in "
        f"{time.process_time() - began:.0f} CPU s.\nThey had {events['off']:,} reboots, {events['(switchover)']:,} "
        f"switchovers, and {events['up']:,} learners that caught up.\n",
    )
