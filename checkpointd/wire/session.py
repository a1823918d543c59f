"""The primary's half of a control session (docs/reference/wire-protocol.md, section 4).

ControlSession decides when to send HELLO and heartbeats, and which answers belong to the session. Pure: it has no
socket and no clock. The link's thread (control_client.py) drives it, and tests replay it.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final

from checkpointd.wire.frames import U32_MAX, Channel, Kind, unpack_message
from checkpointd.wire.messages import Heartbeat, HeartbeatAck, Hello, HelloAck, Message, Refused, decode_payload

if TYPE_CHECKING:
    from collections.abc import Sequence

    from checkpointd.wire.frames import BytesLike

# ns until an unanswered HELLO is repeated. A secondary answers at once; a second does not flood one that is busy.
HELLO_AGAIN_NS: Final = 1_000_000_000
# ns without an echo, and at least three heartbeats, after which a connection counts as dead, whatever TCP says, and a
# new one is tried. This is no verdict on the secondary, and 3 s outlast any pause of a live one.
SILENCE_NS: Final = 3_000_000_000
# ns. Two hosts that are so busy that each answer takes longer than SILENCE_NS would never hear of each other. So after
# each connection that was given up the next one gets twice the time, up to this limit, by when a person should look.
SILENCE_MAX_NS: Final = 60_000_000_000
# While answers come, the time that a connection may be silent shrinks again, by 1/CALMER of the time that passes.
CALMER: Final = 4
# ns until the next attempt, if the socket takes nothing although libzmq has said that the connection is there.
BLOCKED_AGAIN_NS: Final = 20_000_000
ROUND_TRIPS: Final = 20  # heartbeats that must come back before their shortest time counts as the link's


@dataclass(frozen=True, slots=True)
class LoopProgress:
    """What the next heartbeats tell the secondary about the epoch loop."""

    epoch: int = 0
    phase: int = 0
    count: int = 0  # grows whenever the loop does something


class ControlSession:
    """Decides what the primary sends now: HELLO until it is answered, and heartbeats all the while. Drops messages of
    other sessions and terms.

    Times are in ns, all by the same monotonic clock.
    """

    def __init__(self, heartbeat_ns: int) -> None:
        self._heartbeat_ns = heartbeat_ns
        self._hello: Hello | None = None
        self._hello_at: int | None = None  # when HELLO is due; None: it is answered
        self._beat_at = 0  # when the next heartbeat is due
        # After `_silence_ns` without an answer the connection is given up; never sooner than `_least_silence_ns`.
        self._least_silence_ns = self._silence_ns = max(SILENCE_NS, 3 * heartbeat_ns)
        self._heard_at = 0  # when the last message came, or the connection, or the session began
        self._count = 0  # heartbeats of this session
        self._connected = False  # the handshake is done, and the connection was not lost or given up
        self._welcomed = False  # HELLO says `resume` from now on
        self._refused = False  # nothing is sent until the next session
        self._echoed_ns = 0  # Echo.echoed_ns of the session's last one, which heartbeats repeat
        self._asked_at: int | None = None  # when the first HELLO was sent that is not answered on this connection
        # When the last HELLO or heartbeat with an answer was sent, and when that came; the link's thread takes it.
        self.contact: tuple[int, int] | None = None
        self.dropped = 0  # messages of another session or term
        self.rtt_ns: int | None = None  # of the last heartbeat that came back; the link's thread takes it
        self._came_back = 0  # heartbeats that came back on this connection
        self._shortest_ns = 0  # the shortest of their round trips

    @property
    def mark(self) -> tuple[int, int]:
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
        return self._shortest_ns if self._came_back >= ROUND_TRIPS else 0

    def open(self, hello: Hello, now: int) -> None:
        """Begin the session of this Hello, in place of any earlier one."""
        self._hello = hello
        self._hello_at = self._beat_at = self._heard_at = now
        self._count = 0
        self._welcomed = hello.resume
        if not hello.resume:
            self._echoed_ns = 0
        self._refused = False

    def connect(self, now: int) -> None:
        """Note that there is a connection. Whatever was said on an earlier one may be lost, so HELLO is due again."""
        self._connected = True
        self._asked_at = None
        self._came_back = 0
        self._heard_at = now
        if self._hello is not None and not self._refused:
            self._hello_at = self._beat_at = now

    def disconnect(self) -> None:
        self._connected = False

    def give_up(self) -> None:
        """Note that the caller closes the connection, because it was silent(). The next one may be silent for twice as
        long.
        """
        self._connected = False
        self._wait_for(2 * self._silence_ns)

    def _wait_for(self, silence_ns: int) -> None:
        self._silence_ns = max(self._least_silence_ns, min(SILENCE_MAX_NS, silence_ns))

    def silent(self, now: int) -> bool:
        """Return whether this connection must be given up, because nothing has come back on it for too long."""
        if not self._connected or self._hello is None or self._refused:
            return False
        return now - self._heard_at >= self._silence_ns

    def due(self, now: int, progress: LoopProgress) -> Hello | Heartbeat | None:
        """Return a message that must be sent now; None: there is none. After each message call sent() if the socket
        took it, else blocked(), and then due() again.
        """
        if not self._connected or self._hello is None or self._refused:
            return None
        if self._hello_at is not None and now >= self._hello_at:
            return replace(self._hello, resume=self._welcomed)
        if now >= self._beat_at:
            round_trip_us = min(self.round_trip_ns // 1000, U32_MAX)
            return Heartbeat(
                self._count + 1, now, progress.epoch, progress.count, progress.phase, round_trip_us, self._echoed_ns
            )
        return None

    def sent(self, message: Hello | Heartbeat, now: int) -> None:
        if isinstance(message, Hello):
            self._hello_at = now + HELLO_AGAIN_NS
            self._asked_at = now if self._asked_at is None else self._asked_at
        else:
            self._count = message.count
            self._beat_at += self._heartbeat_ns
            if self._beat_at <= now:  # late: do not send a burst to make up for it
                self._beat_at = now + self._heartbeat_ns

    def blocked(self, message: Hello | Heartbeat, now: int) -> None:
        """Note that the socket did not take the message, so that it is due again soon."""
        again = now + min(BLOCKED_AGAIN_NS, self._heartbeat_ns)
        if isinstance(message, Hello):
            self._hello_at = again
        else:
            self._beat_at = again

    def wait_ns(self, now: int) -> int | None:
        """Return the time until the next message is due; None: none is, until there is a connection and a session."""
        if not self._connected or self._hello is None or self._refused:
            return None
        due = self._beat_at if self._hello_at is None else min(self._beat_at, self._hello_at)
        return max(0, due - now)

    def received(self, parts: Sequence[BytesLike], now: int) -> Message | None:
        """Decode a message that has come, and note what it means for HELLO and heartbeats. Returns None if it belongs
        to another session or term. Raises FrameError.
        """
        # Allow twice the time that this message took, because the next one may take a little longer. Take time off by
        # the clock and not for each message, because a host that has stood still answers many at once.
        took = now - self._heard_at
        self._wait_for(max(2 * took, self._silence_ns - took // CALMER))
        self._heard_at = now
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
                self._welcomed, self._hello_at = True, None
                if self._asked_at is not None:
                    self.contact, self._asked_at = (self._asked_at, now), None
            case Refused():
                self._refused, self._hello_at = True, None
            case HeartbeatAck():
                self.rtt_ns = max(0, now - message.sent_ns)
                self._shortest_ns = min(self.rtt_ns, self._shortest_ns) if self._came_back else self.rtt_ns
                self._came_back += 1
                self._echoed_ns = message.echoed_ns
                self.contact = message.sent_ns, now
        return message
