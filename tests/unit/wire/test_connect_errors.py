"""Diagnosis of failed handshakes: a slow link is never reported as a wrong key."""

from __future__ import annotations

import pytest
import zmq

from checkpointd.wire.connect_errors import ConnectDiagnoser
from checkpointd.wire.sockets import HANDSHAKE_MS

MS = 1_000_000  # ns


def diagnosis(round_trip_ms: int, ended_after_ms: int) -> str:
    """Return the message for a handshake that failed `ended_after_ms` after TCP had connected."""
    diagnoser = ConnectDiagnoser("B")
    diagnoser.start(0)
    assert diagnoser.diagnose(zmq.EVENT_CONNECT_DELAYED, 5 * MS) is None
    assert diagnoser.diagnose(zmq.EVENT_CONNECTED, (5 + round_trip_ms) * MS) is None
    at = 5 + round_trip_ms + ended_after_ms
    return str(diagnoser.diagnose(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL, at * MS))


@pytest.mark.parametrize("round_trip_ms", [0, 20, 1000])
def test_diagnose_immediate_abort_reports_wrong_key(round_trip_ms: int) -> None:
    assert "the key trusted for it is wrong" in diagnosis(round_trip_ms, 3 * round_trip_ms)


@pytest.mark.parametrize("round_trip_ms", [0, 1700, 5000])
def test_diagnose_timeout_reports_slow_link_with_round_trip(round_trip_ms: int) -> None:
    text = diagnosis(round_trip_ms, HANDSHAKE_MS + round_trip_ms - 100)  # a busy machine sees the connection late
    assert "the link is too slow" in text
    assert f"{round_trip_ms} ms" in text
    assert "key" not in text


def test_diagnose_without_connected_event_counts_from_start() -> None:
    """On loopback, TCP may connect before the monitor is attached."""
    diagnoser = ConnectDiagnoser("B")
    diagnoser.start(10**15)
    assert "key" in str(diagnoser.diagnose(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL, 10**15 + MS))
