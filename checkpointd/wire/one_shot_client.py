"""Sends one request to a secondary and waits for its reply, outside any session (docs/reference/wire-protocol.md,
section 4).
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, TypeVar

import zmq

from checkpointd.util.errors import WireError
from checkpointd.wire import connect_errors, versions
from checkpointd.wire.frames import Channel, FrameError, unpack_message
from checkpointd.wire.messages import FromPrimary, Message, decode_payload, encode
from checkpointd.wire.sockets import CLIENT_HANDSHAKE_MS, Context, Endpoint, Socket, monitored_dealer, next_event

if TYPE_CHECKING:
    from checkpointd.wire.keys import KeyPair

Reply = TypeVar("Reply")

_FINAL: Final = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL,
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL,
)


class RequestConnection:
    """An authenticated connection to a secondary's control port, from connect()."""

    def __init__(self, socket: Socket, endpoint: Endpoint, handshake: float) -> None:
        self.handshake = handshake  # duration in s
        self._socket = socket
        self._endpoint = endpoint
        self._version = versions.SUPPORTED.newest

    def request(self, message: FromPrimary, reply: type[Reply], timeout: float) -> Reply:
        """Send `message`, and return the reply of this type. Raises WireError if none arrives within `timeout` s, or
        if the secondary has no protocol version in common with this host.
        """
        session = 1 + secrets.randbelow((1 << 64) - 1)
        left = _countdown(timeout)
        self._send(message, session, left())
        while self._socket.poll(round(left() * 1000)):
            parts = self._socket.recv_multipart()
            if (version := versions.negotiate(parts)) is None:
                if isinstance(received := self._decode(parts, session), reply):
                    return received
            elif version != self._version:
                self._version = version
                self._send(message, session, left())
        raise WireError(
            f"{self._endpoint} accepted this host's key but did not reply within {timeout:g} s. Check whether the "
            "secondary is hung."
        )

    def _send(self, message: FromPrimary, session: int, timeout: float) -> None:
        """Send a message. It is dropped if the connection has ended, and is not restored within `timeout` s."""
        self._socket.setsockopt(zmq.SNDTIMEO, round(timeout * 1000))
        with suppress(zmq.Again):
            self._socket.send_multipart(encode(message, session=session, term=0, version=self._version))

    def _decode(self, parts: list[bytes], session: int) -> Message | None:
        """Decode a reply. Return None if it is to another request, whose ID is not `session`. Raises WireError."""
        try:
            header, payload = unpack_message(parts, Channel.CONTROL_TO_PRIMARY)
            return decode_payload(header, payload) if header.session == session else None
        except FrameError as error:
            raise WireError(f"Cannot decode the reply from {self._endpoint}. {error}") from error


@contextmanager
def connect(context: Context, endpoint: Endpoint, keys: KeyPair, timeout: float) -> Iterator[RequestConnection]:
    """Connect to a secondary within `timeout` s, not counting the handshake. Raises WireError."""
    with monitored_dealer(context, endpoint, keys, connect_errors.EVENTS) as (socket, monitor):
        yield RequestConnection(socket, endpoint, await_handshake(monitor, endpoint, timeout))


def await_handshake(monitor: Socket, endpoint: Endpoint, timeout: float) -> float:
    """Wait for the event on a socket's `monitor` that the secondary has accepted this host's key. Return the seconds
    waited. Raises WireError if the handshake fails, or if TCP does not connect within `timeout` s.
    """
    attempt = connect_errors.ConnectDiagnoser(endpoint)
    began_ns = time.monotonic_ns()
    attempt.start(began_ns)
    problem = connect_errors.unreachable(endpoint)
    left = _countdown(timeout)
    while monitor.poll(round(left() * 1000)):
        event = next_event(monitor)
        if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            return (time.monotonic_ns() - began_ns) / 1e9
        if event == zmq.EVENT_CONNECTED:
            left = _countdown(timeout + CLIENT_HANDSHAKE_MS / 1000)  # a handshake always ends with an event
        problem = attempt.diagnose(event, time.monotonic_ns()) or problem
        if event in _FINAL:
            break  # libzmq may retry, but the result would be the same
    raise WireError(str(problem))


def _countdown(timeout: float) -> Callable[[], float]:
    """Return a function that returns the remaining seconds of `timeout`, which begins now."""
    deadline = time.monotonic() + timeout
    return lambda: max(0.0, deadline - time.monotonic())
