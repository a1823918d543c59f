"""When the engine has the host of its silent standby switched off."""

from __future__ import annotations

from checkpointd.ha.fencing.windows import FenceWindows
from checkpointd.primary.machine.peer_fencing import FenceSchedule, PeerFenceTimer
from checkpointd.wire.contact import LastContact

MS = 1_000_000
S = 1000 * MS
TURNS = FenceWindows(peer_timeout_ns=1 * S, fence_ns=5 * S)
TICK = 50 * MS


class Engine:
    """An engine whose standby was heard last at 0. Its host's clock for `FenceSchedule` says an hour more."""

    def __init__(self) -> None:
        self.now = 0
        self.uptime = 3600 * S
        self.contact = LastContact(self.uptime, self.uptime)
        self.heard = 0
        self.loss = PeerFenceTimer(0)

    def tick(self, *, after: int = TICK, slept: int = 0) -> bool:
        self.now += after
        self.uptime += after + slept
        self.loss.loop_ran(self.now)
        return self.loss.is_due(self.now, self.heard, FenceSchedule(self.contact, TURNS, self.uptime))

    def due(self, until: int) -> list[int]:
        """The times, in ms, at which the standby's host would be switched off."""
        return [self.now // MS for _ in range(self.now, until, TICK) if self.tick()]


def test_it_is_time_once_the_standby_had_its_turn() -> None:
    assert Engine().due(30 * S) == [8000, 9000, 23_000, 24_000, 25_000], "again, if the command has failed"


def test_nothing_is_done_without_a_command() -> None:
    loss = PeerFenceTimer(0)
    loss.loop_ran(100 * S)
    assert not loss.is_due(100 * S, 0, None)


def test_an_engine_that_stood_still_for_a_minute_does_not_take_the_standby_for_silent() -> None:
    """What the standby said in that minute still waits in the socket."""
    engine = Engine()
    assert engine.due(5 * S) == []
    assert not engine.tick(after=60 * S)
    assert engine.due(engine.now + 7 * S) == []
    later = engine.due(engine.now + 15 * S)
    assert later, "it listens anew, and the standby is silent"
    assert TURNS.primary_may_fence(LastContact(0, 0), later[0] * MS), (
        "in the primary's turn, which the stall has not moved"
    )


def test_a_host_that_has_slept_listens_anew_and_knows_that_the_turns_went_on() -> None:
    engine = Engine()
    assert engine.due(5 * S) == []
    assert not engine.tick(slept=3 * S), "its monotonic clock says 5 s, but 8 have passed"
    assert engine.due(engine.now + 7 * S) == []
    later = engine.due(engine.now + 15 * S)
    assert later
    assert TURNS.primary_may_fence(LastContact(0, 0), later[0] * MS + 3 * S)


def test_what_the_standby_says_later_than_its_last_echo_counts_too() -> None:
    engine = Engine()
    engine.heard = 4 * S
    assert [at for at in engine.due(20 * S) if at < 12_000] == []
