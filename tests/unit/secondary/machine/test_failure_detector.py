"""FailureDetector with a simulated clock."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from checkpointd.ha.standby.pair import NEIGHBOUR_PROOF_AGE
from checkpointd.secondary.guest.liveness import PeerLiveness, PeerTimeouts
from checkpointd.secondary.machine.failure_detector import FailureDetector

MS = 1_000_000
LIMIT, STUCK, TICK = 1000 * MS, 5000 * MS, 50 * MS


class Listener:
    """A detector whose thread ticks punctually, except in stall()."""

    def __init__(self) -> None:
        self.now = 7_000 * MS
        self.detector = FailureDetector(LIMIT, STUCK, TICK, self.now)

    def run(self, ms: int, *, heartbeats: bool = False, progress: bool = False) -> int:
        """Tick punctually for `ms`, and return the last result."""
        verdict = 0
        for _ in range(ms // 50):
            self.now += TICK
            if heartbeats:
                self.detector.on_message(self.now)
                if progress:
                    self.detector.on_progress(self.now, 1, self.now)
            result = self.detector.tick(self.now)
            assert result is not None
            verdict = result
        return verdict

    def stall(self, ms: int) -> int | None:
        """Stall for `ms`, then tick."""
        self.now += ms * MS
        return self.detector.tick(self.now)


@pytest.fixture
def listener() -> Listener:
    return Listener()


def test_heartbeats_prevent_timeout(listener: Listener) -> None:
    assert listener.run(10_000, heartbeats=True) == 0


def test_timeout_is_reported_beyond_limit(listener: Listener) -> None:
    assert listener.run(1000) == 0
    assert listener.run(50) == LIMIT + TICK
    assert listener.run(50) == LIMIT + 2 * TICK


def test_long_heartbeat_interval_extends_timeout(listener: Listener) -> None:
    """`primary --heartbeat 2s`, which the secondary has to measure."""
    for count, sent in enumerate((0, 2000, 4100, 4200, 6050, 8050)):  # one by a new connection
        listener.detector.on_message(listener.now)
        listener.detector.on_heartbeat(count, sent * MS)
    assert listener.run(5500) == 0
    assert listener.run(100) > 0


def test_message_resets_timeout(listener: Listener) -> None:
    listener.run(2000)
    listener.detector.on_message(listener.now)
    assert listener.run(1000) == 0


def test_local_stall_does_not_count_against_peer(listener: Listener) -> None:
    listener.run(900)
    assert listener.stall(60_000) == 0
    assert listener.detector.stalls == 1
    listener.detector.on_message(listener.now)  # queued during the stall
    assert listener.run(1000) == 0


def test_peer_dead_during_local_stall_is_detected(listener: Listener) -> None:
    listener.run(900)
    listener.stall(60_000)
    assert listener.run(50) == 0
    assert listener.run(150) > LIMIT  # 900 ms before the stall count, the stall does not


def test_local_stall_at_limit_defers_timeout_by_one_tick(listener: Listener) -> None:
    listener.run(1000)
    assert listener.stall(3000) == 0
    assert listener.run(50) > LIMIT


def test_local_stall_after_timeout_gives_no_result_until_next_message(listener: Listener) -> None:
    assert listener.run(2000) > 0
    assert [listener.stall(3000), listener.stall(9000)] == [None, None]
    assert listener.run(50) > 2000 * MS
    listener.detector.on_message(listener.now)
    assert listener.stall(3000) == 0


LOADS = pytest.mark.parametrize("gaps", [[110], [700], [60_000], [50, 900], [110, 300, 900, 2700]], ids=str)  # ms


@LOADS
def test_dead_peer_times_out_under_any_load(listener: Listener, gaps: list[int]) -> None:
    results = [bool(listener.stall(gap)) for gap in gaps * 30]
    assert 10 <= results.index(True) <= 20
    assert any(results[-len(gaps) :]), "a failed fence is retried only at such a tick"


@LOADS
def test_live_peer_never_times_out_under_any_load(listener: Listener, gaps: list[int]) -> None:
    for number, gap in enumerate(gaps * 30):
        assert listener.stall(gap) == 0
        if number % 8 == 0:  # libzmq's thread is short of CPU time too
            listener.detector.on_message(listener.now)


@LOADS
@pytest.mark.parametrize("alive", [False, True])
def test_only_live_neighbour_prevents_fence_under_any_load(listener: Listener, gaps: list[int], alive: bool) -> None:
    neighbour = Mock(detector=listener.detector, ignored=False)
    liveness = PeerLiveness(Mock(), PeerTimeouts(LIMIT, STUCK, TICK, 0), lambda: listener.now, lambda _: [neighbour])
    liveness.start_session(Mock())
    for gap in gaps * 30:
        listener.detector.tick(listener.now)
        if alive:
            listener.detector.on_message(listener.now)
        listener.now += gap * MS
    age = liveness.neighbour_age()
    assert age is not None
    assert (age < NEIGHBOUR_PROOF_AGE, liveness.neighbours_ns() is not None) == (alive, alive)


def test_stall_under_load_defers_timeout_by_one_tick(listener: Listener) -> None:
    listener.run(50)
    assert not any(listener.stall(200) for _ in range(10))
    assert listener.stall(60_000) == 0
    assert listener.stall(200)


def test_slightly_late_ticks_are_no_stall(listener: Listener) -> None:
    verdicts = [listener.stall(90) for _ in range(20)]
    assert listener.detector.stalls == 0
    assert verdicts[-1] == 1800 * MS


def test_always_late_ticks_with_long_timeout_time_out() -> None:
    """A long --peer-timeout is meant for a host whose ticks are always late."""
    detector = FailureDetector(15 * LIMIT, STUCK, TICK, 0)
    verdicts = [detector.tick(n * 300 * MS) for n in range(1, 52)]
    assert verdicts == [0] * 50 + [15_300 * MS]


def test_stuck_peer_is_reported_once_without_timeout(listener: Listener) -> None:
    listener.run(100, heartbeats=True, progress=True)
    assert listener.run(5000, heartbeats=True) == 0
    assert listener.detector.stuck_for(listener.now) == 0
    listener.run(50, heartbeats=True)
    assert listener.detector.stuck_for(listener.now) > STUCK
    assert listener.detector.stuck_for(listener.now) == 0
    listener.run(100, heartbeats=True, progress=True)
    listener.run(6000, heartbeats=True)
    assert listener.detector.stuck_for(listener.now) > STUCK


def test_unreachable_peer_is_not_stuck(listener: Listener) -> None:
    listener.run(100, heartbeats=True, progress=True)
    listener.run(10_000)
    assert listener.detector.stuck_for(listener.now) == 0


def test_queued_message_does_not_rewind_last_contact(listener: Listener) -> None:
    listener.detector.on_message(listener.now + 500 * MS)
    listener.detector.on_message(listener.now)
    assert listener.detector.message_age(listener.now + 600 * MS) == 100 * MS


def test_long_round_trip_extends_timeout(listener: Listener) -> None:
    assert not listener.detector.extend_for_round_trip(300 * MS)
    assert listener.detector.extend_for_round_trip(700 * MS)
    assert not listener.detector.extend_for_round_trip(700 * MS), "reported once"
    assert listener.run(2100) == 0
    assert listener.run(50) > 0
    for count in range(4):
        listener.detector.on_heartbeat(count, count * 50 * MS)
    assert listener.detector.timeout_ns == 2100 * MS, "frequent heartbeats do not shorten it"


def test_lost_peer_is_not_stuck_before_a_long_timeout(listener: Listener) -> None:
    listener.detector = FailureDetector(10 * STUCK, STUCK, TICK, listener.now)
    listener.run(100, heartbeats=True, progress=True)
    assert listener.run(2 * STUCK // MS) == 0
    assert listener.detector.idle_for(listener.now) == 0


def test_timeout_that_an_overload_has_raised_falls_with_the_round_trip() -> None:
    detector = FailureDetector(1000 * MS, 20_000 * MS, 50 * MS, 0)
    for count, (round_trip_ms, timeout_ms) in enumerate([(7000, 21_000), (0, 21_000), (1, 21_000), (1, 1000)], 1):
        detector.on_heartbeat(count, count * 50 * MS)
        detector.extend_for_round_trip(round_trip_ms * MS)
        assert detector.timeout_ns == timeout_ms * MS
