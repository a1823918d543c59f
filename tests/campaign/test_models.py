"""Runs each Hypothesis state machine on random examples, and the simulation on consecutive seeds.

A failure prints its steps, which can be added as a regression test next to the model.
"""

from __future__ import annotations

import importlib.util
import itertools
import logging
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

from tests.campaign.runs import Run
from tests.support.simulation import exhaustive, liveness, planned_work
from tests.support.simulation.promise import check_round
from tests.support.simulation.schedules import MODES, explore

UNIT = Path(__file__).parents[1] / "unit"
MODELS = sorted(path for path in UNIT.rglob("test_*.py") if "RuleBasedStateMachine" in path.read_text("utf-8"))
BATCH = 50  # examples between two checks of the time limit

pytestmark = pytest.mark.campaign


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


@pytest.fixture(autouse=True)
def _no_log(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL, "checkpointd")  # each captured error would keep its simulation in memory


def test_models_with_random_examples_keep_their_invariants() -> None:
    found = {str(path.parent.relative_to(UNIT)): list(machines(path)) for path in MODELS}
    assert len(found) == len(MODELS) > 0
    with Run("models") as run:
        for _ in run.rounds(itertools.count()):
            for name, models in found.items():
                assert models, name
                for model in models:
                    chosen = settings(model.TestCase.settings, derandomize=False, database=None, max_examples=BATCH)
                    run_state_machine_as_test(model, settings=chosen)
                    run.counts["Examples"][name] += BATCH


@pytest.mark.parametrize("mode", MODES)
def test_random_schedules_violate_nothing(mode: str) -> None:
    with Run(f"simulation-{mode}") as run:
        for seed in run.rounds(itertools.count(run.options.seed)):
            with run.round(seed):
                events = Counter(event.partition(": ")[2] for event in explore(mode, seed).history)
                run.counts[f"In the {mode}"].update(
                    promotions=events["guest resumes from the replica"], boots=events["guest boots"]
                )


@pytest.mark.parametrize("mode", MODES)
def test_guest_serves_despite_permanent_faults(mode: str) -> None:
    with Run(f"simulated-liveness-{mode}") as run:
        for seed in run.rounds(itertools.count(run.options.seed)):
            with run.round(seed):
                outcome = liveness.explore(mode, seed, flaps=seed % 2 == 1)[1]
                run.counts[f"In the {mode}"][outcome.lower().replace("_", " ")] += 1


@pytest.mark.parametrize("mode", MODES)
def test_search_of_two_faults_violates_nothing(mode: str) -> None:
    """The order is random, so a run that reaches its time limit is a fair sample."""
    firsts = itertools.product(exhaustive.LEVELS, exhaustive.faults(mode, "a"))
    cases = [case for level, first in firsts for case in exhaustive.cases(mode, level, first)]
    with Run(f"simulated-search-{mode}") as run:
        run.counts["Cases"]["in all"] = len(cases)
        for case in run.rounds(run.shuffled(cases)):
            with run.round(case):
                run.counts[f"In the {mode}"][exhaustive.check(case)[1].lower().replace("_", " ")] += 1


@pytest.mark.parametrize("mode", MODES)
def test_partial_failures_keep_the_promise(mode: str) -> None:
    with Run(f"simulated-promise-{mode}") as run:
        for seed in run.rounds(itertools.count(run.options.seed)):
            with run.round(seed):
                counts = check_round(mode, seed)
                keys = "protected", "mirrored", "yields", "failovers"
                run.counts[f"In the {mode}"].update({key: counts[key] for key in keys})


def test_planned_work_keeps_guests_running_and_protected() -> None:
    with Run("simulated-planned-work") as run:
        for seed in run.rounds(itertools.count(run.options.seed)):
            with run.round(seed):
                events = Counter(event.rpartition(" ")[2] for event in planned_work.explore(seed).history)
                run.counts["Completed"].update(
                    reboots=events["off"], switchovers=events["(switchover)"], learners=events["up"]
                )
