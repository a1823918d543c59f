"""The primary's half of a control session (docs/reference/wire-protocol.md, section 4).

ControlSession decides when to send HELLO and heartbeats, and which replies belong to the session. It is pure, and
control_client.py drives it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from checkpointd.util.fitness import NO_EVIDENCE, Fitness
from checkpointd.wire import versions
from checkpointd.wire.frames import U32_MAX, BytesLike, Channel, Kind, unpack_message
from checkpointd.wire.messages import Heartbeat, HeartbeatAck, Hello, HelloAck, Message, Refused, decode_payload

# ns until an unanswered HELLO is repeated. This rate does not flood a secondary that is creating a domain.
HELLO_RETRY_NS: Final = 1_000_000_000
# ns without a reply, and at least three heartbeats, after which the connection is replaced regardless of TCP's state.
# This does not declare the secondary dead. 3 s exceed any pause of a healthy one.
REPLY_TIMEOUT_NS: Final = 3_000_000_000
# ns. Hosts so overloaded that each reply takes longer than REPLY_TIMEOUT_NS would never connect. So the timeout doubles
# with each abandoned connection, up to this limit, at which an operator should intervene.
REPLY_TIMEOUT_MAX_NS: Final = 60_000_000_000
TIMEOUT_DECAY: Final = 4  # while replies arrive, the timeout shrinks by the elapsed time divided by this
BLOCKED_RETRY_NS: Final = 20_000_000  # until the next attempt, if a connected socket does not accept a message
ROUND_TRIPS: Final = 20  # heartbeats that must be answered before their shortest round trip is reported
# Heartbeats must not take all of a slow link, or of a busy secondary. So their period is STRETCH times the delay of
# their replies, and at most 1 / STRETCH of either host's peer timeout.
STRETCH: Final = 4
MAX_PERIODS: Final = 12  # limit of that period, in usual periods, because the replies carry the secondary's reports
DELAY_DECAY: Final = 0.9  # each reply multiplies the longest recent delay by this


@dataclass(frozen=True, slots=True)
class LoopProgress:
    """The progress of the epoch loop that the next heartbeats report."""

    epoch: int = 0
    phase: int = 0
    count: int = 0  # increases with every step of the loop
    ready_until_ns: int = 0  # see Heartbeat.ready; it expires, because a loop that hangs cannot withdraw it


class ControlSession:
    """Decides what the primary sends: HELLO until it is answered, and periodic heartbeats. Drops messages of other
    sessions and terms.

    Times are in ns, all by the same monotonic clock.
    """

    def __init__(
        self,
        heartbeat_ns: int,
        fitness: Callable[[], Fitness] = lambda: NO_EVIDENCE,
        storage_responds: Callable[[], bool] = lambda: False,
        awaits_storage: Callable[[], bool] = lambda: False,
    ) -> None:
        """Start disconnected, with `heartbeat_ns` between two heartbeats. `fitness` and `storage_responds` supply the
        fields of those names for each Heartbeat, and `awaits_storage` for each Hello.
        """
        self._fitness, self._storage_responds, self._awaits_storage = fitness, storage_responds, awaits_storage
        self._heartbeat_ns = self._period_ns = heartbeat_ns  # the usual time between two heartbeats, and the last
        self._hello: Hello | None = None
        self._hello_at: int | None = None  # when HELLO is due; None: it is answered
        self._heartbeat_at = 0  # when the next heartbeat is due
        # After `_timeout_ns` without a reply the connection is abandoned.
        self._min_timeout_ns = self._timeout_ns = max(REPLY_TIMEOUT_NS, 3 * heartbeat_ns)
        self._received_at = 0  # time of the last message, connection or new session
        self._count = 0  # heartbeats of this session
        self.version = versions.SUPPORTED.newest  # for the messages on this connection
        self.accepted_version: int | None = None  # of the last HELLO_ACK
        self._connected = False  # the handshake is complete, and the connection was not lost or abandoned
        self._accepted = False  # HELLO has `resume` set from now on
        self._refused = False  # nothing is sent until the next session
        self.link_down = False  # for the next heartbeats; the link's thread sets it
        self.dropped = 0  # messages of another session or term
        self.rtt_ns: int | None = None  # of the last answered heartbeat; the link's thread clears it
        self._replies = 0  # heartbeats answered on this connection
        self._shortest_ns = 0  # the shortest of their round trips
        self.delay_ns = 0  # excess of recent round trips over the shortest: queueing on the link and in the secondary
        self.peer_timeout_ns = 0  # the primary's; the link's owner sets it
        self._secondary_timeout_ns = math.inf  # as in the last HELLO_ACK

    @property
    def session_and_term(self) -> tuple[int, int]:
        """The session and term that belong in the header of every message."""
        if self._hello is None:
            raise RuntimeError("no session is open")
        return self._hello.session, self._hello.term

    @property
    def connected(self) -> bool:
        return self._connected

    @property
    def round_trip_ns(self) -> int:
        """The shortest round trip to the secondary on this connection; 0: not known yet."""
        return self._shortest_ns if self._replies >= ROUND_TRIPS else 0

    def set_heartbeat(self, heartbeat_ns: int, now: int) -> None:
        """Set the time between two heartbeats. After a change, the next one is due at once."""
        if heartbeat_ns != self._heartbeat_ns:
            self._heartbeat_ns, self._heartbeat_at = heartbeat_ns, now
            self._min_timeout_ns = max(REPLY_TIMEOUT_NS, 3 * heartbeat_ns)
            self._set_timeout(self._timeout_ns)

    def open(self, hello: Hello, now: int) -> None:
        """Start a new session, which replaces any earlier one. `hello` and the first heartbeat are due at once."""
        self._hello = hello
        self._hello_at = self._heartbeat_at = self._received_at = now
        self._count = 0
        self._accepted = hello.resume
        self._refused = False

    def connect(self, now: int) -> None:
        """Record a new connection. Messages on an earlier one may be lost, so HELLO is due again."""
        self._connected = True
        self.version = versions.SUPPORTED.newest  # the secondary may have been upgraded
        self._replies = 0
        self._received_at = now
        if self._hello is not None and not self._refused:
            self._hello_at = self._heartbeat_at = now

    def disconnect(self) -> None:
        self._connected = False

    def abandon_connection(self) -> None:
        """Record that the caller closes the connection after a reply timeout, and double that timeout up to a limit."""
        self._connected = False
        self._set_timeout(2 * self._timeout_ns)

    def _set_timeout(self, timeout_ns: int) -> None:
        self._timeout_ns = max(self._min_timeout_ns, min(REPLY_TIMEOUT_MAX_NS, timeout_ns))

    def timed_out(self, now: int) -> bool:
        """Return whether the connection must be abandoned, because nothing was received on it for too long."""
        if not self._connected or self._hello is None or self._refused:
            return False
        return now - self._received_at >= self._timeout_ns

    def due(self, now: int, progress: LoopProgress) -> Hello | Heartbeat | None:
        """Return the HELLO or heartbeat that must be sent `now`, or None. A heartbeat carries the epoch loop's
        `progress`. The caller reports its attempt to send with sent() or blocked(), and repeats this call until it
        returns None.
        """
        if not self._connected or self._hello is None or self._refused:
            return None
        if self._hello_at is not None and now >= self._hello_at:
            return replace(self._hello, resume=self._accepted, awaits_storage=self._awaits_storage())
        if now >= self._heartbeat_at:
            round_trip_us = min(self.round_trip_ns // 1000, U32_MAX)
            return Heartbeat(
                self._count + 1,
                sent_ns=now,
                epoch=progress.epoch,
                progress=progress.count,
                phase=progress.phase,
                round_trip_us=round_trip_us,
                fitness=self._fitness(),
                link_down=self.link_down,
                ready=now < progress.ready_until_ns,
                storage_responds=self._storage_responds(),
            )
        return None

    def sent(self, message: Hello | Heartbeat, now: int) -> None:
        if isinstance(message, Hello):
            self._hello_at = now + HELLO_RETRY_NS + self.delay_ns
        else:
            self._count = message.count
            delay_ns = max(self.delay_ns, now - self._period_ns - self._received_at)  # or no reply has arrived yet
            most_ns = min(self.peer_timeout_ns, self._secondary_timeout_ns) / STRETCH
            stretched_ns = min(STRETCH * delay_ns, MAX_PERIODS * self._heartbeat_ns, most_ns)
            self._period_ns = max(self._heartbeat_ns, round(stretched_ns))
            self._heartbeat_at += self._period_ns
            if self._heartbeat_at <= now:  # late: do not send a burst to make up for it
                self._heartbeat_at = now + self._period_ns

    def blocked(self, message: Hello | Heartbeat, now: int) -> None:
        """Record that `message` could not be sent, and schedule another attempt within one heartbeat period."""
        again = now + min(BLOCKED_RETRY_NS, self._heartbeat_ns)
        if isinstance(message, Hello):
            self._hello_at = again
        else:
            self._heartbeat_at = again

    def wait_ns(self, now: int) -> int | None:
        """Return the ns until the next message is due; None without a connection or a session, or after a refusal."""
        if not self._connected or self._hello is None or self._refused:
            return None
        due = self._heartbeat_at if self._hello_at is None else min(self._heartbeat_at, self._hello_at)
        return max(0, due - now)

    def received(self, parts: Sequence[BytesLike], now: int) -> Message | None:
        """Decode a message from the secondary, and update the session's state and timers. Raises FrameError.

        Returns None for a message of another session or term, and for one that only negotiates the protocol version.
        Returns a Refused if the hosts have no version in common.
        """
        # Allow twice this message's delay, because the next one may be slower. Shrink the timeout by elapsed time and
        # not per message, because a host that has stalled sends many replies in a burst.
        took = now - self._received_at
        self._set_timeout(max(2 * took, self._timeout_ns - took // TIMEOUT_DECAY))
        self._received_at = now
        try:
            if version := versions.negotiate(parts):
                if version != self.version and not self._refused:
                    self._hello_at = self._heartbeat_at = now  # all that was sent so far has been dropped
                self.version = version
                return None
        except versions.IncompatibleVersionError as error:
            self._refused, self._hello_at = True, None
            return Refused(*self.session_and_term, "version", str(error))
        header, payload = unpack_message(parts, Channel.CONTROL_TO_PRIMARY)
        hello = self._hello
        if (
            hello is None
            or header.session != hello.session
            or (header.term != hello.term and header.kind is not Kind.REFUSED)
        ):
            self.dropped += 1
            return None
        message = decode_payload(header, payload)
        match message:
            case HelloAck():
                self._accepted, self._hello_at, self.accepted_version = True, None, header.version
                self._secondary_timeout_ns = message.peer_timeout_ns
            case Refused():
                self._refused, self._hello_at = True, None
            case HeartbeatAck():
                self.rtt_ns = max(0, now - message.sent_ns)
                self._shortest_ns = min(self.rtt_ns, self._shortest_ns) if self._replies else self.rtt_ns
                delay_ns = min(self.rtt_ns - self._shortest_ns, REPLY_TIMEOUT_NS)  # a longer one is an outage
                self.delay_ns = max(delay_ns, int(DELAY_DECAY * self.delay_ns))
                self._replies += 1
        return message
