"""The supervisor's control connection, which it uses on behalf of a dead engine (docs/reference/wire-protocol.md,
4.8).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import zmq

from checkpointd.wire import versions
from checkpointd.wire.frames import Channel, FrameError, Kind, unpack_message
from checkpointd.wire.keys import KeyPair
from checkpointd.wire.messages import FromPrimary, Message, decode_payload, encode
from checkpointd.wire.sockets import CLIENT_HANDSHAKE_MS, CONNECT_MS, Context, Endpoint, Socket, dealer

# s without a reply after which the supervisor reconnects: the connection is dead, or it was denied and libzmq does not
# retry. On a slow link the handshake alone may take longer, so each further attempt gets twice the time, up to the
# longest possible handshake.
RECONNECT_AFTER: Final = 3.0
RECONNECT_AFTER_MAX: Final = (CONNECT_MS + CLIENT_HANDSHAKE_MS) / 1000


class SupervisorLink:
    """A supervisor's connection to the secondary. It sends and receives messages in the dead engine's session.

    It connects immediately and stays connected while idle, so that the first message is not delayed. Only the thread
    that created it may use it.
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
        self._session_and_term = (session, term)
        self._clock = clock
        self._socket = self._connect()
        # When the first message after the last answer was sent; None: no message waits for an answer.
        self._unanswered: float | None = None
        self._timeout = RECONNECT_AFTER  # s without a reply until the next reconnect
        self._version = versions.SUPPORTED.newest
        self._last: FromPrimary | None = None  # the last message, which is repeated if the version changes

    def _connect(self) -> Socket:
        return dealer(self._context, self._endpoint, self._keys)

    def send(self, message: FromPrimary) -> bool:
        """Send a message to the secondary. Reconnect first if earlier messages have been unanswered for too long.

        One copy is sent over each link. That may reorder messages, which is harmless, because they are repeated anyway.
        Returns False if there is no connection: the message is then dropped.
        """
        now = self._clock()
        if self._unanswered is None:
            self._unanswered = now
        elif now - self._unanswered >= self._timeout:
            self._timeout = min(2 * self._timeout, RECONNECT_AFTER_MAX)
            self._socket.close()
            self._socket = self._connect()
            self._unanswered = now
        session, term = self._session_and_term
        self._last = message
        parts, sent = encode(message, session=session, term=term, version=self._version), False
        with suppress(zmq.Again):
            for _ in self._endpoint.links:
                self._socket.send_multipart(parts, zmq.NOBLOCK)
                sent = True
        return sent

    def receive(self) -> list[Message]:
        """Return the received messages of this session, without blocking.

        Malformed messages are dropped. So is a REFUSED unless its term is later than the session's: a REFUSED of an
        earlier or equal term may report the failover that started this very guest, and not a new one.
        """
        found: list[Message] = []
        while True:
            try:
                parts = self._socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return found
            self._unanswered, self._timeout = None, RECONNECT_AFTER
            session, term = self._session_and_term
            try:
                if version := versions.negotiate(parts):
                    changed, self._version = version != self._version, version
                    if changed and self._last is not None:
                        self.send(self._last)
                    continue
                header, payload = unpack_message(parts, Channel.CONTROL_TO_PRIMARY)
                ours = header.session == session and (
                    header.term > term if header.kind is Kind.REFUSED else header.term == term
                )
                if ours:
                    found.append(decode_payload(header, payload))
            except (FrameError, versions.IncompatibleVersionError):
                continue  # neither shows whether the secondary has failed over

    def fileno(self) -> int:
        """Return a descriptor for poll(2) that becomes readable when receive() may return a message.

        It is edge-triggered (see ZMQ_FD), so call receive() before each wait.
        """
        return int(self._socket.fileno())

    def close(self) -> None:
        self._socket.close()
