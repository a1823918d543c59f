"""Named scenarios: files of commands, each followed by the indented history that it must produce.

The folder of a file selects the mode. A line that starts with `#` is a comment.
"""

from __future__ import annotations

from pathlib import Path

from tests.support import ROOT
from tests.support.simulation.schedules import MODES

SCENARIOS = sorted((ROOT / "tests/simulation/scenarios").glob("*/*.txt"))
INDENT = "    "


def play(path: Path) -> str:
    """Run a scenario's commands, and return its text with the actual history. Raises as explore() does."""
    world, lines = MODES[path.parent.name].create(0), []
    with world.reporting(f"Scenario: {path}"):
        for line in path.read_text(encoding="utf-8").splitlines():
            if line.startswith(INDENT):
                continue
            start = len(world.history)
            if line and not line.startswith("#"):
                world.apply(line)
            lines += [line, *(INDENT + event for event in world.history[start:])]
    return "\n".join(lines) + "\n"
