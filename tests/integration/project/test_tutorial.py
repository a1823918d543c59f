"""Runs the tutorial's commands verbatim in separate network and PID namespaces, and checks their output."""

from __future__ import annotations

import re
import sysconfig
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.rigs.terminal import Terminal

TUTORIAL = ROOT / "docs/guide/tutorial.md"
PRELUDE = f"""
PATH='{sysconfig.get_path("scripts")}':$PATH
reach() {{ until $1 2>/dev/null | grep -q "$2"; do sleep 0.1; done; }}
"""
RUNS = 'reach "checkpointd guest list" "running, not protected"'
FAILED_OVER = f'{RUNS}; reach "checkpointd status" "^web: Failed over"'
# The parts of the output that depend on the machine and on timing.
VARIABLE = re.compile(r"\bvm\b|\d+(?:ms|us|s)\b|(?<=epoch 1000)\d{3}|(?<=epoch )\d{1,3}\b|\d+-\d+-\d+|[\d:]+Z")


def script_and_output() -> tuple[list[str], list[str]]:
    """Return the tutorial's commands, except those that set up the terminal, and each output that it shows."""
    text = TUTORIAL.read_text(encoding="utf-8").partition("\n## Protect the guest\n")[2]
    text = text.partition("\n## The shortest form\n")[0]  # test_readme.py enters that after the demo
    script, outputs = [PRELUDE], []
    for language, block in re.findall(r"^```(\w*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        if language == "text":
            outputs.append(block)
            continue
        for line in block.splitlines():
            if line.startswith("checkpointd primary"):  # the reader has waited for the guest
                script.append(RUNS)
            script.append(FAILED_OVER if line == "sleep 2" else line)  # a busy machine needs longer
            outputs += re.findall(r"# (.*)", line)
    return script, outputs


def pattern(output: str) -> str:
    """Return a regular expression for a documented output, with any white space between its words."""
    parts = VARIABLE.split(" ".join(output.split()))
    return r"\S+".join(r"\s+".join(map(re.escape, part.split(" "))) for part in parts)


@pytest.mark.slow
def test_tutorial_with_two_failovers_prints_documented_output(short_tmp_path: Path) -> None:
    script, outputs = script_and_output()
    assert outputs
    with Terminal(short_tmp_path) as terminal:
        terminal.enter("\n".join([*script, "wait $secondary"]))
        for output in [*outputs, "destroyed"]:
            terminal.expect(pattern(output))
        terminal.expect_success()
