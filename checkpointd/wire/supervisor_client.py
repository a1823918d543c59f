"""The control connection of a watcher, which speaks for an engine that is dead (docs/reference/wire-protocol.md,
4.8).
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

import zmq

from checkpointd.wire.frames import Channel, FrameError, Kind, unpack_message
from checkpointd.wire.messages import decode_payload, encode
from checkpointd.wire.sockets import CLIENT_HANDSHAKE_MS, CONNECT_MS, dealer

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.wire.keys import KeyPair
    from checkpointd.wire.messages import FromPrimary, Message
    from checkpointd.wire.sockets import Context, Endpoint, Socket

# s without an answer after which the watcher dials anew: the connection is dead, or was denied, after which libzmq does
# not try again. On a slow link the handshake alone may take longer, so each further attempt gets twice the time, up to
# the longest that a handshake may take.
REDIAL: Final = 3.0
REDIAL_MAX: Final = (CONNECT_MS + CLIENT_HANDSHAKE_MS) / 1000


class SupervisorLink:
    """A watcher's connection to the secondary: sends messages in the dead engine's session, and receives the answers.

    The connection is made at once, and kept while there is nothing to say, so that the first message need not wait for
    it. Only the thread that made this object may use it.
    """

    def __init__(
        self,
        context: Context,
        endpoint: Endpoint,
        keys: KeyPair,
        *,
        session: int,
        term: int,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._context = context
        self._endpoint = endpoint
        self._keys = keys
        self._mark = (session, term)
        self._clock = clock
        self._socket = self._dial()
        # When the first message after the last answer was sent; None: no message waits for an answer.
        self._unanswered: float | None = None
        self._patience = REDIAL  # s without an answer until the next dialling

    def _dial(self) -> Socket:
        return dealer(self._context, self._endpoint, self._keys)

    def say(self, message: FromPrimary) -> bool:
        """Send a message, over a new connection if the old one has brought no answer for too long.

        Returns False if there is no connection: the message is then dropped.
        """
        now = self._clock()
        if self._unanswered is None:
            self._unanswered = now
        elif now - self._unanswered >= self._patience:
            self._patience = min(2 * self._patience, REDIAL_MAX)
            self._socket.close()
            self._socket = self._dial()
            self._unanswered = now
        session, term = self._mark
        try:
            self._socket.send_multipart(encode(message, session=session, term=term), zmq.NOBLOCK)
        except zmq.Again:
            return False
        return True

    def heard(self) -> list[Message]:
        """Return the messages of this session that have come, without waiting.

        Malformed messages are dropped. So is a REFUSED whose term is not later than the session's: the guest that the
        secondary took over in that term may be the very one that runs here now.
        """
        found: list[Message] = []
        while True:
            try:
                parts = self._socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return found
            self._unanswered, self._patience = None, REDIAL
            session, term = self._mark
            try:
                header, payload = unpack_message(parts, Channel.CONTROL_TO_PRIMARY)
                ours = header.session == session and (
                    header.term > term if header.kind is Kind.REFUSED else header.term == term
                )
                if ours:
                    found.append(decode_payload(header, payload))
            except FrameError:
                continue  # whoever holds the pinned key sends garbage: there is nothing to learn from it

    def fileno(self) -> int:
        """Return a descriptor for poll(2) that becomes readable when heard() may have something to return.

        It tells of changes only (see ZMQ_FD), so call heard() before each wait.
        """
        return int(self._socket.fileno())

    def close(self) -> None:
        self._socket.close()
