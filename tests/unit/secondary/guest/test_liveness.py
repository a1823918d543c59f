"""When a standby may have the primary's host switched off, if the primary may do the same to the standby's."""

from __future__ import annotations

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

from checkpointd.secondary.guest.liveness import PeerLiveness, PeerTimeouts
from checkpointd.secondary.machine.peer import EngineStatus
from checkpointd.util.domain import HostIdentity
from checkpointd.wire.messages import Heartbeat

MS = 1_000_000
S = 1000 * MS
HOST = HostIdentity("a0", 7, 7)


@dataclass
class Standby:
    now: int = 100 * S
    others: Standby | None = None  # for another guest of the same host
    signs: PeerLiveness = field(init=False)

    def __post_init__(self) -> None:
        self.old = SimpleNamespace(engine=EngineStatus.PRESENT, host_reported_lost=False)
        machine = cast("Any", SimpleNamespace(peer=self.old, committed=1))
        neighbours = [self.others.signs] if self.others else []
        self.signs = PeerLiveness(
            machine, PeerTimeouts(S, 20 * S, 50 * MS, 5 * S), lambda: self.now, lambda _: neighbours
        )

    def beats(self, times: int, *, heard: bool) -> None:
        """Let the primary send heartbeats. `heard`: the answers come through."""
        echoed = 0
        for count in range(1, times + 1):
            self.signs.on_heartbeat(Heartbeat(count, self.now, 1, count, 0, 0, echoed), "web")
            self.signs.on_reply(self.now)
            echoed = self.now if heard else 0
            self.now += 50 * MS

    def may(self, *after: int) -> list[bool]:
        """Whether it may, so many ms after the last heartbeat."""
        last, found = self.now - 50 * MS, []
        for ms in after:
            self.now = last + ms * MS
            found.append(self.signs.may_fence())
        return found


def test_it_may_at_any_time_if_the_primary_has_no_command() -> None:
    standby = Standby()
    standby.signs.start_session(HOST, fences=False)
    standby.beats(3, heard=True)
    assert standby.may(1000, 8000, 9000) == [True, True, True]


def test_it_may_in_its_turn() -> None:
    standby = Standby()
    standby.signs.start_session(HOST, fences=True)
    standby.beats(3, heard=True)
    assert standby.may(1000, 1900, 2100, 8000, 14_900, 15_100) == [True, True, False, False, False, True]


def test_a_primary_that_hears_no_answers_has_its_turn_sooner() -> None:
    """Half the link is cut: heartbeats come, and the answers to them do not arrive."""
    standby = Standby()
    standby.signs.start_session(HOST, fences=True)
    standby.beats(11, heard=False)  # the last one half a second after the beginning
    assert standby.may(1000, 1400, 1600) == [True, True, False]


def test_a_dead_engine_has_nobody_switched_off() -> None:
    standby = Standby()
    standby.signs.start_session(HOST, fences=True)
    standby.beats(3, heard=True)
    standby.old.engine = EngineStatus.REPORTED_LOST
    assert standby.may(8000) == [True]


def test_another_guests_engine_may_still_have_this_host_switched_off() -> None:
    """Both hosts would be off if the host of a dead engine, or of one without a command, were switched off then."""
    other = Standby()
    other.signs.start_session(HOST, fences=True)
    other.beats(3, heard=True)
    standby = Standby(others=other)
    standby.signs.start_session(HOST, fences=False)
    standby.beats(3, heard=True)
    assert standby.may(1000, 8000, 15_100) == [True, False, True]
    other.old.engine = EngineStatus.REPORTED_LOST
    assert standby.may(8000) == [True]
