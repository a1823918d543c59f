"""A pytest plugin that turns an unexpected skip into a failure. .ci/run loads it with `-p tests.support.harness.skips`.

CI runs as root and installs every tool, so a test is skipped there only for something that cannot be installed.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TypeVar

import pytest

# The beginnings of the accepted reasons.
EXPECTED = (
    "this CPU does not support",  # a SIMD implementation for another processor
    "this kernel has no interfaces for VLANs",  # it is built without 802.1Q
)

_Report = TypeVar("_Report", pytest.TestReport, pytest.CollectReport)


def _checked(report: _Report) -> _Report:
    if report.skipped and isinstance(report.longrepr, tuple):  # that of an xfail is a traceback
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(EXPECTED):
            report.outcome = "failed"
            report.longrepr = f"Unexpected skip: {reason}. tests/support/harness/skips.py lists the expected ones."
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    return _checked((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    return _checked((yield))
