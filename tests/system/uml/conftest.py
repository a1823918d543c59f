"""Tests that need a Linux kernel of their own, for its devices. `deploy/test --uml` runs them.

What lies in inside/ is run in that kernel, by test_inside.py.
"""

from __future__ import annotations

from pathlib import Path

import pytest

collect_ignore = ["inside"]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.uml)
