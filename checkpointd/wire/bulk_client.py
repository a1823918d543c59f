"""The primary's bulk link, on which the epoch loop sends parts and receives their acks without blocking."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import zmq

from checkpointd.util.clock import MONOTONIC, Clock
from checkpointd.util.errors import WireError
from checkpointd.util.problem import Problem
from checkpointd.wire import connect_errors
from checkpointd.wire.credit import MAX_CREDIT, next_credit
from checkpointd.wire.frames import BulkFrames, Channel, Header, Kind, pack_frames, unpack_message
from checkpointd.wire.sockets import (
    BULK,
    Context,
    Endpoint,
    Socket,
    TcpBytes,
    is_readable,
    monitored_dealer,
    next_event_with_value,
    receive_message,
    reset_at_close,
    send_message,
    tcp_bytes,
)

if TYPE_CHECKING:
    from checkpointd.util.event_queue import EventQueue
    from checkpointd.wire.keys import KeyPair

READABLE: Final = int(zmq.POLLIN)
WRITABLE: Final = int(zmq.POLLOUT)
_MESSAGE_BYTES: Final = 1 << 20  # the credit that the next message needs; its size is known only after compression


@dataclass(slots=True)
class _Pending:
    """A bulk message that was sent, and whose arrival the secondary has not confirmed yet."""

    last: Header  # the header of its last frame, which a BULK_ACK names
    size: int  # bytes
    in_flight: int  # bytes, directly after it was sent
    sent_ns: int
    blocked_ns: int  # BulkLink.blocked_ns at that time


class BulkLink:
    """One engine's connection to the secondary's bulk port. Only one thread may use it, and only connect() blocks.

    Call maintain(), and then send() and receive() as poll() allows. libzmq signals only changes, so poll() must be the
    last call before a wait. libzmq copies each payload, so its memory may be reused as soon as send() returns.
    """

    def __init__(
        self,
        context: Context,
        endpoint: Endpoint,
        keys: KeyPair,
        address: Callable[[], str] = lambda: "",
        version: Callable[[], int | None] = lambda: None,
        is_stable: Callable[[str], bool] = lambda address: True,
        clock: Clock = MONOTONIC,
    ) -> None:
        """Prepare the link without connecting. `address` returns the secondary's IP address to use now, and `version`
        the protocol version (None: the newest). `is_stable` returns whether probes show that an address works reliably.
        """
        self._context = context
        self._endpoint = endpoint  # with the address of the current socket, once there is one
        self._keys = keys
        self._address = address
        self._version = version
        self._is_stable = is_stable
        self._clock = clock
        self._watcher: tuple[EventQueue[Any], Callable[[], None]] | None = None
        self._sockets = ExitStack()  # closes `_socket` and `_monitor`
        self._socket: Socket | None = None
        self._monitor: Socket | None = None
        self._diagnoser = connect_errors.ConnectDiagnoser(endpoint.address(BULK))
        self._pending: deque[_Pending] = deque()  # in the order of sending
        self._credit = MAX_CREDIT  # the limit for `unconfirmed`
        self._round_trip_ns = 0  # the shortest time from a message to its confirmation; 0: none was confirmed yet
        self._fd = -1  # of libzmq's TCP connection
        self._counted = self._carried = TcpBytes()  # its counters at the last carried(), and the totals returned
        self.unconfirmed = 0  # bytes in flight
        self.confirmed = 0  # total bytes
        self.blocked_ns = 0  # total time in which the caller could not read confirmations; the caller adds to it
        self.problem: Problem | None = None  # why there is no connection

    def attach(self, events: EventQueue[Any], on_change: Callable[[], None]) -> None:
        """Set the event loop `events` that watches this link's sockets. It calls `on_change` when they signal, and the
        caller must then call maintain() and poll(). Call this before any other method.
        """
        self._watcher = events, on_change

    def maintain(self, *, needed: bool = True, awaited: bool = False) -> None:
        """Close a lost connection, or one to an address that is no longer selected. Reconnect if one is `needed`.

        Raises WireError if it closes the connection while a reply is `awaited`. The caller must then query the
        secondary for the frames that have arrived.
        """
        # A stable link is left only between parts, so that nothing has to be sent again. On one that has just
        # recovered, TCP may not retransmit for seconds.
        moved = needed and self._address() not in ("", self._endpoint.host)
        if self._is_lost() or (moved and not (awaited and self._is_stable(self._endpoint.host))):
            self.close()  # otherwise libzmq would reconnect and continue in the middle of a part
            if awaited:
                raise WireError(str(connect_errors.lost(self._endpoint.address(BULK))))
        if needed and self._socket is None:
            self._open_socket()
            if self._is_lost():  # this also drains the monitor, which signals no event until it was read empty
                self.close()

    def connect(self, timeout_s: float) -> bool:
        """Wait until there is a connection. Returns False on timeout; `problem` then has the cause."""
        deadline = self._clock() + round(timeout_s * 1e9)
        self.maintain()
        while self.problem and self._monitor is not None and (left := self._clock.seconds_until(deadline)):
            self._monitor.poll(math.ceil(left * 1000))
            self.maintain()
        return not self.problem

    def poll(self) -> int:
        """Return a bit mask, without blocking: READABLE if a message has arrived, and WRITABLE if the socket accepts a
        message and another one fits within the limit of sent but unconfirmed bytes.
        """
        events = 0 if self._socket is None else int(self._socket.get(zmq.EVENTS))
        return events if self.unconfirmed + _MESSAGE_BYTES <= self._credit else events & READABLE

    def send(self, frames: BulkFrames) -> None:
        """Send `frames` as one message. If the last frame's header has `flags` set, the secondary confirms the message
        with a BULK_ACK. Raises WireError if the connection has ended since poll().
        """
        assert self._socket is not None, "poll() has returned WRITABLE"
        message = pack_frames(frames, self._version())
        try:
            send_message(self._socket, message)
        except zmq.Again:
            raise WireError(str(connect_errors.lost(self._endpoint.address(BULK)))) from None
        size = sum(map(len, message))
        self.unconfirmed += size
        self._pending.append(_Pending(frames[-1][0], size, self.unconfirmed, self._clock(), self.blocked_ns))

    def receive(self) -> tuple[Header, memoryview]:
        """Return the next message as (header, payload). A BULK_ACK also confirms sent messages. Raises FrameError."""
        assert self._socket is not None, "poll() has returned READABLE"
        parts = [part.buffer for part in receive_message(self._socket)]
        header, payload = unpack_message(parts, Channel.BULK_TO_PRIMARY)
        if header.kind is Kind.BULK_ACK:
            self._confirm(header)
        return header, payload

    def carried(self) -> TcpBytes:
        """Return the total bytes that have crossed the link while a connection was established."""
        if self._socket is not None and not self.problem and (now := tcp_bytes(self._fd)):
            totals = zip(self._carried, now, self._counted, strict=True)
            self._carried, self._counted = TcpBytes(*(total + max(new - old, 0) for total, new, old in totals)), now
        return self._carried

    def confirm_all(self) -> None:
        """Count all sent messages as received, so that they no longer use up the limit of bytes in flight. Call this
        when a reply of the secondary shows that they have arrived.
        """
        if self._pending and not self._pending[0].last.flags:  # a small part, which the ACK alone confirms
            self._measure(self._pending[0])
        self._pending.clear()
        self.confirmed += self.unconfirmed
        self.unconfirmed = 0

    def close(self) -> None:
        """Close the connection. Messages in flight may be lost. maintain() reconnects."""
        if self.unconfirmed and not (self.problem or self._is_lost()):  # they would delay the next connection
            reset_at_close(self._fd)
        self._sockets.close()
        self._socket = self._monitor = None
        self._pending.clear()
        self.unconfirmed = 0
        self._round_trip_ns = 0  # the next connection may take another route

    def _confirm(self, ack: Header) -> None:
        """Count the sent messages up to the one that `ack` names as confirmed, and adapt the limit of bytes in flight.

        A BULK_ACK that names no pending message has arrived after confirm_all(), and is ignored.
        """
        for count, pending in enumerate(self._pending, 1):
            last = pending.last
            if last.flags and (last.epoch, last.part, last.sequence) == (ack.epoch, ack.part, ack.sequence):
                size = sum(self._pending.popleft().size for _ in range(count))
                self.unconfirmed -= size
                self.confirmed += size
                elapsed_ns = self._measure(pending)
                if pending.blocked_ns == self.blocked_ns:  # otherwise the confirmation may have waited on this host
                    self._credit = next_credit(self._credit, pending.in_flight, elapsed_ns, self._round_trip_ns)
                return

    def _measure(self, pending: _Pending) -> int:
        elapsed_ns = self._clock() - pending.sent_ns
        self._round_trip_ns = min(elapsed_ns, self._round_trip_ns or elapsed_ns)
        return elapsed_ns

    def _is_lost(self) -> bool:
        """Update `problem` from the socket's connection events. Return whether an established connection has ended."""
        while self._monitor is not None and is_readable(self._monitor):
            event, value = next_event_with_value(self._monitor)
            if event == zmq.EVENT_CONNECTED:
                self._fd, self._counted = value, TcpBytes()
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self.problem = None
            elif event == zmq.EVENT_DISCONNECTED and not self.problem:
                self._fd = -1  # its number may be reused
                return True
            elif event not in (zmq.EVENT_DISCONNECTED, zmq.EVENT_CONNECT_RETRIED):  # these would hide the actual cause
                self.problem = self._diagnoser.diagnose(event, self._clock()) or self.problem
        return False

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
        if self._watcher:
            events, on_change = self._watcher
            for fd in (self._socket.fileno(), self._monitor.fileno()):
                events.watch(fd, on_change)
                self._sockets.callback(events.unwatch, fd)
        self._diagnoser.start(self._clock())
        self.problem = connect_errors.unreachable(self._endpoint.address(BULK))
