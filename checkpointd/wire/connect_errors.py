"""Says why a secondary cannot be connected to, in words for a person. (Pure.)"""

from __future__ import annotations

from typing import Final

import zmq

from checkpointd.wire.sockets import HANDSHAKE_MS

# The events that a socket's monitor has to report, for Dialling.trouble().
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

DENIED: Final = (
    "{} denies this side's key: allow it there, with `checkpointd keys trust --role secondary` and the key that "
    "`checkpointd keys show` prints here"
)
FOREIGN: Final = (
    "{} does not complete the handshake: is it checkpointd's port, and is the key that is trusted for it its own?"
)
BROKEN_OFF: Final = (
    "{} breaks the handshake off: unless it is just ending, the key that is trusted for it is not its own "
    "(`checkpointd keys show --role secondary` there)"
)
TOO_LONG: Final = (
    "{} does not finish the handshake in time: either it is stuck, or the link is too slow. A round trip took {} ms, "
    "and a handshake takes some four, for which there are {} s"
)
NOBODY: Final = "no connection to {}: does that address exist, and is `checkpointd secondary` running there?"
LOST: Final = "lost the connection to {}"

_ALWAYS: Final[dict[int, str]] = {
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: DENIED,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: FOREIGN,
    zmq.EVENT_CONNECT_RETRIED: NOBODY,
    zmq.EVENT_DISCONNECTED: LOST,
}
# If the secondary ends a handshake only after this time, it has waited in vain for our next message. The time is a
# tenth shorter than its limit, because some of that may have passed before we saw that TCP was connected.
_WAITED_NS: Final = HANDSHAKE_MS * 900_000


class ConnectDiagnoser:
    """Says why connecting to one secondary fails, from the events of the socket's monitor and their times.

    The times tell a wrong key from a slow link, for which libzmq has the same event. A secondary that cannot decrypt
    our part of the handshake ends the connection at once. One that waits for us ends it after HANDSHAKE_MS.
    """

    def __init__(self, endpoint: object) -> None:
        self._endpoint = endpoint
        self._begun_ns = self._connected_ns = 0  # when connecting began, and when TCP was connected

    def begin(self, now_ns: int) -> None:
        """Note that a new socket has just begun to connect."""
        self._begun_ns = self._connected_ns = now_ns

    def trouble(self, event: int, now_ns: int) -> str:
        """Take in an event of the monitor, and return what is wrong, for a person; "" if the event is no fault."""
        if event == zmq.EVENT_CONNECT_DELAYED:
            self._begun_ns = now_ns
        elif event == zmq.EVENT_CONNECTED:
            self._connected_ns = now_ns
        elif event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL:
            return self._unfinished(now_ns)
        elif event in _ALWAYS:
            return _ALWAYS[event].format(self._endpoint)
        return ""

    def _unfinished(self, now_ns: int) -> str:
        if now_ns - self._connected_ns < _WAITED_NS:
            return BROKEN_OFF.format(self._endpoint)
        round_trip_ms = (self._connected_ns - self._begun_ns) // 1_000_000
        return TOO_LONG.format(self._endpoint, round_trip_ms, HANDSHAKE_MS // 1000)
