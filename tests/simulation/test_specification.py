"""Spin checks the specification of the ownership protocol, and finds a violation if any one of its rules is removed."""

from __future__ import annotations

import re
import shutil
import subprocess

import pytest

from tests.support import ROOT
from tests.support.harness.prerequisites import missing, skip_if

pytestmark = pytest.mark.slow

MODEL = ROOT / "docs/design/ownership.pml"
BUGS = re.findall(r"^#ifdef (\w+)", MODEL.read_text(encoding="utf-8"), re.MULTILINE)


def verify(directory, *options: str) -> str:
    """Search all states of the model, and return the verifier's output."""
    skip_if(missing("spin", "cc"))
    shutil.copy(MODEL, directory)
    subprocess.run(["spin", "-a", *options, MODEL.name], cwd=directory, check=True)
    subprocess.run(["cc", "-w", "-DSAFETY", "-o", "pan", "pan.c"], cwd=directory, check=True)
    return subprocess.run(["./pan", "-m100000"], cwd=directory, capture_output=True, text=True, check=False).stdout


def test_no_state_loses_a_write_or_has_two_serving_copies(tmp_path) -> None:
    output = verify(tmp_path)
    assert "errors: 0" in output, output
    assert "too small" not in output, "the search is incomplete"
    assert re.search(r"unreached in proctype host\n.*-end-.*\n\s*\(1 of", output), output  # each step can happen


@pytest.mark.parametrize("bug", BUGS)
def test_each_rule_is_necessary(tmp_path, bug: str) -> None:
    assert "pan:1: assertion violated" in verify(tmp_path, f"-D{bug}")
