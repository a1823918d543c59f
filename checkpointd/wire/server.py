"""The secondary's ports: one thread serves the connections of all primaries, control before bulk."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter, deque
from contextlib import ExitStack
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Final

import zmq

from checkpointd.util.wake import Wake
from checkpointd.wire.frames import Channel, FrameError, Header, Kind, pack_message, unpack_message
from checkpointd.wire.messages import Refused, decode_payload, encode
from checkpointd.wire.sockets import BULK, CONTROL, bound_port, router
from checkpointd.wire.zap import Authenticator

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.wire.frames import BytesLike
    from checkpointd.wire.keys import KeyStore
    from checkpointd.wire.messages import FromSecondary, Message
    from checkpointd.wire.sockets import Context, Socket

log = logging.getLogger(__name__)


# -------------------------------------------------------------------- peers
# Two types for the secondary's connections: Peer names one of them, Sent says what became of a message on it.


class SendResult(Enum):
    """What became of a message that was given to Acceptor.send() or send_bulk()."""

    QUEUED = "queued for the peer's connection"
    FULL = "the peer does not read: try again on a later tick"
    DISCONNECTED = "the connection is no more: the peer will say HELLO on another"


@dataclass(frozen=True, slots=True)
class Peer:
    """One connection of an allowed peer. The same peer has another route on each of its connections."""

    key: bytes  # the public key that the peer has proved to have, 40 characters of Z85
    route: bytes  # names the connection to its ROUTER socket
    address: str = ""  # the peer's IP address, as TCP reports it

    def __str__(self) -> str:
        return f"peer {self.key.decode('ascii')} ({self.route.hex()})"


# Messages that are received in one turn. Control: enough for the waiting heartbeats of many guests, but bounded, so
# that bulk gets its turn. Bulk: 4 MiB are a few milliseconds of work, and a heartbeat that comes meanwhile waits no
# longer.
_CONTROL_TURN: Final = 256
_BULK_TURN: Final = 4


class ReplicationServer:
    """The secondary's control port and bulk port. Serves all primaries on the thread that calls run().

    All callbacks come on that thread, and only there may send() and send_bulk() be called. Each turn drains control
    before it takes a few bulk frames, so heartbeats never queue behind pages. libzmq takes the frames of all primaries
    in turns. A malformed message is dropped, counted (`bad_frames`), logged once for a connection, and told to
    `on_error`, which ends the peer's session. An exception out of a callback ends run().

    The constructor starts the authenticator and binds both ports. It raises WireError if a port cannot be bound.
    """

    def __init__(
        self,
        context: Context,
        address: str,
        control_port: int,
        bulk_port: int,
        keys: KeyStore,
        *,
        on_control: Callable[[Peer, Header, Message], None],
        on_bulk: Callable[[Peer, Header, memoryview], None],
        on_error: Callable[[Peer, FrameError], None],
        on_tick: Callable[[], None],
        tick_s: float,
    ) -> None:
        self._on_control = on_control
        self._on_bulk = on_bulk
        self._on_error = on_error
        self._on_tick = on_tick
        self._tick_s = tick_s
        self._posted: deque[Callable[[], object]] = deque()
        self._stopping = False
        self._failure: BaseException | None = None  # what ended the authenticator's thread
        # The newest BULK_ACK of each connection that had no room for it, by route. It confirms all frames before it,
        # too.
        self._unsent: dict[bytes, tuple[Peer, Header]] = {}
        self._blamed: dict[bytes, bytes] = {}  # by the peer's key: the route of its connection that was logged last
        self.bad_frames: Counter[bytes] = Counter()  # by the peer's key
        pair = keys.own()
        self._wake = Wake()
        self.authenticator = Authenticator(context, keys, on_fatal=self._failed)
        # Both sockets are made here, so that the constructor can say that a port is in use. From run() on they belong
        # to its thread.
        with ExitStack() as undo:
            undo.callback(self._wake.close)
            undo.callback(self.authenticator.close)
            self._control = router(context, address, control_port, pair, CONTROL)
            undo.callback(self._control.close)
            self._bulk = router(context, address, bulk_port, pair, BULK)
            undo.pop_all()
        self.control_port = bound_port(self._control)
        self.bulk_port = bound_port(self._bulk)

    def run(self) -> None:
        """Serve until stop() is called, or until a callback raises an exception, which is passed on. Closes the sockets
        in the end.
        """
        try:
            self._serve()
        finally:
            self.close()

    def post(self, call: Callable[[], object]) -> None:
        """Have the acceptor's thread call `call` soon; from any thread."""
        self._posted.append(call)
        self._wake.set()

    def stop(self) -> None:
        """End run() after the current turn; from any thread."""
        self._stopping = True
        self._wake.set()

    def close(self) -> None:
        """Free everything. Only for when run() has ended, or was never called. Idempotent."""
        self._control.close()
        self._bulk.close()
        self.authenticator.close()
        self._wake.close()

    def send(self, peer: Peer, message: FromSecondary, *, session: int, term: int) -> SendResult:
        """Send a control message to a peer that `on_control` was called with. Raises FrameError if a field is out of
        bounds.
        """
        return _send(self._control, [peer.route, *encode(message, session=session, term=term)])

    def send_bulk(self, peer: Peer, header: Header, payload: BytesLike = b"") -> SendResult:
        """Send a bulk frame to a peer that `on_bulk` was called with. Raises FrameError if header and payload make no
        valid frame.
        """
        return _send(self._bulk, [peer.route, *pack_message(header, payload)])

    @property
    def denied(self) -> int:
        """How many connections the authenticator has denied at either port, since the start."""
        return self.authenticator.denied

    def _serve(self) -> None:
        poller = zmq.Poller()
        for source in (self._control, self._bulk, self._wake.fd):
            poller.register(source, zmq.POLLIN)
        tick_at = time.monotonic()
        while not self._stopping:
            now = time.monotonic()
            if now >= tick_at:
                self._on_tick()
                for peer, taken in list(self._unsent.values()):
                    self._send_taken(peer, taken)
                tick_at = now + self._tick_s
            ready = dict(poller.poll(math.ceil(max(0.0, tick_at - now) * 1000)))
            # Control comes first: a posted call may believe that a peer is silent, which has spoken meanwhile.
            if self._control in ready:
                self._receive(self._control, Channel.CONTROL_TO_SECONDARY, _CONTROL_TURN)
            if self._wake.fd in ready:
                self._wake.clear()
                self._run_posted()
            if self._bulk in ready:
                self._receive(self._bulk, Channel.BULK_TO_SECONDARY, _BULK_TURN)

    def _run_posted(self) -> None:
        if self._failure is not None:
            raise self._failure
        for _ in range(len(self._posted)):  # without the calls that these calls post
            self._posted.popleft()()

    def _receive(self, socket: Socket, channel: Channel, most: int) -> None:
        """Receive up to `most` messages that have come on one port, and hand each to its callback."""
        for _ in range(most):
            try:
                route, *parts = socket.recv_multipart(zmq.NOBLOCK, copy=False)
            except zmq.Again:
                return
            peer = _peer(route, parts)
            try:
                header, payload = unpack_message([part.buffer for part in parts], channel)
                if channel is Channel.CONTROL_TO_SECONDARY:
                    self._on_control(peer, header, decode_payload(header, payload))
                else:
                    self._confirm(peer, header)
                    self._on_bulk(peer, header, payload)
            except FrameError as error:
                if self._blame(peer, error) and error.field == "version" and channel is Channel.CONTROL_TO_SECONDARY:
                    # A primary of another version cannot decode this answer, but its log then names both versions, too.
                    self.send(peer, Refused(1, 0, "version", str(error)), session=1, term=0)

    def _confirm(self, peer: Peer, header: Header) -> None:
        """Tell the primary that this frame has arrived, if it asks for that. It may then send more, whatever the
        secondary does with the frame.
        """
        if header.flags:
            place = (header.epoch, header.part, header.sequence)
            self._send_taken(peer, Header(Kind.BULK_ACK, header.session, header.term, *place))

    def _send_taken(self, peer: Peer, taken: Header) -> None:
        if self.send_bulk(peer, taken) is SendResult.FULL:
            self._unsent[peer.route] = peer, taken  # sent at a later tick
        else:
            self._unsent.pop(peer.route, None)

    def _blame(self, peer: Peer, error: FrameError) -> bool:
        """Count a malformed message, and tell `on_error`. Log and return True if it is the connection's first one."""
        self.bad_frames[peer.key] += 1
        if first := self._blamed.get(peer.key) != peer.route:
            self._blamed[peer.key] = peer.route
            log.warning("%s: %s; its session ends", peer, error)
        self._on_error(peer, error)
        return first

    def _failed(self, error: BaseException) -> None:
        """Make run() raise this error, which has ended the authenticator. Called on the authenticator's thread."""
        self._failure = error
        self._wake.set()


def _peer(route: zmq.Frame, parts: list[zmq.Frame]) -> Peer:
    """Return the peer that sent a message. Every message has a User-Id, the key that the authenticator has accepted in
    the handshake.
    """
    user, address = parts[0].get("User-Id"), parts[0].get("Peer-Address")
    return Peer(str(user).encode("ascii"), route.bytes, str(address))


def _send(socket: Socket, parts: list[BytesLike]) -> SendResult:
    try:
        socket.send_multipart(parts, zmq.NOBLOCK)
    except zmq.Again:
        return SendResult.FULL
    except zmq.ZMQError as error:
        if error.errno == zmq.EHOSTUNREACH:
            return SendResult.DISCONNECTED
        raise
    return SendResult.QUEUED
