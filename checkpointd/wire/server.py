"""The secondary's control and bulk ports. One thread serves all primaries, and gives priority to control."""

from __future__ import annotations

import logging
import math
from collections import Counter, deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from enum import Enum, auto
from time import thread_time_ns
from typing import TYPE_CHECKING, Final

import zmq

from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.util.wake import Wake
from checkpointd.wire import versions
from checkpointd.wire.compression import check_expansion
from checkpointd.wire.frames import (
    HEADER_BYTES,
    BulkFrames,
    BytesLike,
    Channel,
    FrameError,
    Header,
    Kind,
    pack_message,
    unpack_frames,
    unpack_message,
)
from checkpointd.wire.listener import Listener
from checkpointd.wire.messages import Ack, FromSecondary, Heartbeat, Message, decode_payload, encode
from checkpointd.wire.sockets import BULK, CONTROL, PROBE, Context, Socket, is_readable, receive_message, send_message
from checkpointd.wire.zap import Authenticator

if TYPE_CHECKING:
    from checkpointd.wire.keys import KeyStore

log = logging.getLogger(__name__)


class SendResult(Enum):
    """Whether ReplicationServer.send() or send_bulk() has queued a message for the peer, or why it has not."""

    QUEUED = auto()
    FULL = auto()  # the peer is not reading; retry on a later tick
    DISCONNECTED = auto()  # the peer will send HELLO on a new connection


@dataclass(frozen=True, slots=True)
class Peer:
    """One connection of an authenticated peer. Two connections of the same host are different Peer values."""

    key: bytes  # the peer's authenticated public key, 40 characters of Z85
    route: bytes  # identifies the connection to its ROUTER socket
    address: str = ""  # the peer's IP address, as TCP reports it
    version: int | None = field(default=None, compare=False)  # the protocol version of its message; replies use it

    def __str__(self) -> str:
        return f"peer {self.key.decode('ascii')} ({self.route.hex()})"


# Frames that are received per loop iteration. Control: enough for the pending heartbeats of many guests, but bounded
# so that bulk is not starved. Bulk: 4 MiB take a few milliseconds, which bounds the delay of a heartbeat.
_CONTROL_BATCH: Final = 256
_BULK_BATCH: Final = 4


