"""Stands in for a guest's driver in tests of the metrics."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

from checkpointd.daemon.metrics import GuestMetrics
from checkpointd.daemon.status import GuestStatus
from checkpointd.daemon.status_snapshot import StatusSnapshot, protection_since


def publish(metrics: GuestMetrics[Any], status: GuestStatus) -> None:
    """Make `status` the snapshot that later scrapes read."""
    since = protection_since(metrics._read_snapshot(), status)
    snapshot = StatusSnapshot(
        status=status,
        alarms=metrics.alarms,
        peer_connected=True,
        protection_since=since,
        published_ns=0,
        peer_timeout_ns=0,
        source=Mock(),
    )
    metrics.follow_snapshot(lambda: snapshot)
