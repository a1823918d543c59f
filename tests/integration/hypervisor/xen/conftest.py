"""Fixtures for the tests of the supervisor and of `checkpointd recover`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.harness import clock
from tests.support.rigs.xen_primary import PrimaryHost, primary_host


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[PrimaryHost]:
    """The timeouts of its supervisors expire only on request."""
    monkeypatch.setenv(clock.DIRECTORY_VARIABLE, str(tmp_path))
    with primary_host(tmp_path) as made:
        yield made
