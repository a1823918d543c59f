"""The primary's feed connection: records of the packet feed to the secondary, and output acks back
(docs/reference/wire-protocol.md, section 10).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, NamedTuple

import zmq

from checkpointd.wire.frames import FLAG, U32_MAX, Channel, Header, Kind, OutputAck, pack_message, unpack_message
from checkpointd.wire.sockets import BULK, Context, Endpoint, Socket, dealer

if TYPE_CHECKING:
    from checkpointd.wire.control_client import ControlLink
    from checkpointd.wire.keys import KeyPair


class Volume(NamedTuple):
    """An amount of packet feed data, in records and in bytes: records cost the secondary time, and bytes memory."""

    records: int = 0
    nbytes: int = 0

    def plus(self, other: Volume) -> Volume:
        return Volume(self.records + other.records, self.nbytes + other.nbytes)

    def minus(self, other: Volume) -> Volume:
        return Volume(self.records - other.records, self.nbytes - other.nbytes)

    def reaches(self, limit: Volume) -> bool:
        return self.records >= limit.records or self.nbytes >= limit.nbytes


# One FEED frame. The secondary compares four of them between two reads of the control port, in a few milliseconds.
BATCH: Final = Volume(64, 256 << 10)
WINDOW: Final = Volume(1024, 4 << 20)  # limit of unconfirmed data; more would be stale when the secondary reads it
CONFIRM_EVERY: Final = Volume(WINDOW.records // 4, WINDOW.nbytes // 4)
QUEUE: Final = Volume(4096, 16 << 20)  # waits for the window or a connection; covers a burst of 0.1 s at 1 Gb/s
# ns for which the window may stay full. Then its frames count as lost with a connection, and sending continues.
WINDOW_TIMEOUT_NS: Final = 1_000_000_000


class FeedLink:
    """The primary's connection for COLO's packet feed: sends its records in batches, and receives output acks.

    It never blocks, and only one thread may use it. libzmq reconnects it, but lost frames are not sent again.
    """

    def __init__(
        self,
        socket: Socket,
        session: int,
        term: int,
        version: int | None,
        has_moved: Callable[[], bool] = lambda: False,
    ) -> None:
        """Wrap `socket`, a ZeroMQ DEALER for the secondary's bulk port, which close() closes. `has_moved` returns
        whether replication now uses another address of the secondary, so that this link has to be replaced.
        """
        self.has_moved = has_moved
        self.socket = socket
        self._session = session
        self._term = term
        self._version = version
        self._queue: deque[bytes] = deque()
        self._queue_bytes = 0
        self._sequence = 0
        self._pending: deque[tuple[int, Volume]] = deque()  # flagged frames: sequence, and what their BULK_ACK covers
        self._since_request = Volume()
        self._unconfirmed = Volume()
        self._sent_ns = 0

    @classmethod
    def connect(
        cls, context: Context, endpoint: Endpoint, keys: KeyPair, control: ControlLink, session: int, term: int
    ) -> FeedLink:
        """Return a link that starts to connect to the bulk address that `control` has selected. Raises WireError."""
        address = control.bulk_address
        socket = dealer(context, endpoint.at(address), keys, BULK)
        return cls(socket, session, term, control.version, lambda: control.bulk_address != address)

    def queue(self, record: bytes) -> None:
        """Queue an encoded record of the packet feed for flush() to send. A full queue drops its oldest records."""
        while len(self._queue) >= QUEUE.records or self._queue_bytes >= QUEUE.nbytes:
            self._queue_bytes -= len(self._queue.popleft())
        self._queue.append(record)
        self._queue_bytes += len(record)

    @property
    def wants_to_send(self) -> bool:
        """Whether flush() should be called when the socket is writable."""
        return bool(self._queue) and not self._unconfirmed.reaches(WINDOW)

    @property
    def deadline(self) -> int | None:
        """The time in ns at which flush() must be called to stop waiting for the secondary's confirmation of earlier
        frames. None: no queued record waits for a confirmation.
        """
        stuck = self._queue and self._unconfirmed.reaches(WINDOW)
        return self._sent_ns + WINDOW_TIMEOUT_NS if stuck else None

    def flush(self, now: int) -> None:
        """Send queued records of the packet feed until the socket is full, or the data that the secondary has not
        confirmed reaches the limit WINDOW. Data whose confirmation is overdue at `now` (ns) counts as lost.
        """
        if (deadline := self.deadline) is not None and now >= deadline:
            self._pending.clear()
            self._since_request = self._unconfirmed = Volume()
        while self.wants_to_send and self._send_batch():
            self._sent_ns = now

    def receive(self) -> list[OutputAck]:
        """Return the output acks of this session that have arrived. Raises FrameError."""
        output_acks = []
        while int(self.socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
            header, payload = unpack_message(self.socket.recv_multipart(), Channel.BULK_TO_PRIMARY)
            if (header.session, header.term) != (self._session, self._term):
                continue
            if header.kind is Kind.OUTPUT_ACK:
                output_acks.append(OutputAck.unpack(header, payload))
            elif header.kind is Kind.BULK_ACK:
                self._confirm(header.sequence)
        return output_acks

    def close(self) -> None:
        self.socket.close()

    def _send_batch(self) -> bool:
        records, nbytes = [], 0
        for record in self._queue:
            records.append(record)
            nbytes += len(record)
            if len(records) >= BATCH.records or nbytes >= BATCH.nbytes:
                break
        batch = Volume(len(records), nbytes)
        covered = self._since_request.plus(batch)
        confirm = covered.reaches(CONFIRM_EVERY)
        header = Header(
            Kind.FEED, self._session, self._term, sequence=self._sequence, flags=FLAG * confirm, length=nbytes
        )
        try:
            self.socket.send_multipart(pack_message(header, b"".join(records), self._version), zmq.NOBLOCK)
        except zmq.Again:
            return False
        for _ in records:
            self._queue.popleft()
        self._queue_bytes -= nbytes
        self._unconfirmed = self._unconfirmed.plus(batch)
        self._since_request = Volume() if confirm else covered
        if confirm:
            self._pending.append((self._sequence, covered))
        self._sequence = (self._sequence + 1) & U32_MAX
        return True

    def _confirm(self, sequence: int) -> None:
        """Count the sent frames up to `sequence` as received by the secondary, which allows more to be sent. Does
        nothing if the wait for this confirmation has already timed out.
        """
        while any(pending == sequence for pending, _ in self._pending):
            self._unconfirmed = self._unconfirmed.minus(self._pending.popleft()[1])
