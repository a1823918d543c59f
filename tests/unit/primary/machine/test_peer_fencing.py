"""When the primary fences an unreachable secondary."""

from __future__ import annotations

from checkpointd.primary.machine.peer_fencing import PeerFenceTimer

MS = 1_000_000
S = 1000 * MS
TICK = 50 * MS


class Engine:
    """An engine with a fence delay of 10 s, whose last contact was at 0."""

    def __init__(self) -> None:
        self.now = 0
        self.last_contact = 0
        self.timer = PeerFenceTimer(10 * S, 0)

    def tick(self, *, after: int = TICK) -> bool:
        self.now += after
        self.timer.loop_ran(self.now)
        return self.timer.start_attempt(self.now, self.last_contact)

    def due(self, until: int) -> list[int]:
        """Return the times, in ms, at which fencing is due."""
        return [self.now // MS for _ in range(self.now, until, TICK) if self.tick()]


def test_fencing_is_due_after_the_delay_and_then_every_second() -> None:
    assert Engine().due(12 * S) == [10_000, 11_000, 12_000]


def test_engine_stall_restarts_wait() -> None:
    """The secondary's messages of that minute may still be in the socket."""
    engine = Engine()
    assert engine.due(5 * S) == []
    assert not engine.tick(after=60 * S)
    assert engine.due(75 * S) == [75_000]


def test_any_message_restarts_wait() -> None:
    engine = Engine()
    engine.last_contact = 4 * S
    assert engine.due(14 * S) == [14_000]
