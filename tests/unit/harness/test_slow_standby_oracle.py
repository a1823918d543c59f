"""The campaign with a slow standby attributes the end of a sync to its own fault only with evidence."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from checkpointd.daemon import history
from tests.support.chaos.slow_standby import Campaign

LOST = 100.0  # s; when the campaign has ended the secondary


@pytest.mark.parametrize(
    ("began", "ended", "is_violation"),
    [(LOST - 5, LOST + 15, False), (LOST + 1, LOST + 15, True), (80, LOST - 1, True)],
)
def test_ack_timeout_is_allowed_only_for_a_sync_that_has_lost_its_secondary(
    began: float, ended: float, is_violation: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    events = [
        history.StateChange("primary", "g0", "", "connecting", "syncing", "", time=began),
        history.StateChange("primary", "g0", "", "syncing", "disconnected", "", time=ended, code="ack-timeout"),
    ]
    monkeypatch.setattr(history, "read", lambda _: events)
    assert any(Campaign._abandoned_syncs(Mock(), [], 0, LOST)) is is_violation
