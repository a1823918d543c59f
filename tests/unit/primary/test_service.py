"""The primary's wait for the secondary's last disk flush."""

from __future__ import annotations

import queue
from unittest.mock import Mock

from checkpointd.primary.machine import events as e
from checkpointd.primary.service import FLUSH_TIMEOUT, PrimaryService


def test_change_logs_are_narrowed_if_the_flush_timeout_expires_between_two_events() -> None:
    clock = Mock(side_effect=[0, 1, round(FLUSH_TIMEOUT * 1e9) + 1])
    service = Mock(_clock=clock, _events=queue.Queue(), _disk_capture=Mock(all_synced=False))
    service._events.put(e.StopRequested())
    PrimaryService._narrow_change_logs(service)
    service._disk_capture.narrow_change_logs.assert_called_once_with()
