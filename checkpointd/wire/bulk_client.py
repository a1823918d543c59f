"""The primary's bulk link, by which the shipping thread sends pages over ZeroMQ."""

from __future__ import annotations

import math
import time
from collections import deque
from contextlib import ExitStack
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

import zmq

from checkpointd.util.errors import WireError
from checkpointd.wire import connect_errors
from checkpointd.wire.frames import (
    BULK_PAYLOAD_MAX,
    FLAG,
    HEADER_BYTES,
    Channel,
    FrameError,
    Kind,
    pack_message,
    unpack_message,
)
from checkpointd.wire.sockets import BULK, monitored_dealer, next_event

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.wire.frames import BytesLike, Header
    from checkpointd.wire.keys import KeyPair
    from checkpointd.wire.sockets import Context, Endpoint, Socket

# Bytes that may be on their way: sent, but not confirmed. This many fill a link of 1 Gb/s with a round trip of 130 ms.
# If a part is given up, no more than this was sent in vain.
CREDIT: Final = 16 << 20
# Bytes after which the secondary is asked to confirm: often enough that the credit never runs out on a fast link, and
# that a slow one shows progress with each large frame.
CONFIRM_EVERY: Final = 256 << 10
# After frames of these kinds the shipper waits for an answer, so the secondary is asked to confirm them at once.
_LAST: Final = (Kind.PART_END, Kind.DIGESTS_REQUEST)

assert CONFIRM_EVERY + 2 * (HEADER_BYTES + BULK_PAYLOAD_MAX) <= CREDIT, "a frame to be confirmed is always on its way"


@dataclass(frozen=True, slots=True)
class _Asked:
    """A frame whose arrival the secondary was asked to confirm."""

    place: tuple[int, int, int]  # epoch, part and sequence, which the confirmation mirrors
    size: int  # bytes that the confirmation covers: this frame, and all frames since the last one that was asked for
    sent_ns: int


