"""Fixtures of the fault tests."""

from __future__ import annotations

import pytest

from checkpointd.primary.memory import capture


@pytest.fixture
def audit_each_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make engines in this process take one audit sample per checkpoint, so that a pass takes a known number."""
    monkeypatch.setattr(capture, "AUDIT_PERIOD_NS", 1)
    monkeypatch.setattr(capture, "AUDIT_BATCH", 1)
