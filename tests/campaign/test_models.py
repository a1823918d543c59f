"""Runs each Hypothesis state machine on random examples for `--minutes`. The regular suite uses fixed examples.

A failure prints its steps, which can be added as a regression test next to the model.
"""

from __future__ import annotations

import importlib.util
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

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
