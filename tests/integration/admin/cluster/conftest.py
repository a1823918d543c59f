"""Fixtures for the tests of the cluster's commands."""

import math

import pytest


@pytest.fixture(autouse=True)
def _no_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    """A command's output must not depend on its duration."""
    monkeypatch.setattr("checkpointd.cli.result.LOG_PROGRESS_EVERY", math.inf)
