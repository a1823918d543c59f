"""Options of campaigns that run in parts. They need the path: `deploy/test --campaign tests/campaign ...`."""

from __future__ import annotations

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("random operators")
    group.addoption("--seeds", default="1-24", help="seeds to play, such as 3 or 1-24 (default: %(default)s)")
    group.addoption("--minutes", type=float, default=5.0, help="minutes for each seed, or model (default: %(default)s)")
    group.addoption(
        "--operations", type=int, default=500, help="for each seed of the storage operator (default: %(default)s)"
    )
    group.addoption("--at-once", type=int, default=1, help="seeds played at the same time (default: %(default)s)")
