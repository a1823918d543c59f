"""When the primary fences an unreachable secondary."""

from __future__ import annotations

from checkpointd.ha.fencing.fence_windows import FenceWindows
from checkpointd.primary.machine.peer_fencing import FenceSchedule, PeerFenceTimer
from checkpointd.wire.contact import LastContact

MS = 1_000_000
S = 1000 * MS
WINDOWS = FenceWindows(peer_timeout_ns=1 * S, fence_ns=5 * S)
TICK = 50 * MS


class Engine:
    """An engine whose last contact was at 0. The clock of `FenceSchedule` is one hour ahead of its monotonic one."""

    def __init__(self) -> None:
        self.now = 0
        self.uptime = 3600 * S
        self.contact = LastContact(self.uptime, self.uptime)
        self.last_contact = 0
        self.timer = PeerFenceTimer(0)

    def tick(self, *, after: int = TICK, slept: int = 0) -> bool:
        self.now += after
        self.uptime += after + slept
        self.timer.loop_ran(self.now)
        return self.timer.is_due(self.now, self.last_contact, FenceSchedule(self.contact, WINDOWS, self.uptime))

    def due(self, until: int) -> list[int]:
        """Return the times, in ms, at which fencing is due."""
        return [self.now // MS for _ in range(self.now, until, TICK) if self.tick()]


def test_fencing_is_due_after_secondarys_window() -> None:
    assert Engine().due(30 * S) == [8000, 9000, 23_000, 24_000, 25_000], "again, if the command has failed"


def test_fencing_is_never_due_without_command() -> None:
    timer = PeerFenceTimer(0)
    timer.loop_ran(100 * S)
    assert not timer.is_due(100 * S, 0, None)


def test_engine_stall_restarts_wait() -> None:
    """The secondary's messages of that minute may still be in the socket."""
    engine = Engine()
    assert engine.due(5 * S) == []
    assert not engine.tick(after=60 * S)
    assert engine.due(engine.now + 7 * S) == []
    later = engine.due(engine.now + 15 * S)
    assert later, "the wait has restarted, and the secondary is still unreachable"
    assert WINDOWS.primary_may_fence(LastContact(0, 0), later[0] * MS), (
        "in the primary's turn, which the stall has not moved"
    )


def test_system_sleep_restarts_wait_but_not_windows() -> None:
    engine = Engine()
    assert engine.due(5 * S) == []
    assert not engine.tick(slept=3 * S), "its monotonic clock shows 5 s, but 8 have passed"
    assert engine.due(engine.now + 7 * S) == []
    later = engine.due(engine.now + 15 * S)
    assert later
    assert WINDOWS.primary_may_fence(LastContact(0, 0), later[0] * MS + 3 * S)


def test_any_message_restarts_wait() -> None:
    engine = Engine()
    engine.last_contact = 4 * S
    assert [at for at in engine.due(20 * S) if at < 12_000] == []
