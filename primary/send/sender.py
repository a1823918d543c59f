"""Sends staged parts to the secondary and receives their acks, in short steps of the epoch loop.

A part that fits one message has one reply, its ACK. Each message of a larger part is confirmed, which returns
credit, and the last confirmation is reported as Sent. That event starts the state machine's ack timeout and queries, so
a small part whose ACK is late also requests a confirmation.
"""

from __future__ import annotations

import logging
import mmap
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from checkpointd.native.library import reserve
from checkpointd.primary.machine.events import Acked, SendFailed, SendPart, Sent
from checkpointd.primary.machine.scheduler import NEVER
from checkpointd.primary.send.transmission import SendSession, Transmission
from checkpointd.util import failpoints
from checkpointd.util.errors import CheckpointdError
from checkpointd.wire.bulk_client import READABLE, WRITABLE, BulkLink
from checkpointd.wire.frames import DISKS_ONLY, FLAG, NO_DIGEST, Header, Kind, check_digest
from checkpointd.wire.links import REOPEN_MS
from checkpointd.wire.sockets import BULK

if TYPE_CHECKING:
    from checkpointd.daemon.metrics import PrimaryMetrics
    from checkpointd.primary.memory.capture import Frame
    from checkpointd.primary.send.compressor import Compressor
    from checkpointd.util.clock import Clock
    from checkpointd.util.event_queue import EventQueue

log = logging.getLogger(__name__)

DIGEST_BYTES = len(NO_DIGEST)
# Messages that one step sends. They fill the credit of a 1 Gb/s link, which then works during a capture.
STEP_MESSAGES = 3
# Replies that one step receives. This exceeds libzmq's queue, so that after a pause no tick overtakes an ACK that is
# queued behind confirmations. The limit is for a peer that floods the link.
STEP_REPLIES = 2 * BULK.waiting
# s in which the link carries no byte, after which sending fails. The control link detects a dead secondary much
# earlier. This limit is for a running one that does not read.
SEND_TIMEOUT = 5.0
CONNECT_TIMEOUT = REOPEN_MS / 1000  # s without a connection after which sending fails: the time of one attempt
DIGESTS_TIMEOUT = 30.0  # s per frame of digests. Each covers 64 MiB of pages, which may have to be read from disk
LATE_ACK_NS = 200_000_000  # until a small part requests a confirmation; longer than the round trip of most links
CHECK_INTERVAL_NS = 50_000_000  # while waiting, between two checks of the timeouts and of the selected link


@dataclass(frozen=True, slots=True)
class ReplicaDigests:
    """The digests of the pages that the secondary already has, which a full sync then skips. See fetch_digests()."""

    digests: mmap.mmap | None  # 16 bytes per pfn, zero for a missing page; None: the request has failed


