"""Runs each file of inside/ in a separate kernel (tests/support/rigs/uml.py)."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from _pytest.mark import ParameterSet

from tests.support.harness.timeouts import WITH_PRODUCT_TIMEOUTS
from tests.support.rigs import uml

FILES = sorted(Path(__file__).with_name("inside").glob("test_*.py"))
# For CI: the mechanisms whose failure would lose a guest's data.
SHORT = {
    "test_change_tracking",
    "test_disks",
    "test_failed_storage",
    "test_overlay_devices",
    "test_overwrite_check",
    "test_storage",
}
PYTEST = (sys.executable, "-m", "pytest", "--nested", "-q", "-pno:cacheprovider", "-ptests.support.harness.skips")


def marked(path: Path) -> ParameterSet:
    return pytest.param(path, id=path.stem, marks=[pytest.mark.short] if path.stem in SHORT else [])


@pytest.fixture(scope="module", autouse=True)
def bytecode() -> None:
    """The checkout is read-only in the kernel, so each process there would compile its imports again."""
    subprocess.run([*PYTEST, "--collect-only", "-q", *FILES], check=True)


@pytest.mark.parametrize("path", [marked(path) for path in FILES])
def test_inside(path: Path) -> None:
    if reason := uml.missing():
        pytest.fail(reason)
    result = uml.run(*WITH_PRODUCT_TIMEOUTS, *PYTEST, str(path))
    if result.code != 0:
        ended = "no end" if result.code is None else f"exit code {result.code}"
        pytest.fail(f"{path.name}: {ended}\n{result.output}\nThe kernel's messages:\n{result.kernel}", pytrace=False)
