"""Each file in scenarios/ produces the history that it lists."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.simulation.scenarios import SCENARIOS, play


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: f"{path.parent.name}/{path.stem}")
def test_scenario_produces_its_history(path: Path) -> None:
    hint = "If the change is intended, run `python -m tests.support.simulation regenerate`, and review the diff."
    assert play(path) == path.read_text(encoding="utf-8"), hint
