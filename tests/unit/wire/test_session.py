"""The primary's half of a control session, with a simulated clock."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.hypervisor.base import DomainInfo, HostIdentity
from checkpointd.wire.frames import FrameError
from checkpointd.wire.messages import Ack, Heartbeat, HeartbeatAck, Hello, HelloAck, Message, Refused, encode
from checkpointd.wire.session import HELLO_RETRY_NS, REPLY_TIMEOUT_NS, ROUND_TRIPS, ControlSession, LoopProgress

MS = 1_000_000  # ns
BEAT = 100 * MS
HOST = HostIdentity("boot", 1, 1)
INFO = DomainInfo("12345678-1234-4234-8234-123456789abc", 4, "g", 10, 10, "embedded", HOST)
HELLO = Hello(7, 2, INFO, 1, bytes(32), b"", 1, resume=False)
HELLO_ACK = HelloAck(7, 2, 0, None, False, 1, HOST)
IDLE = LoopProgress()


def opened() -> ControlSession:
    session = ControlSession(BEAT)
    session.open(HELLO, 0)
    session.connect(0)
    return session


def send_all(session: ControlSession, now: int) -> list[Message]:
    out: list[Message] = []
    while (message := session.due(now, IDLE)) is not None:
        session.sent(message, now)
        out.append(message)
        assert len(out) < 10
    return out


def receive(
    session: ControlSession, message: Message, now: int = 0, *, session_and_term: tuple[int, int] = (7, 2)
) -> Message | None:
    return session.received(encode(message, session=session_and_term[0], term=session_and_term[1]), now)


def kinds(messages: list[Message]) -> list[str]:
    return [type(message).__name__ for message in messages]


def test_due_without_session_or_connection_is_none() -> None:
    session = ControlSession(BEAT)
    session.connect(0)
    assert session.due(0, IDLE) is None
    assert session.wait_ns(0) is None
    session.disconnect()
    session.open(HELLO, 0)
    assert session.due(0, IDLE) is None
    with pytest.raises(RuntimeError):
        _ = ControlSession(BEAT).session_and_term


def test_hello_is_sent_first_and_repeated_until_answered() -> None:
    session = opened()
    assert kinds(send_all(session, 0)) == ["Hello", "Heartbeat"]
    assert kinds(send_all(session, BEAT)) == ["Heartbeat"]
    assert kinds(send_all(session, HELLO_RETRY_NS)) == ["Hello", "Heartbeat"]
    assert receive(session, HELLO_ACK) == HELLO_ACK
    assert kinds(send_all(session, 3 * HELLO_RETRY_NS)) == ["Heartbeat"]


def test_hello_after_reconnect_has_resume_only_if_accepted() -> None:
    session = opened()
    send_all(session, 0)
    session.disconnect()
    assert session.wait_ns(1) is None
    session.connect(1)
    assert session.due(1, IDLE) == HELLO
    receive(session, HELLO_ACK)
    session.disconnect()
    session.connect(2)
    assert session.due(2, IDLE) == replace(HELLO, resume=True)
    session.open(replace(HELLO, session=8), 3)
    assert session.due(3, IDLE) == replace(HELLO, session=8)


def test_late_heartbeats_keep_schedule_without_burst() -> None:
    session = opened()
    send_all(session, 0)
    receive(session, HELLO_ACK)
    assert session.wait_ns(30_000_000) == 70_000_000
    # A heartbeat that was a little late does not delay the next one.
    assert kinds(send_all(session, BEAT + 10_000_000)) == ["Heartbeat"]
    assert session.wait_ns(BEAT + 10_000_000) == 90_000_000
    # After a long delay one heartbeat is sent, not ten.
    assert kinds(send_all(session, 12 * BEAT)) == ["Heartbeat"]
    assert session.wait_ns(12 * BEAT) == BEAT


def test_heartbeats_carry_progress_and_count() -> None:
    session = opened()
    send_all(session, 0)
    assert session.due(BEAT, LoopProgress(epoch=5, phase=3, count=99)) == Heartbeat(2, BEAT, 5, 99, 3)


def test_blocked_message_is_retried_soon_and_not_counted() -> None:
    session = opened()
    message = session.due(0, IDLE)
    assert isinstance(message, Hello)
    session.blocked(message, 0)
    beat = session.due(0, IDLE)
    assert beat == Heartbeat(1, 0, 0, 0, 0)
    assert isinstance(beat, Heartbeat)
    session.blocked(beat, 0)
    wait = session.wait_ns(0)
    assert wait is not None
    assert 0 < wait < BEAT
    assert send_all(session, wait) == [HELLO, Heartbeat(1, wait, 0, 0, 0)]


def test_received_other_session_or_term_is_dropped_undecoded() -> None:
    session = opened()
    assert receive(session, Ack(1, 0, True), session_and_term=(8, 2)) is None
    assert receive(session, Ack(1, 0, True), session_and_term=(7, 1)) is None
    bad = encode(HELLO_ACK, session=7, term=2)
    bad[1] = b"[" * len(bad[1])
    assert session.received([bad[0].replace(b"\x07" + bytes(7), b"\x08" + bytes(7)), bad[1]], 0) is None
    assert session.dropped == 3
    with pytest.raises(FrameError):
        session.received(bad, 0)
    assert receive(session, Ack(1, 0, True)) == Ack(1, 0, True)
    assert ControlSession(BEAT).received(encode(Ack(1, 0, True), session=7, term=2), 0) is None


def test_refused_session_sends_nothing_until_next_session() -> None:
    session = opened()
    send_all(session, 0)
    refused = Refused(7, 9, "term", "a newer term runs this guest")
    assert receive(session, refused, session_and_term=(7, 9)) == refused
    assert session.due(10 * BEAT, IDLE) is None
    assert session.wait_ns(0) is None
    session.disconnect()
    session.connect(1)
    assert session.due(10 * BEAT, IDLE) is None
    session.open(replace(HELLO, session=8), 1)
    assert kinds(send_all(session, 1)) == ["Hello", "Heartbeat"]


def test_connection_without_reply_times_out() -> None:
    session = opened()
    assert not session.timed_out(REPLY_TIMEOUT_NS - 1)
    assert session.timed_out(REPLY_TIMEOUT_NS)
    soon = REPLY_TIMEOUT_NS // 2
    receive(session, HeartbeatAck(1, 0, None), now=soon)
    assert not session.timed_out(soon + REPLY_TIMEOUT_NS - 1)
    assert session.timed_out(soon + REPLY_TIMEOUT_NS)
    session.disconnect()
    assert not session.timed_out(9 * REPLY_TIMEOUT_NS)
    session.connect(9 * REPLY_TIMEOUT_NS)
    assert not session.timed_out(9 * REPLY_TIMEOUT_NS + 1)
    receive(session, Refused(7, 2, "busy", "no"), now=9 * REPLY_TIMEOUT_NS)
    assert not session.timed_out(99 * REPLY_TIMEOUT_NS)
    slow = ControlSession(2 * REPLY_TIMEOUT_NS)
    slow.open(HELLO, 0)
    slow.connect(0)
    assert not slow.timed_out(6 * REPLY_TIMEOUT_NS - 1)


def test_timeout_with_slow_peer_grows_and_decays() -> None:
    """Regression: with two engines on a starved host, every connection was abandoned before its first reply."""
    session = opened()
    late, now, connected = 3 * REPLY_TIMEOUT_NS, 0, 0
    while now - connected < late:  # until a connection lasts long enough to be answered
        now += BEAT
        assert now < 10 * late
        if session.timed_out(now):
            session.abandon_connection()
            session.connect(now)
            connected = now
    for _ in range(99):  # a host that has stalled sends a burst of replies
        receive(session, HeartbeatAck(1, connected, None), now=now)
    assert not session.timed_out(now + late), "the next answer is as late"
    for _ in range(1000):  # once replies are timely again, the timeout shrinks
        now += BEAT
        receive(session, HeartbeatAck(1, now, None), now=now)
    assert session.timed_out(now + REPLY_TIMEOUT_NS)


def test_heartbeat_ack_yields_round_trip() -> None:
    session = opened()
    receive(session, HeartbeatAck(1, sent_ns=1000, committed_epoch=None), now=5000)
    assert session.rtt_ns == 4000


def test_round_trip_is_minimum_of_replies() -> None:
    """The secondary may be busy with a commit, for which its first answers wait."""
    session = opened()
    for count in range(1, ROUND_TRIPS + 1):
        assert session.round_trip_ns == 0
        receive(session, HeartbeatAck(count, count * BEAT, None), now=count * BEAT + (700 if count == 9 else 5000) * MS)
    assert session.round_trip_ns == 700 * MS
    session.connect(10 * REPLY_TIMEOUT_NS)
    assert session.round_trip_ns == 0, "another connection may take another route"


@pytest.mark.parametrize(
    ("delay_ms", "primary_ms", "secondary_ms", "period_ms"),
    [
        (5, 9000, 9000, 100),
        (50, 9000, 9000, 200),
        (900, 9000, 9000, 1200),
        (900, 1000, 9000, 250),
        (900, 9000, 300, 100),
    ],
)
def test_late_replies_make_heartbeats_rarer_within_both_timeouts(
    delay_ms: int, primary_ms: int, secondary_ms: int, period_ms: int
) -> None:
    session, now = opened(), 2000 * MS
    session.peer_timeout_ns = primary_ms * MS
    receive(session, replace(HELLO_ACK, peer_timeout_ns=secondary_ms * MS))
    receive(session, HeartbeatAck(1, now - MS, None), now)
    receive(session, HeartbeatAck(2, now - MS - delay_ms * MS, None), now)
    send_all(session, now)
    assert session.wait_ns(now) == period_ms * MS
    for count in range(3, 43):
        receive(session, HeartbeatAck(count, now - MS, None), now)
        now += BEAT
    send_all(session, now)
    assert session.wait_ns(now) == BEAT


def test_unanswered_heartbeats_become_rarer() -> None:
    session = opened()
    session.peer_timeout_ns = 2000 * MS
    sent = [now for now in range(0, 2000 * MS, BEAT) if "Heartbeat" in kinds(send_all(session, now))]
    assert sent == [each * MS for each in (0, 100, 200, 600, 1100, 1600)]
