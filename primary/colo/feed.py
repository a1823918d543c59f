"""The feed thread: sends the packet feed to the secondary, and releases the output that it acknowledges.

It does not depend on the epoch loop, which may be in a pause. It parses no packet.
"""

from __future__ import annotations

import logging
import math
import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import closing
from functools import partial

import zmq

from checkpointd.devices.net.packet_feed import MAX_RECORD, FeedRecord, RecordKind, decode_records
from checkpointd.primary.colo.pending_output import Releases, WaitingFrame, WaitingFrames
from checkpointd.util import failpoints
from checkpointd.util.clock import Clock
from checkpointd.util.errors import BUG_HINT, CheckpointdError
from checkpointd.util.wake import Wake
from checkpointd.wire.feed_client import BATCH, FeedLink

log = logging.getLogger(__name__)


class FeedThread:
    """Sends the packet feed to the secondary, and releases the output that it acknowledges, on its own thread.

    It serves one attempt at COLO, within one session. The epoch loop calls the methods.
    """

    def __init__(
        self, records: socket.socket, connect: Callable[[], FeedLink], release: Callable[[int, int], None], clock: Clock
    ) -> None:
        """Start the thread. It forwards what it reads from `records`, the output buffer's feed socket, and owns it.

        The thread calls `connect` to open the link to the secondary. After an output ack it calls `release(n, count)`,
        which must transmit the first `count` packets of the output buffer's epoch n.
        """
        self.oldest: WaitingFrame | None = None  # see WaitingFrames; it may predate the last call of checkpoint()
        self.error: str | None = None  # why the thread has ended
        self._records = records
        self._connect = connect
        self._release = release
        self._clock = clock
        self._frames = WaitingFrames()
        self._buffer = memoryview(bytearray(MAX_RECORD))
        self._posted: deque[Callable[[FeedLink], None]] = deque()
        self._wake = Wake()
        self._closing = False
        self._thread = threading.Thread(target=self._run, name="feed", daemon=True)
        self._thread.start()

    @property
    def releases(self) -> Releases:
        return self._frames.releases

    def checkpoint(self, epoch: int, closed: int) -> None:
        """Announce in the packet feed that the checkpoint of `epoch` has closed the output buffer's epoch `closed`."""
        self._post(partial(self._on_checkpoint, epoch, closed))

    def acked(self, closed: int) -> None:
        """Record that a checkpoint's ack has released the packets of the output buffer's epochs up to `closed`."""
        now = self._clock()
        self._post(lambda _: self._frames.acked(closed, now))

    def close(self) -> None:
        """Stop the thread. Nothing is released afterwards."""
        self._closing = True
        self._wake.set()
        self._thread.join()
        self._wake.close()
        self._records.close()

    def _post(self, call: Callable[[FeedLink], None]) -> None:
        self._posted.append(call)
        self._wake.set()

    def _on_checkpoint(self, epoch: int, closed: int, link: FeedLink) -> None:
        failpoints.point("primary.before-feed-checkpoint")
        self._frames.checkpoint(epoch, closed)
        link.queue(FeedRecord(RecordKind.CHECKPOINT, 0, closed, epoch).encode())

    def _run(self) -> None:
        try:
            while not self._closing:
                with closing(self._connect()) as link:
                    self._serve(link)
        except (CheckpointdError, OSError, zmq.ZMQError) as error:
            self.error = str(error)
        except Exception as error:  # a bug in this thread must not end protection
            log.exception("Unexpected error in the packet feed. %s", BUG_HINT)
            self.error = repr(error)

    def _serve(self, link: FeedLink) -> None:
        records, wake = self._records.fileno(), self._wake.fd
        poller = zmq.Poller()
        poller.register(records, zmq.POLLIN)
        poller.register(wake, zmq.POLLIN)
        while not self._closing:
            poller.register(link.socket, zmq.POLLIN | zmq.POLLOUT if link.wants_to_send else zmq.POLLIN)
            deadline = link.deadline
            wait_ms = None if deadline is None else max(0, math.ceil((deadline - self._clock()) / 1e6))
            ready = dict(poller.poll(wait_ms))
            now = self._clock()
            if link.socket in ready:  # first, because clients are waiting
                self._release_acked(link, now)
            if link.has_moved():  # records in flight are lost, which costs a checkpoint
                return
            if wake in ready:
                self._wake.clear()
                while self._posted:
                    self._posted.popleft()(link)
            if records in ready and not self._read_records(link, now):
                poller.unregister(records)  # the guest's host has exited, which the epoch loop detects
            link.flush(now)
            self.oldest = self._frames.oldest

    def _release_acked(self, link: FeedLink, now: int) -> None:
        for output_ack in link.receive():
            if self._frames.output_acked(output_ack, now):
                failpoints.point("primary.before-early-release")
                self._release(output_ack.output_epoch, output_ack.count)
                failpoints.point("primary.after-early-release")

    def _read_records(self, link: FeedLink, now: int) -> bool:
        """Queue up to one batch of the output buffer's packet feed records on `link`. Return False at end of file."""
        for _ in range(BATCH.records):
            try:
                size = self._records.recv_into(self._buffer)
            except BlockingIOError:
                break
            if not size:
                return False
            encoded = bytes(self._buffer[:size])
            for record in decode_records(encoded):
                if record.kind is RecordKind.OUTPUT:
                    self._frames.buffered(record.output_epoch, record.number, now)
            failpoints.point("primary.before-feed")
            link.queue(encoded)
        return True
