"""Runs each file of inside/ in a separate kernel (tests/support/rigs/uml.py)."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.rigs import uml
from tests.support.timeouts import WITH_PRODUCT_TIMEOUTS

INSIDE = Path(__file__).parent / "inside"


@pytest.mark.parametrize("path", sorted(INSIDE.glob("test_*.py")), ids=lambda path: path.stem)
def test_inside(path: Path) -> None:
    if reason := uml.missing():
        pytest.skip(reason)
    result = uml.run(*WITH_PRODUCT_TIMEOUTS, sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", str(path))
    if result.code != 0:
        ended = "no end" if result.code is None else f"exit code {result.code}"
        pytest.fail(f"{path.name}: {ended}\n{result.output}\nThe kernel's messages:\n{result.kernel}", pytrace=False)
