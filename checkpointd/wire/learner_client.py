"""The owner's end of a session with a learner (docs/reference/wire-protocol.md, "Learner sessions").

Nothing is sent twice. A broken connection ends the session, and the next one continues at the last sync point.
"""

from __future__ import annotations

import secrets
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Final, TypeVar

import zmq

from checkpointd.native import DigestKey
from checkpointd.util.clock import Clock
from checkpointd.util.errors import WireError
from checkpointd.wire import connect_errors, messages, versions
from checkpointd.wire.frames import LEARNER_WINDOW, BytesLike, Channel, Header, Kind, pack_message, seal
from checkpointd.wire.one_shot_client import await_handshake
from checkpointd.wire.sockets import BULK, CONTROL, Context, Endpoint, Socket, is_readable, monitored_dealer

if TYPE_CHECKING:
    from checkpointd.wire.keys import KeyPair

Reply = TypeVar("Reply")

CONNECT_TIMEOUT: Final = 3.0  # s for each address; enough for a second attempt
REPLY_NS: Final = 60_000_000_000  # only a stopped learner takes this long; it reports hung storage much sooner
POLL_MS: Final = 50  # between two checks whether the session is cancelled
CLOSE_MS: Final = 200  # to wait for the reply to INVALIDATE. If that is lost, the session times out on the learner


class SessionCancelledError(Exception):
    """Raised by a LearnerLink once another thread has cancelled its session."""


class SessionRefusedError(WireError):
    """The learner has rejected or ended the session."""

    def __init__(self, refused: messages.Refused) -> None:
        super().__init__(refused.text)
        self.is_temporary = refused.code in ("term", "busy")


class LearnerLink:
    """The owner's connections for one session with a learner. connect() creates it, and only one thread may use it.

    The methods block, and raise WireError or SessionCancelledError.
    """

    def __init__(
        self, control: Socket, bulk: Socket, monitors: list[Socket], term: int, cancel: threading.Event, clock: Clock
    ) -> None:
        self.session = secrets.randbits(64) or 1
        self.seed = secrets.token_bytes(messages.SEED_BYTES)
        self.key = DigestKey(self.seed)
        self._control, self._bulk, self._monitors = control, bulk, monitors
        self._term, self._cancel, self._clock = term, cancel, clock
        self._version = versions.SUPPORTED.newest
        self._last: messages.FromPrimary | None = None  # the last control message sent; repeated if the version changes
        self._replies: deque[messages.Message] = deque()
        self._sent = self._acked = 0  # numbers of bulk frames
        self._acked_ns = 0  # time of the last ack, which restarts every timeout

    def send(self, message: messages.FromPrimary) -> None:
        self._last = message
        parts = messages.encode(message, session=self.session, term=self._term, version=self._version)
        self._send(self._control, [*parts])

    def receive(self, *kinds: type[Reply]) -> Reply:
        """Wait for a reply of one of these types, and return the oldest. Other replies stay queued."""
        deadline = self._clock() + REPLY_NS
        while True:
            for reply in self._replies:
                if isinstance(reply, kinds):
                    self._replies.remove(reply)
                    return reply
            self.wait(deadline)

    def request(self, message: messages.FromPrimary, *kinds: type[Reply]) -> Reply:
        self.send(message)
        return self.receive(*kinds)

    def send_frame(self, kind: Kind, payload: BytesLike) -> None:
        """Send a bulk frame to the learner. First wait until fewer than LEARNER_WINDOW frames are unacknowledged."""
        self.await_acks(LEARNER_WINDOW - 1)
        self._sent += 1
        header = seal(Header(kind, self.session, self._term, part=self._sent), payload, self.key)
        self._send(self._bulk, pack_message(header, payload, self._version))

    def await_acks(self, outstanding: int = 0) -> None:
        """Wait until the learner has received all frames but the last `outstanding` ones."""
        deadline = self._clock() + REPLY_NS
        while self._sent - self._acked > outstanding:
            self.wait(deadline)

    def wait(self, deadline_ns: int | None = None) -> None:
        """Wait up to POLL_MS for one message from the learner, and record it as an ack or a reply.

        If none arrives, raises WireError if a connection is lost or the learner has timed out. It has timed out once
        `deadline_ns` has passed, unless it has acknowledged a frame within the last REPLY_NS.
        """
        if self._cancel.is_set():
            raise SessionCancelledError
        if self._control.poll(POLL_MS):
            self._accept(self._control.recv_multipart())
        elif any(map(is_readable, self._monitors)):  # any event after the handshake
            raise WireError("The connection was lost. Check that host's secondary and link.")
        elif deadline_ns is not None and self._clock() >= max(deadline_ns, self._acked_ns + REPLY_NS):
            raise WireError(f"There was no reply for {REPLY_NS / 1e9:g} s. Check whether that host's secondary hangs.")

    def close(self) -> None:
        """Request that the learner closes its volumes. Raises nothing."""
        request = messages.Invalidate("The owner has ended the copy.")
        parts = messages.encode(request, session=self.session, term=self._term, version=self._version)
        with suppress(zmq.ZMQError, WireError):
            self._control.send_multipart(parts, zmq.NOBLOCK)
            while messages.Invalidated(self.session) not in self._replies and self._control.poll(CLOSE_MS):
                self._accept(self._control.recv_multipart())

    def _send(self, socket: Socket, parts: list[BytesLike]) -> None:
        if self._cancel.is_set():
            raise SessionCancelledError
        deadline = self._clock() + REPLY_NS
        while True:
            try:
                socket.send_multipart(parts, zmq.NOBLOCK)
            except zmq.Again:
                if not socket.poll(POLL_MS, zmq.POLLOUT):
                    self.wait(deadline)
            else:
                return

    def _accept(self, parts: list[bytes]) -> None:
        if (version := versions.negotiate(parts)) is not None:
            if version != self._version and self._last:
                self._version = version
                self.send(self._last)
            return
        match messages.decode(parts, Channel.CONTROL_TO_PRIMARY)[1]:
            case messages.Refused() as refused:
                raise SessionRefusedError(refused)
            case messages.Ack(part=number, final=False):
                self._acked, self._acked_ns = number, self._clock()
            case reply:
                self._replies.append(reply)


@contextmanager
def connect(
    context: Context, endpoint: Endpoint, keys: KeyPair, term: int, cancel: threading.Event, clock: Clock
) -> Iterator[LearnerLink]:
    """Connect to both ports of a learner at one address. Raises WireError."""
    with ExitStack() as stack:
        sockets, monitors = [], []
        for traffic in (CONTROL, BULK):
            dealer = monitored_dealer(context, endpoint, keys, connect_errors.EVENTS, traffic)
            socket, monitor = stack.enter_context(dealer)
            await_handshake(monitor, endpoint, CONNECT_TIMEOUT)
            sockets.append(socket)
            monitors.append(monitor)
        link = LearnerLink(sockets[0], sockets[1], monitors, term, cancel, clock)
        stack.callback(link.close)
        yield link
