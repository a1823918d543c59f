"""When the owner's arbiters fence. tests/unit/primary/machine tests their other decisions with the machine."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from checkpointd.ha.owner.arbiter import OwnerReport
from checkpointd.ha.owner.factory import owner_arbiter
from checkpointd.util.domain_info import ArbiterKind

MS = 1_000_000
S = 1000 * MS
TICK = 50 * MS
LOST = OwnerReport(blocked=True, last_contact_ns=0, lost_ns=0)


class Engine:
    """An engine that has lost its secondary at time 0, and whose fence fails at once unless it `hangs`."""

    def __init__(
        self, kind: ArbiterKind = ArbiterKind.PAIR, delay_ns: int | None = 10 * S, *, hangs: bool = False, **report: Any
    ) -> None:
        self.now, self.hangs = 0, hangs
        self.report = replace(LOST, **report)
        self.arbiter = owner_arbiter(kind, 1, delay_ns)
        self.tick(after=0)

    def tick(self, *, after: int = TICK) -> bool:
        self.now += after
        due = self.arbiter.must_fence(self.report, self.now)
        if due and not self.hangs:
            assert self.arbiter.on_fence_done(1, fenced=False) is None
        return due

    def due(self, until: int) -> list[int]:
        """Return the times, in ms, at which fencing is due."""
        return [self.now // MS for _ in range(self.now, until, TICK) if self.tick()]


def test_fencing_is_due_after_the_delay_and_then_every_second() -> None:
    assert Engine().due(12 * S) == [10_000, 11_000, 12_000]


@pytest.mark.parametrize(("old", "new", "due"), [(None, 2 * S, 7050), (10 * S, 2 * S, 7050), (7 * S, 7 * S, 7000)])
def test_changed_fence_delay_starts_again(old: int | None, new: int, due: int) -> None:
    engine = Engine(delay_ns=old)
    assert engine.due(5 * S) == []
    engine.arbiter.set_fence_delay(new)
    assert engine.due(7500 * MS) == [due]
    engine.arbiter.set_fence_delay(None)
    assert engine.due(20 * S) == []


def test_running_fence_is_not_started_again() -> None:
    assert Engine(hangs=True).due(12 * S) == [10_000]


def test_engine_stall_restarts_wait() -> None:
    """The secondary's messages of that minute may still be in the socket."""
    engine = Engine()
    assert engine.due(5 * S) == []
    assert not engine.tick(after=60 * S)
    assert engine.due(75 * S) == [75_000]


@pytest.mark.parametrize("gaps", [[2 * S], [60 * S], [TICK, 2 * S], [S, S, S, 5 * S]], ids=str)
def test_repeated_engine_stalls_only_delay_fencing(gaps: list[int]) -> None:
    engine = Engine()
    assert 10 <= [engine.tick(after=gap) for gap in gaps * 25].index(True) <= 40


def test_sudden_stall_at_the_end_of_the_delay_defers_fencing_by_one_tick() -> None:
    engine = Engine()
    assert not engine.tick(after=2 * S)
    assert engine.due(12 * S - TICK) == []
    assert [engine.tick(after=60 * S), engine.tick()] == [False, True]


def test_any_message_restarts_wait() -> None:
    assert Engine(last_contact_ns=4 * S).due(14 * S) == [14_000]


def test_fencing_waits_until_reconnecting_has_failed() -> None:
    """A running secondary replies on the next connection."""
    assert Engine(lost_ns=13 * S).due(14 * S) == [14_000]


@pytest.mark.parametrize(
    "obstacle", [{"delay_ns": None}, {"kind": ArbiterKind.CLUSTER}, {"blocked": False}, {"lost_ns": None}], ids=str
)
def test_fencing_with_an_obstacle_is_never_due(obstacle: dict[str, Any]) -> None:
    assert Engine(**obstacle).due(60 * S) == []