class Sender:
    """Sends one part at a time over the bulk link, or fetches the replica's digests. Never blocks. Epoch loop only.

    It puts Acked, Sent, SendFailed and ReplicaDigests into `events`, which also calls step() when the link needs it.
    """

    def __init__(
        self,
        link: BulkLink,
        events: EventQueue[Any],
        compressor: Compressor,
        round_trip_ns: Callable[[], int],
        metrics: PrimaryMetrics,
        clock: Clock,
    ) -> None:
        """Create an idle sender for the bulk link `link`. `round_trip_ns` returns the control link's round trip."""
        self.compressor = compressor
        self.deadline = NEVER  # when the loop has to call step()
        self.allowance_ns = 0  # added to its timeouts; see PrimaryMachine.allowance_ns
        self.sent_bytes = 0  # total payload, after compression
        self._link = link
        self._report = events.put
        self._round_trip_ns = round_trip_ns
        self._metrics = metrics
        self._clock = clock
        self._session: SendSession | None = None  # of the last job
        self._part: Transmission | None = None  # until it has arrived or failed
        self._frame_digests: dict[int, dict[int, bytes]] = {}  # by arena; see Transmission
        self._fetched: mmap.mmap | None = None  # while the replica's digests are requested
        # The time, BulkLink.blocked_ns and sent_bytes at the job's first message; None: it has not been sent.
        self._start: tuple[int, int, int] | None = None
        self._waited_ns = 0  # since the job's last progress
        self._stepped_ns = 0
        self._carried = 0  # BulkLink.carried() at the last check, in both directions
        link.attach(events, self.step)

    @property
    def confirmed_bytes(self) -> int:
        """Total bytes that have arrived at the secondary."""
        return self._link.confirmed

    @property
    def transmitted_bytes(self) -> int:
        """The total bytes sent on the bulk link that the secondary's host has acknowledged at the TCP level."""
        return self._link.carried().sent

    def send(self, session: SendSession, send: SendPart, frames: Sequence[Frame]) -> None:
        """Start to send the `frames` of a part, and abandon any earlier part's transfer. Their memory must stay valid
        until an event reports the result, or until release() or discard().
        """
        if send.ranges is None:
            self._frame_digests[send.arena] = {}
        digests = self._frame_digests.setdefault(send.arena, {})
        self._session, self._part = session, Transmission(session, send, frames, digests)
        self.compressor.policy.begin(self._part.nbytes)
        self.step()

    def fetch_digests(self, session: SendSession, nr_pfns: int) -> None:
        """Start to request the digests of the replica's pages."""
        try:
            # Mapped lazily, because zeroing the digests of a large guest would stall the loop.
            self._session, self._fetched = session, reserve(nr_pfns * DIGEST_BYTES)
        except CheckpointdError as error:
            self._report_no_digests(error)
        self.step()

    def abort_part(self, epoch: int, part: int) -> None:
        """Skip the remaining frames of this part, except PART_END, if it is being sent."""
        if self._part and (self._part.send.epoch, self._part.send.part) == (epoch, part):
            self._part.abort()
            self.step()

    def release(self, arena: int) -> None:
        """Stop sending the part in `arena`, if it is being sent, because its ack has arrived and frees the arena."""
        if self._part and self._part.send.arena == arena:
            self._end_job()

    def discard(self) -> None:
        """End the present transfer without a result, and close the connection. The next transfer opens another."""
        self._link.close()
        self._end_job()

    def blocked(self, ns: int) -> None:
        """Record that a capture has kept the sender from running for `ns`, so that the link does not appear slower."""
        self._link.blocked_ns += ns

    def step(self) -> None:
        """Receive the secondary's replies, send up to STEP_MESSAGES messages, and set `deadline` for the next call."""
        try:
            self._link.maintain(needed=self._has_job, awaited=self._start is not None)
            sent = received = 0
            while sent < STEP_MESSAGES and received < STEP_REPLIES:
                ready = self._link.poll()
                if ready & READABLE:
                    self._receive()
                    received += 1
                elif ready & WRITABLE and self._send_next():
                    sent += 1
                else:
                    self._wait()
                    return
            self.deadline = 0
        except CheckpointdError as error:
            if self._part:  # the secondary will report the missing frames
                self._report(SendFailed(self._part.send.epoch, self._part.send.part, str(error)))
            elif self._fetched is not None:
                self._report_no_digests(error)
            else:
                log.warning("Closed the bulk connection. %s", error)
            self.discard()

    @property
    def _has_job(self) -> bool:
        return self._part is not None or self._fetched is not None

    def _send_next(self) -> bool:
        """Send the next message of the current part, or the request for page digests. Return False if there is none."""
        start = self._start or (self._clock(), self._link.blocked_ns, self.sent_bytes)
        if self._part and self._part.has_message:
            message, staged, sent = self._part.next_message(self.compressor)
            self._link.send(message)
            self.sent_bytes += sent
            self._metrics.sent_bytes(staged, sent)
        elif self._session and self._fetched is not None and self._start is None:
            self._link.send([(Header(Kind.DIGESTS_REQUEST, self._session.number, self._session.term, flags=FLAG), b"")])
        else:
            return False
        self._start, self._waited_ns = start, 0
        return True

    def _receive(self) -> None:
        header, payload = self._link.receive()
        session, part = self._session, self._part
        if session is None or (header.session, header.term) != (session.number, session.term):
            return
        if header.kind is Kind.ACK:
            if part and (part.send.epoch, part.send.part) == (header.epoch, header.part):
                self._on_arrival(part)
            self._report(Acked(header.epoch, header.part, disks_only=bool(header.flags & DISKS_ONLY)))
        elif header.kind is Kind.BULK_ACK:
            self._waited_ns = 0
            if part and not (part.has_message or self._link.unconfirmed):
                self._on_arrival(part)
                self._report(Sent(part.send.epoch, part.send.part))
        elif header.kind is Kind.DIGESTS and self._fetched is not None:
            check_digest(header, payload, session.key)
            self._on_digests(self._fetched, payload, is_last=bool(header.flags))

    def _on_arrival(self, part: Transmission) -> None:
        if self._start and part.is_complete:
            started_ns, blocked_ns, sent_bytes = self._start
            elapsed_ns, blocked_ns = self._clock() - started_ns, self._link.blocked_ns - blocked_ns
            self._metrics.sent(elapsed_ns)
            self.compressor.policy.sent(self.sent_bytes - sent_bytes, elapsed_ns - self._round_trip_ns(), blocked_ns)
        failpoints.point("send.done")
        self._end_job()

    def _on_digests(self, digests: mmap.mmap, payload: memoryview, *, is_last: bool) -> None:
        at, body = int.from_bytes(payload[:8], "little") * DIGEST_BYTES, payload[8:]
        if at + len(body) > len(digests):
            raise CheckpointdError("the secondary's page digests exceed the guest's memory size")
        digests[at : at + len(body)] = body
        self._waited_ns = 0
        if is_last:
            self._report(ReplicaDigests(digests))
            self._end_job()

    def _wait(self) -> None:
        """Set `deadline`, the time of the next step(), while the link is idle or full. Raises CheckpointdError if the
        transfer has stalled for too long.
        """
        if not self._has_job:
            self.deadline = NEVER
            return
        now = self._clock()
        # A longer time between two steps is a pause or a stall of this host, and no evidence against the link.
        self._waited_ns += min(now - self._stepped_ns, CHECK_INTERVAL_NS)
        self._stepped_ns, self.deadline = now, now + CHECK_INTERVAL_NS
        if self._waited_ns <= LATE_ACK_NS:
            return
        if self._part:
            self._part.request_confirmation()
        before, self._carried = self._carried, sum(self._link.carried())
        if self._carried != before:  # a message takes 8 s at 1 Mb/s
            self._waited_ns = LATE_ACK_NS
        timeout = CONNECT_TIMEOUT if self._link.problem else SEND_TIMEOUT if self._part else DIGESTS_TIMEOUT
        if self._waited_ns >= timeout * 1e9 + self.allowance_ns:
            why = self._link.problem or "the secondary does not reply"
            raise CheckpointdError(f"no data was delivered for {timeout:.0f} s: {why}")

    def _end_job(self) -> None:
        self._link.confirm_all()
        self._part = self._fetched = self._start = None
        self._waited_ns = 0

    def _report_no_digests(self, error: CheckpointdError) -> None:
        log.warning(
            "Cannot fetch page digests from the secondary: %s. Sending every page. The full sync takes longer; no "
            "action is needed.",
            error,
        )
        self._report(ReplicaDigests(None))