class ReplicationServer:
    """The secondary's control port and bulk port. Serves all primaries on the thread that calls run().

    All callbacks run on that thread, and only it may call send() and send_bulk(). Each iteration drains control before
    it receives a few bulk frames, so heartbeats never queue behind pages. libzmq queues the primaries fairly. A
    malformed message is dropped, counted in `bad_frames`, logged once per connection, and passed to `on_error`, which
    ends the peer's session. An exception from a callback ends run().

    The constructor starts the authenticator and binds both ports. It raises WireError if a port cannot be bound.
    Of several addresses any may be absent, because a failed link must not prevent the start.
    """

    def __init__(
        self,
        context: Context,
        addresses: Sequence[str],
        control_port: int,
        bulk_port: int,
        keys: KeyStore,
        *,
        on_control: Callable[[Peer, Header, Message], None],
        on_bulk: Callable[[Peer, BulkFrames], None],
        on_error: Callable[[Peer, FrameError], None],
        on_tick: Callable[[], None],
        tick_s: float,
        clock: Clock = MONOTONIC,
    ) -> None:
        self._on_control = on_control
        self._on_bulk = on_bulk
        self._on_error = on_error
        self._on_tick = on_tick
        self._tick_ns = round(tick_s * 1e9)
        self._clock = clock
        self._posted: deque[Callable[[], object]] = deque()
        self._poller = zmq.Poller()
        self._watched: dict[int, Callable[[], None]] = {}  # by descriptor
        # By route and session: the last of consecutive heartbeats. Their cost must not grow with the queue.
        self._heartbeats: dict[tuple[bytes, int], tuple[Peer, Header, Heartbeat]] = {}
        self._stopping = False
        self._failure: BaseException | None = None  # what ended the authenticator's thread
        # By route, the newest ACK or BULK_ACK that did not fit the send queue. Confirmations are cumulative.
        self._unsent: dict[bytes, tuple[Peer, Header]] = {}
        self._logged_routes: dict[
            bytes, bytes
        ] = {}  # by the peer's key: the route of its connection that was logged last
        self.bad_frames: Counter[bytes] = Counter()  # by the peer's key
        pair, redundant = keys.own(), len(addresses) > 1
        self._wake = Wake()
        self.authenticator = Authenticator(context, keys, on_fatal=self._failed)
        # Bind here, so that the constructor reports a port that is in use. From run() on, its thread owns the sockets.
        with ExitStack() as stack:
            stack.callback(self._wake.close)
            stack.callback(self.authenticator.close)
            control, bulk = (
                stack.enter_context(
                    Listener(context, addresses, port, pair, traffic, self.authenticator, absent_ok=redundant)
                )
                for port, traffic in ((control_port, CONTROL), (bulk_port, BULK))
            )
            self._stack = stack.pop_all()
        self._control, self.control_port = control.socket, control.port
        self._bulk, self.bulk_port = bulk.socket, bulk.port

    def run(self) -> None:
        """Serve until stop() is called or a callback raises. Then close the sockets."""
        try:
            self._serve()
        finally:
            self.close()

    def post(self, call: Callable[[], object]) -> None:
        """Schedule `call` on the server thread. Thread-safe."""
        self._posted.append(call)
        self._wake.set()

    def watch(self, fd: int, on_readable: Callable[[], None]) -> None:
        """Call `on_readable` once in each iteration of the server's loop in which `fd` is readable.

        Spurious calls are possible. Only the server thread may call this method.
        """
        self._watched[fd] = on_readable
        self._poller.register(fd, zmq.POLLIN)

    def unwatch(self, fd: int) -> None:
        """Undo watch(). The descriptor may be closed already."""
        del self._watched[fd]
        self._poller.unregister(fd)

    def stop(self) -> None:
        """End run() after the current iteration. Thread-safe."""
        self._stopping = True
        self._wake.set()

    def close(self) -> None:
        """Release all resources. Must not be called while run() is running. Idempotent."""
        self._stack.close()

    def send(self, peer: Peer, message: FromSecondary, *, session: int, term: int) -> SendResult:
        """Send a control message to a peer that `on_control` was called with. Raises FrameError if a field is out of
        bounds.
        """
        return _send(self._control, [peer.route, *encode(message, session=session, term=term, version=peer.version)])

    def send_bulk(self, peer: Peer, header: Header, payload: BytesLike = b"") -> SendResult:
        """Send a bulk frame to a peer that `on_bulk` was called with. Raises FrameError if the frame is invalid."""
        return _send(self._bulk, [peer.route, *pack_message(header, payload, peer.version)])

    def send_ack(self, peer: Peer, ack: Ack, *, session: int, term: int) -> None:
        """Send the ack of a part on `peer`, a bulk connection. If its send queue is full, the server retries later."""
        self._confirm(peer, Header(Kind.ACK, session, term, ack.epoch, ack.part, flags=ack.flags))

    @property
    def denied(self) -> int:
        """How many connections the authenticator has denied at either port, since the start."""
        return self.authenticator.denied

    def _serve(self) -> None:
        poller = self._poller
        for source in (self._control, self._bulk, self._wake.fd):
            poller.register(source, zmq.POLLIN)
        tick_at = self._clock()
        while not self._stopping:
            now, started_ns = self._clock(), thread_time_ns()
            if now >= tick_at:
                self._on_tick()
                for peer, ack in list(self._unsent.values()):
                    self._confirm(peer, ack)
                tick_at = now + self._tick_ns
            ready = dict(poller.poll(math.ceil(self._clock.seconds_until(tick_at) * 1000)))
            # Control first: otherwise a posted call could time out a peer whose heartbeat is already queued.
            if self._control in ready:
                self._receive(self._control, Channel.CONTROL_TO_SECONDARY, _CONTROL_BATCH)
                self._deliver_heartbeats()
            if self._wake.fd in ready:
                self._wake.clear()
                self._run_posted()
            if self._bulk in ready:
                self._receive_bulk(started_ns)
            for source in ready:
                if on_readable := self._watched.get(source):
                    on_readable()

    def _receive_bulk(self, started_ns: int) -> None:
        """Receive bulk frames in batches: at least one, and more until they have used as much CPU time as the rest of
        this iteration of the server's loop.

        `started_ns` is the thread's CPU time at the start of the iteration. With a fixed single batch, an overloaded
        host would spend nearly all its CPU time on ticks and heartbeats, and replication would starve.
        """
        end_ns = 2 * thread_time_ns() - started_ns
        while self._receive(self._bulk, Channel.BULK_TO_SECONDARY, _BULK_BATCH) and thread_time_ns() < end_ns:
            pass

    def _deliver_heartbeats(self) -> None:
        heartbeats, self._heartbeats = self._heartbeats, {}
        for each in heartbeats.values():
            self._on_control(*each)

    def _run_posted(self) -> None:
        if self._failure is not None:
            raise self._failure
        for _ in range(len(self._posted)):  # calls that these calls post wait for the next iteration
            self._posted.popleft()()

    def _receive(self, socket: Socket, channel: Channel, limit: int) -> bool:
        """Pass a socket's waiting messages to `on_control` or `on_bulk`, until `limit` frames are read. Return whether
        `limit` was reached, so that more may be waiting.
        """
        while limit > 0 and is_readable(socket):
            route, *parts = receive_message(socket)
            limit -= max(1, len(parts[0]) // HEADER_BYTES)  # even a small frame may decompress to 1 MiB
            peer = _peer(route, parts)
            if peer.key in self.authenticator.withdrawn:
                continue
            if parts[0].bytes == PROBE:
                _send(socket, [route.bytes, PROBE])
                continue
            unsupported = peer.version is not None and not versions.SUPPORTED.includes(peer.version)
            if unsupported and channel is Channel.CONTROL_TO_SECONDARY:
                self._offer_versions(peer)
                continue
            try:
                self._dispatch(peer, [part.buffer for part in parts], channel)
            except FrameError as error:
                self._deliver_heartbeats()
                self._report_malformed(peer, error)
        return limit <= 0

    def _dispatch(self, peer: Peer, parts: Sequence[BytesLike], channel: Channel) -> None:
        """Decode one message, and pass it to `on_control` or `on_bulk`. A heartbeat is deferred instead, so that of
        several consecutive ones in a connection and session only the newest is delivered. Raises FrameError.
        """
        if channel is Channel.CONTROL_TO_SECONDARY:
            header, payload = unpack_message(parts, channel)
            if isinstance(message := decode_payload(header, payload), Heartbeat):
                self._heartbeats[peer.route, header.session] = peer, header, message
            else:
                self._deliver_heartbeats()
                self._on_control(peer, header, message)
            return
        frames = unpack_frames(parts)
        last, _ = frames[-1]
        if last.flags:  # this only returns credit, and does not mean that the payloads are valid
            self._confirm(peer, Header(Kind.BULK_ACK, last.session, last.term, last.epoch, last.part, last.sequence))
        check_expansion(frames)
        self._on_bulk(peer, frames)

    def _offer_versions(self, peer: Peer) -> None:
        """Reply to a message of an unsupported protocol version with the range of versions that this host supports.

        A peer with a later release falls back to a common version. One with an earlier release cannot, which is logged.
        """
        _send(self._control, [peer.route, versions.notice()])
        if (peer.version or 0) < versions.SUPPORTED.oldest and self._is_first_report(peer):
            log.warning(
                "Rejected %s at %s: it uses protocol %s, and this host supports %s. Upgrade checkpointd on that host.",
                peer,
                peer.address,
                peer.version,
                versions.SUPPORTED,
            )

    def _confirm(self, peer: Peer, ack: Header) -> None:
        if self.send_bulk(peer, ack) is SendResult.FULL:
            self._unsent[peer.route] = peer, ack  # sent at a later tick
        else:
            self._unsent.pop(peer.route, None)

    def _report_malformed(self, peer: Peer, error: FrameError) -> None:
        """Count a malformed message, and call `on_error`. Log it if it is the connection's first."""
        self.bad_frames[peer.key] += 1
        if self._is_first_report(peer):
            log.warning("Closed the session of %s. %s", peer, error)
        self._on_error(peer, error)

    def _is_first_report(self, peer: Peer) -> bool:
        first = self._logged_routes.get(peer.key) != peer.route
        self._logged_routes[peer.key] = peer.route
        return first

    def _failed(self, error: BaseException) -> None:
        """Make run() raise `error`. The authenticator's thread or a listener's thread calls this when it fails."""
        self._failure = error
        self._wake.set()


def _peer(route: zmq.Frame, parts: list[zmq.Frame]) -> Peer:
    """Return the peer that sent a message: its authenticated key, routing ID, address and protocol version."""
    user, address = parts[0].get("User-Id"), parts[0].get("Peer-Address")
    return Peer(str(user).encode("ascii"), route.bytes, str(address), versions.version_of(parts[0].buffer))


def _send(socket: Socket, parts: list[BytesLike]) -> SendResult:
    try:
        send_message(socket, parts)
    except zmq.Again:
        return SendResult.FULL
    except zmq.ZMQError as error:
        if error.errno == zmq.EHOSTUNREACH:
            return SendResult.DISCONNECTED
        raise
    return SendResult.QUEUED
