"""The primary's bulk link, on which the sender thread transmits pages and disk writes."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

import zmq

from checkpointd.util.errors import WireError
from checkpointd.util.problem import Problem
from checkpointd.wire import connect_errors
from checkpointd.wire.credit import MAX_CREDIT, next_credit
from checkpointd.wire.frames import (
    FLAG,
    HEADER_BYTES,
    MESSAGE_FRAMES_MAX,
    BytesLike,
    Channel,
    FrameError,
    Header,
    Kind,
    pack_message,
    unpack_message,
)
from checkpointd.wire.sockets import (
    BULK,
    Context,
    Endpoint,
    Socket,
    is_readable,
    monitored_dealer,
    next_event,
    send_message,
)

if TYPE_CHECKING:
    from checkpointd.wire.keys import KeyPair

# Bytes after which a confirmation is requested: often enough that the credit never runs out on a fast link, and that a
# slow link shows progress with each large frame.
CONFIRM_EVERY: Final = 256 << 10
# The sender waits for a reply after frames of these kinds, so they always request a confirmation.
_LAST: Final = (Kind.PART_END, Kind.DIGESTS_REQUEST)


@dataclass(frozen=True, slots=True)
class _Pending:
    """A frame that has requested a confirmation."""

    position: tuple[int, int, int]  # epoch, part and sequence, which the confirmation repeats
    size: int  # bytes that the confirmation covers: this frame, and all frames since the previous request
    sent_ns: int
    in_flight: int  # bytes, directly after it was sent


class BulkLink:
    """Sends the frames of one engine to the secondary's bulk port. Only the sender thread may use it.

    The link connects on first use, and again after close() or a lost connection. libzmq copies each payload, so its
    memory may be reused as soon as send() returns.

    If the connection is lost while frames are in flight, the call that detects it raises WireError. Only the secondary
    can report which of those frames have arrived.
    """

    def __init__(
        self,
        context: Context,
        endpoint: Endpoint,
        keys: KeyPair,
        address: Callable[[], str] = lambda: "",
        version: Callable[[], int | None] = lambda: None,
        is_stable: Callable[[str], bool] = lambda address: True,
    ) -> None:
        """The functions are ControlLink's `bulk_address`, `version` and is_bulk_stable(). Its address also avoids
        another DNS lookup.
        """
        self._context = context
        self._endpoint = endpoint  # with the address of the current socket, once there is one
        self._keys = keys
        self._address = address
        self._version = version
        self._is_stable = is_stable
        self._sockets = ExitStack()  # closes the two that follow
        self._socket: Socket | None = None
        self._monitor: Socket | None = None
        self._diagnoser = connect_errors.ConnectDiagnoser(endpoint.address(BULK))
        self._pending: deque[_Pending] = deque()  # in the order of sending
        self._since_request = 0  # bytes sent since the last frame that requested a confirmation
        self._unconfirmed = 0  # bytes in flight
        self._credit = MAX_CREDIT  # the limit for those
        self._corked = False
        self._delayed: list[bytes] = []  # headers and payloads that cork() has delayed
        self.confirmed = 0  # total bytes confirmed; other threads may read it
        self.round_trip_ns = 0  # the shortest time from a frame to its confirmation; 0: none was confirmed yet
        self.problem: Problem | None = None  # why there is no connection

    def cork(self) -> None:
        """Until the next PART_END, delay small frames, and send several as one ZeroMQ message. Each message costs
        thread wakeups and system calls on both hosts.
        """
        self._corked = True

    def send(self, header: Header, payload: BytesLike = b"", *, timeout_s: float) -> bool:
        """Send one frame. Returns False if that was not possible for `timeout_s`, because there was no connection or
        too many bytes were unconfirmed. Raises FrameError if header and payload make no valid frame.
        """
        size = sum(map(len, self._delayed)) + HEADER_BYTES + header.length
        confirm = self._since_request + size >= CONFIRM_EVERY or header.kind in _LAST
        message = pack_message(replace(header, flags=FLAG) if confirm else header, payload, self._version())
        if (
            self._corked
            and size < 32 << 10
            and not confirm
            and len(self._delayed) + len(message) < 2 * MESSAGE_FRAMES_MAX
        ):
            self._delayed += map(bytes, message)
            return True
        deadline = time.monotonic() + timeout_s
        if self._delayed:
            message = [b"".join([*self._delayed, *message][index::2]) for index in (0, 1)]
        while not self._put(message, size):
            writable = zmq.POLLOUT if self._has_credit(size) else 0
            if not self._wait(deadline, zmq.POLLIN | writable):
                return False
        self._delayed.clear()
        self._corked &= header.kind not in _LAST
        self._unconfirmed += size
        self._since_request += size
        if confirm:
            position = (header.epoch, header.part, header.sequence)
            self._pending.append(_Pending(position, self._since_request, time.monotonic_ns(), self._unconfirmed))
            self._since_request = 0
        return True

    def flush(self, timeout_s: float) -> bool:
        """Wait until the secondary has confirmed all that was sent. Returns False if that takes longer. The last frame
        that was sent must be a PART_END or a DIGESTS_REQUEST.
        """
        deadline = time.monotonic() + timeout_s
        while self._unconfirmed:
            self._drain()
            if self._unconfirmed and not self._wait(deadline):
                return False
        return True

    def connect(self, timeout_s: float) -> bool:
        """Wait until there is a connection. Returns False on timeout; `problem` then has the cause."""
        deadline = time.monotonic() + timeout_s
        self._check_connection()
        while self.problem:
            if not self._wait(deadline):
                return False
        return True

    def receive(self, timeout_s: float) -> tuple[Header, BytesLike] | None:
        """Wait for the next frame that answers a DIGESTS_REQUEST, and return it. Returns None if that takes longer."""
        deadline = time.monotonic() + timeout_s
        while (frame := self._drain()) is None:
            if not self._wait(deadline, awaited=True):
                return None
        return frame

    def close(self) -> None:
        """Close the connection. Frames in flight may be lost. The next use reconnects."""
        self._corked = False
        self._delayed.clear()
        self._disconnect()

    def _disconnect(self) -> None:
        self._sockets.close()
        self._socket = self._monitor = None
        self._pending.clear()
        self._since_request = self._unconfirmed = 0
        self.round_trip_ns = 0  # the next connection may take another route

    def _has_credit(self, size: int) -> bool:
        """Without a pending confirmation, no credit would ever return."""
        return not self._pending or self._unconfirmed + size <= self._credit

    def _put(self, message: list[BytesLike], size: int) -> bool:
        """Queue the message in libzmq. Returns False if there is no connection, or too many bytes are unconfirmed."""
        self._drain()
        self._check_connection()
        if self._socket is None or not self._has_credit(size):
            return False
        try:
            send_message(self._socket, message)
        except zmq.Again:
            return False
        return True

    def _drain(self) -> tuple[Header, BytesLike] | None:
        """Process received confirmations without blocking, up to the first other frame, which is returned."""
        while self._socket is not None and is_readable(self._socket):
            parts = self._socket.recv_multipart(zmq.NOBLOCK)
            header, payload = unpack_message(parts, Channel.BULK_TO_PRIMARY)
            if header.kind is not Kind.BULK_ACK:
                return header, payload
            self._confirm(header)
        return None

    def _confirm(self, ack: Header) -> None:
        """Count the frame that a BULK_ACK names as confirmed, and all earlier ones: confirmations are cumulative."""
        position = (ack.epoch, ack.part, ack.sequence)
        if all(pending.position != position for pending in self._pending):
            raise FrameError("BULK_ACK", f"names epoch, part and sequence {position}, which is not pending")
        while True:
            pending = self._pending.popleft()
            self._unconfirmed -= pending.size
            self.confirmed += pending.size
            if pending.position == position:
                break
        elapsed = time.monotonic_ns() - pending.sent_ns
        self.round_trip_ns = min(elapsed, self.round_trip_ns or elapsed)
        self._credit = next_credit(self._credit, pending.in_flight, elapsed, self.round_trip_ns)

    def _wait(self, deadline: float, events: int = zmq.POLLIN, *, awaited: bool = False) -> bool:
        """Wait for one of the socket's `events`, or a change of the connection. Returns False after the deadline."""
        if self._socket is None:
            self._open_socket()
        left = deadline - time.monotonic()
        if left <= 0:
            return False
        poller = zmq.Poller()
        poller.register(self._monitor, zmq.POLLIN)
        poller.register(self._socket, events)
        poller.poll(math.ceil(left * 1000))
        self._check_connection(awaited=awaited)
        return True

    def _check_connection(self, *, awaited: bool = False) -> None:
        """Process the monitor's events, and start to connect if necessary. Raises WireError if the connection was lost
        while frames were in flight, or while a reply was `awaited`.
        """
        awaited |= self._unconfirmed > 0
        moved = self._address() not in ("", self._endpoint.host)
        # A stable link is left only while nothing is in flight, so that nothing has to be sent again. On one that has
        # just recovered, TCP may not retransmit for seconds.
        if self._socket is None:
            self._open_socket()
        elif moved and not (awaited and self._is_stable(self._endpoint.host)):
            self._reconnect(awaited=awaited)
        assert self._monitor is not None, "it is created with the socket"
        while is_readable(self._monitor):
            event = next_event(self._monitor)
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self.problem = None
            elif event == zmq.EVENT_DISCONNECTED and not self.problem:
                self._reconnect(awaited=awaited)
            elif event not in (zmq.EVENT_DISCONNECTED, zmq.EVENT_CONNECT_RETRIED):  # these would hide the actual cause
                self.problem = self._diagnoser.diagnose(event, time.monotonic_ns()) or self.problem

    def _reconnect(self, *, awaited: bool) -> None:
        self._disconnect()  # otherwise libzmq would reconnect and continue in the middle of a part
        if awaited:
            raise WireError(str(connect_errors.lost(self._endpoint.address(BULK))))
        self._open_socket()

    def _open_socket(self) -> None:
        self._endpoint = endpoint = self._endpoint.at(self._address() or self._endpoint.host)
        self._diagnoser = connect_errors.ConnectDiagnoser(endpoint.address(BULK))
        try:
            self._socket, self._monitor = self._sockets.enter_context(
                monitored_dealer(self._context, endpoint, self._keys, connect_errors.EVENTS, BULK)
            )
        except zmq.ZMQError as error:
            raise WireError(
                f"Cannot create the bulk socket: {error.strerror}. Check this host's free memory and the process's "
                "limit of open files."
            ) from error
        self._diagnoser.start(time.monotonic_ns())
        self.problem = connect_errors.unreachable(self._endpoint.address(BULK))
