"""Options of the campaigns. pytest accepts them only with the path: `deploy/test --campaign tests/campaign ...`."""

from __future__ import annotations

import os

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("kills and cluster faults").addoption(
        "--one-in", type=int, default=1, metavar="N", help="run one in N kills or faults; only 1 updates the report"
    )
    parser.getgroup("partial failures").addoption(
        "--clusters", type=int, default=3 * (os.cpu_count() or 1), help="clusters at once (default: %(default)s)"
    )
    group = parser.getgroup("random operators")
    group.addoption("--seeds", default="1-24", help="seeds to run, such as 3 or 1-24 (default: %(default)s)")
    group.addoption("--minutes", type=float, default=5.0, help="minutes per seed or model (default: %(default)s)")
    group.addoption(
        "--operations",
        type=int,
        default=125,
        help="least number of storage operations per seed and configuration (default: %(default)s)",
    )
    group.addoption("--schedules", type=int, default=10_000, help="simulated runs per mode (default: %(default)s)")
    group.addoption("--at-once", type=int, default=1, help="seeds to run in parallel (default: %(default)s)")
