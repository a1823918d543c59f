"""Tests that need a separate Linux kernel for its devices. `deploy/test --uml` runs them.

test_inside.py runs the files of inside/ in that kernel.
"""

from __future__ import annotations

from pathlib import Path

import pytest

collect_ignore = ["inside"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.uml)
