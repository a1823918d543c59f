"""The secondary's fencing windows, when the primary can fence the secondary's host too."""

from __future__ import annotations

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

from checkpointd.secondary.guest.liveness import PeerLiveness, PeerTimeouts
from checkpointd.secondary.machine.peer_state import EngineStatus
from checkpointd.util.domain_info import HostIdentity
from checkpointd.wire.messages import Heartbeat

MS = 1_000_000
S = 1000 * MS
HOST = HostIdentity("a0", 7, 7)


@dataclass
class Secondary:
    now: int = 100 * S
    others: Secondary | None = None  # for another guest of the same host
    liveness: PeerLiveness = field(init=False)

    def __post_init__(self) -> None:
        self.old = SimpleNamespace(engine=EngineStatus.PRESENT, host_reported_lost=False)
        machine = cast("Any", SimpleNamespace(peer=self.old, committed=1))
        neighbours = [self.others.liveness] if self.others else []
        self.liveness = PeerLiveness(
            machine, PeerTimeouts(S, 20 * S, 50 * MS, 5 * S), lambda: self.now, lambda _: neighbours
        )

    def beats(self, times: int, *, acked: bool) -> None:
        """Let the primary send heartbeats. `acked`: it receives the replies."""
        echoed = 0
        for count in range(1, times + 1):
            self.liveness.on_heartbeat(Heartbeat(count, self.now, 1, count, 0, 0, echoed), "web")
            self.liveness.on_reply(self.now)
            echoed = self.now if acked else 0
            self.now += 50 * MS

    def may(self, *after: int) -> list[bool]:
        """Return may_fence() at each of these times, in ms after the last heartbeat."""
        last, found = self.now - 50 * MS, []
        for ms in after:
            self.now = last + ms * MS
            found.append(self.liveness.may_fence())
        return found


def test_may_fence_primary_without_fence_always() -> None:
    secondary = Secondary()
    secondary.liveness.start_session(HOST, fences=False)
    secondary.beats(3, acked=True)
    assert secondary.may(1000, 8000, 9000) == [True, True, True]


def test_may_fence_only_in_window() -> None:
    secondary = Secondary()
    secondary.liveness.start_session(HOST, fences=True)
    secondary.beats(3, acked=True)
    assert secondary.may(1000, 1900, 2100, 8000, 14_900, 15_100) == [True, True, False, False, False, True]


def test_may_fence_lost_replies_shorten_window() -> None:
    """The link fails in one direction: heartbeats arrive, but their replies do not."""
    secondary = Secondary()
    secondary.liveness.start_session(HOST, fences=True)
    secondary.beats(11, acked=False)  # the last one 0.5 s after the start
    assert secondary.may(1000, 1400, 1600) == [True, True, False]


def test_may_fence_dead_engine_always() -> None:
    secondary = Secondary()
    secondary.liveness.start_session(HOST, fences=True)
    secondary.beats(3, acked=True)
    secondary.old.engine = EngineStatus.REPORTED_LOST
    assert secondary.may(8000) == [True]


def test_may_fence_respects_window_of_neighbour() -> None:
    """Otherwise both hosts could be powered off, although this guest's engine is dead or has no fence."""
    other = Secondary()
    other.liveness.start_session(HOST, fences=True)
    other.beats(3, acked=True)
    secondary = Secondary(others=other)
    secondary.liveness.start_session(HOST, fences=False)
    secondary.beats(3, acked=True)
    assert secondary.may(1000, 8000, 15_100) == [True, False, True]
    other.old.engine = EngineStatus.REPORTED_LOST
    assert secondary.may(8000) == [True]
