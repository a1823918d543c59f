"""A connection that does not come about is explained truly: a slow link is never called a wrong key."""

from __future__ import annotations

import pytest
import zmq

from checkpointd.wire.connect_errors import ConnectDiagnoser
from checkpointd.wire.sockets import HANDSHAKE_MS

MS = 1_000_000  # ns


def told(round_trip_ms: int, ended_after_ms: int) -> str:
    """The words for a handshake that came to nothing so long after TCP had connected."""
    dialling = ConnectDiagnoser("B")
    dialling.start(0)
    assert dialling.diagnose(zmq.EVENT_CONNECT_DELAYED, 5 * MS) is None
    assert dialling.diagnose(zmq.EVENT_CONNECTED, (5 + round_trip_ms) * MS) is None
    at = 5 + round_trip_ms + ended_after_ms
    return str(dialling.diagnose(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL, at * MS))


@pytest.mark.parametrize("round_trip_ms", [0, 20, 1000])
def test_who_cannot_read_our_greeting_ends_it_at_once(round_trip_ms: int) -> None:
    text = told(round_trip_ms, 3 * round_trip_ms)
    assert "the key trusted for it is wrong" in text


@pytest.mark.parametrize("round_trip_ms", [0, 1700, 5000])
def test_a_slow_link_is_called_so_with_what_was_measured(round_trip_ms: int) -> None:
    text = told(round_trip_ms, HANDSHAKE_MS + round_trip_ms - 100)  # a busy machine takes note of it late
    assert "the link is too slow" in text
    assert f"{round_trip_ms} ms" in text
    assert "key" not in text


def test_a_connection_that_was_there_before_its_monitor_is_no_old_one() -> None:
    """Within one machine TCP has connected before the monitor can look."""
    dialling = ConnectDiagnoser("B")
    dialling.start(10**15)
    assert "key" in str(dialling.diagnose(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL, 10**15 + MS))