class BulkLink:
    """Sends the frames of one engine to the secondary's bulk port. Only the shipper's thread may use it.

    The link connects when it is first used, and anew after close() or after a connection was lost. libzmq copies a
    payload when it is sent, so its memory may be written again as soon as send() returns.

    If a connection is lost while frames are on their way, the call that notices this raises WireError. Only the
    secondary can say which of these frames have arrived.
    """

    def __init__(
        self, context: Context, endpoint: Endpoint, keys: KeyPair, address: Callable[[], str] = lambda: ""
    ) -> None:
        """`address` returns the IP address at which the control link has reached the secondary, so that no name server
        is asked again. It returns "" while that address is not known.
        """
        self._context = context
        self._endpoint = endpoint
        self._keys = keys
        self._address = address
        self._sockets = ExitStack()  # closes the two that follow
        self._socket: Socket | None = None
        self._monitor: Socket | None = None
        self._dialling = connect_errors.ConnectDiagnoser(endpoint.address(BULK))
        self._asked: deque[_Asked] = deque()  # frames whose confirmation has not come, in the order they were sent
        self._since_asked = 0  # bytes sent since the last frame that the secondary was asked to confirm
        self._unconfirmed = 0  # bytes that were sent and are not confirmed
        self.confirmed = 0  # bytes that have arrived, since the start; other threads may read it
        # The shortest time from a frame to its confirmation, which is about a round trip. 0: none has come.
        self.round_trip_ns = 0
        self.trouble = ""  # why there is no connection, for a person; empty while there is one

    def send(self, header: Header, payload: BytesLike = b"", *, timeout_s: float) -> bool:
        """Send one frame. Returns False if that was not possible for `timeout_s`, because there was no connection or
        too many bytes were unconfirmed. Raises FrameError if header and payload make no valid frame.
        """
        size = HEADER_BYTES + header.length
        asked = self._since_asked + size >= CONFIRM_EVERY or header.kind in _LAST
        message = pack_message(replace(header, flags=FLAG) if asked else header, payload)
        deadline = time.monotonic() + timeout_s
        while not self._put(message, size):
            room = zmq.POLLOUT if self._unconfirmed + size <= CREDIT else 0
            if not self._wait(deadline, zmq.POLLIN | room):
                return False
        self._unconfirmed += size
        self._since_asked += size
        if asked:
            place = (header.epoch, header.part, header.sequence)
            self._asked.append(_Asked(place, self._since_asked, time.monotonic_ns()))
            self._since_asked = 0
        return True

    def flush(self, timeout_s: float) -> bool:
        """Wait until the secondary has confirmed all that was sent. Returns False if that takes longer. The last frame
        that was sent must be a PART_END or a DIGESTS_REQUEST.
        """
        deadline = time.monotonic() + timeout_s
        while self._unconfirmed:
            self._hear()
            if self._unconfirmed and not self._wait(deadline):
                return False
        return True

    def connect(self, timeout_s: float) -> bool:
        """Wait until there is a connection. Returns False if that takes longer; `trouble` then says why."""
        deadline = time.monotonic() + timeout_s
        self._follow()
        while self.trouble:
            if not self._wait(deadline):
                return False
        return True

    def receive(self, timeout_s: float) -> tuple[Header, BytesLike] | None:
        """Wait for the next frame that answers a DIGESTS_REQUEST, and return it. Returns None if that takes longer."""
        deadline = time.monotonic() + timeout_s
        while (frame := self._hear()) is None:
            if not self._wait(deadline, awaited=True):
                return None
        return frame

    def close(self) -> None:
        """End the connection. Frames that were on their way may be lost; the next use connects anew."""
        self._sockets.close()
        self._socket = self._monitor = None
        self._asked.clear()
        self._since_asked = self._unconfirmed = 0

    def _put(self, message: list[BytesLike], size: int) -> bool:
        """Give the message to libzmq. Returns False if there is no connection, or too many bytes are unconfirmed."""
        self._hear()
        self._follow()
        if self._socket is None or self._unconfirmed + size > CREDIT:
            return False
        try:
            self._socket.send_multipart(message, zmq.NOBLOCK)
        except zmq.Again:
            return False
        return True

    def _hear(self) -> tuple[Header, BytesLike] | None:
        """Take in what has come, without waiting: confirmations, up to the first other frame, which is returned."""
        while self._socket is not None:
            try:
                parts = self._socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                break
            header, payload = unpack_message(parts, Channel.BULK_TO_PRIMARY)
            if header.kind is not Kind.BULK_ACK:
                return header, payload
            self._confirm(header)
        return None

    def _confirm(self, taken: Header) -> None:
        """Count the frame that BULK_ACK names as confirmed, and all frames before it: the secondary may leave out a
        BULK_ACK if a later one follows.
        """
        place = (taken.epoch, taken.part, taken.sequence)
        if all(asked.place != place for asked in self._asked):
            raise FrameError("BULK_ACK", f"is of epoch, part and sequence {place}, which does not wait for one")
        while True:
            asked = self._asked.popleft()
            self._unconfirmed -= asked.size
            self.confirmed += asked.size
            if asked.place == place:
                break
        took = time.monotonic_ns() - asked.sent_ns
        self.round_trip_ns = min(took, self.round_trip_ns or took)

    def _wait(self, deadline: float, events: int = zmq.POLLIN, *, awaited: bool = False) -> bool:
        """Wait for one of the socket's `events`, or a change of the connection. Returns False after the deadline."""
        if self._socket is None:
            self._dial()
        left = deadline - time.monotonic()
        if left <= 0:
            return False
        poller = zmq.Poller()
        poller.register(self._monitor, zmq.POLLIN)
        poller.register(self._socket, events)
        poller.poll(math.ceil(left * 1000))
        self._follow(awaited=awaited)
        return True

    def _follow(self, *, awaited: bool = False) -> None:
        """Take in the monitor's events, and begin to connect if there is no connection. Raises WireError if the
        connection was lost while frames were on their way, or while an answer was `awaited`.
        """
        if self._socket is None:
            self._dial()
        assert self._monitor is not None, "it is made with the socket"
        while self._monitor.poll(0):
            event = next_event(self._monitor)
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self.trouble = ""
            elif event == zmq.EVENT_DISCONNECTED and not self.trouble:
                # Close the socket: otherwise libzmq would dial again, and go on in the middle of a part.
                awaited |= self._unconfirmed > 0
                self.close()
                if awaited:
                    raise WireError(connect_errors.LOST.format(self._endpoint.address(BULK)))
                self._dial()
            elif event not in (zmq.EVENT_DISCONNECTED, zmq.EVENT_CONNECT_RETRIED):  # they say less than is known
                self.trouble = self._dialling.trouble(event, time.monotonic_ns()) or self.trouble

    def _dial(self) -> None:
        endpoint = replace(self._endpoint, host=self._address() or self._endpoint.host)
        try:
            self._socket, self._monitor = self._sockets.enter_context(
                monitored_dealer(self._context, endpoint, self._keys, connect_errors.EVENTS, BULK)
            )
        except zmq.ZMQError as error:
            raise WireError(f"no socket for pages: {error.strerror}") from error
        self._dialling.begin(time.monotonic_ns())
        self.trouble = connect_errors.NOBODY.format(self._endpoint.address(BULK))
