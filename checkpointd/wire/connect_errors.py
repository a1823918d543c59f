"""Diagnoses why a connection to a secondary fails. Pure."""

from __future__ import annotations

from typing import Final

import zmq

from checkpointd.util.problem import Problem
from checkpointd.wire.sockets import HANDSHAKE_MS

# The events that a socket's monitor must report for ConnectDiagnoser.diagnose().
EVENTS: Final = (
    zmq.EVENT_CONNECT_DELAYED
    | zmq.EVENT_CONNECTED
    | zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_CONNECT_RETRIED
    | zmq.EVENT_DISCONNECTED
)

# A handshake that the secondary ends after this time has timed out. It is 10% below the secondary's limit, because part
# of that limit may have passed before this side saw the TCP connection.
_TIMED_OUT_NS: Final = HANDSHAKE_MS * 900_000


def connecting(endpoint: object) -> Problem:
    return Problem("connecting", f"Connecting to {endpoint}.")


def unreachable(endpoint: object) -> Problem:
    return Problem(
        "peer-unreachable",
        f"No connection to {endpoint}.",
        "Check the address, and that `checkpointd secondary` is running on that host.",
    )


def lost(endpoint: object) -> Problem:
    return Problem(
        "connection-lost",
        f"Lost the connection to {endpoint}.",
        "If it does not recover, check the secondary and the replication link.",
    )


def unresponsive(endpoint: object) -> Problem:
    return Problem(
        "peer-unresponsive",
        f"{endpoint} has stopped responding. Reconnecting.",
        "If this persists, check the secondary and the replication link.",
    )


class ConnectDiagnoser:
    """Derives the cause of a failed connection from the events of the socket's monitor and their times.

    libzmq reports the same event for a wrong key and for a slow link. A secondary that cannot decrypt the handshake
    closes the connection immediately, and one that waits for the next message closes it after HANDSHAKE_MS.
    """

    def __init__(self, endpoint: object) -> None:
        self._endpoint = endpoint
        self._started_ns = self._connected_ns = 0  # when the attempt started, and when TCP was connected

    def start(self, now_ns: int) -> None:
        """Record that a new socket has started to connect."""
        self._started_ns = self._connected_ns = now_ns

    def diagnose(self, event: int, now_ns: int) -> Problem | None:
        """Return the connection problem that a ZeroMQ socket event at `now_ns` indicates, or None if it shows none."""
        match event:
            case zmq.EVENT_CONNECT_DELAYED:
                self._started_ns = now_ns
            case zmq.EVENT_CONNECTED:
                self._connected_ns = now_ns
            case zmq.EVENT_CONNECT_RETRIED:
                return unreachable(self._endpoint)
            case zmq.EVENT_DISCONNECTED:
                return lost(self._endpoint)
            case zmq.EVENT_HANDSHAKE_FAILED_AUTH:
                return Problem(
                    "key-denied",
                    f"{self._endpoint} denies this host's key.",
                    "Run `checkpointd keys show` here, and add that key on the secondary with "
                    "`checkpointd keys trust`.",
                )
            case zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL:
                return Problem(
                    "handshake-failed",
                    f"{self._endpoint} does not complete the handshake.",
                    "Check that this is checkpointd's port, and that the trusted key is the secondary's.",
                )
            case zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
                return self._incomplete_handshake(now_ns)
        return None

    def _incomplete_handshake(self, now_ns: int) -> Problem:
        if now_ns - self._connected_ns < _TIMED_OUT_NS:
            return Problem(
                "handshake-aborted",
                f"{self._endpoint} aborted the handshake: the key trusted for it is wrong, or it is shutting down.",
                "Compare the trusted key with `checkpointd keys show` on that host.",
            )
        round_trip_ms = (self._connected_ns - self._started_ns) // 1_000_000
        return Problem(
            "handshake-timeout",
            f"The handshake with {self._endpoint} timed out: the secondary is hung, or the link is too slow. A round "
            f"trip took {round_trip_ms} ms, and a handshake needs about four within {HANDSHAKE_MS // 1000} s.",
            "Run `checkpointd status` on the secondary, and check the load on the link.",
        )
