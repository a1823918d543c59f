"""The test clock, with a real failure detector whose ticks run between the polls of expire()."""

from __future__ import annotations

from checkpointd.secondary.machine.failure_detector import FailureDetector
from checkpointd.secondary.service import TICK_NS
from tests.support.harness.clock import MAX_LIVE_AGE_NS, NEVER_NS, ON_REQUEST_NS, SkippingClock

TICKS_PER_POLL = 100  # more than one expiry takes


class Daemon:
    """A main loop with two peers. No real time passes on its clock."""

    def __init__(self) -> None:
        self.clock = SkippingClock(lambda: 0)
        self.dead, self.live = (FailureDetector(ON_REQUEST_NS, NEVER_NS, TICK_NS, 0) for _ in range(2))
        self.timed_out: set[FailureDetector] = set()

    def run(self) -> bool:
        """Tick for a while. Return whether a peer has timed out."""
        for _ in range(TICKS_PER_POLL):
            self.clock.seconds_until(self.clock() + TICK_NS)
            self.timed_out |= {peer for peer in (self.dead, self.live) if peer.tick(self.clock())}
        return bool(self.timed_out)


def test_expire_is_no_stall_and_jump_is_one() -> None:
    daemon = Daemon()
    daemon.clock.jump()
    assert (daemon.run(), daemon.dead.stalls) == (False, 1)
    daemon.clock.expire(daemon.run, "the timeout")
    assert daemon.dead.stalls == 1


def test_expire_with_descheduled_live_peer_waits_for_its_heartbeats() -> None:
    daemon, ages = Daemon(), list[int]()

    def live_ages() -> list[int]:
        if len(ages) % 5 == 0:
            daemon.live.on_message(daemon.clock())
        ages.append(daemon.live.message_age(daemon.clock()))
        return ages[-1:]

    daemon.clock.expire(daemon.run, "the timeout", live_ages)
    assert (daemon.timed_out, max(ages)) == ({daemon.dead}, MAX_LIVE_AGE_NS)
