"""The checks of the campaign of partial failures find what they are for."""

from __future__ import annotations

import pytest

from tests.support.chaos.partial_failures import Plan, moves_without_cause
from tests.support.oracles.advice import Step, follow

STATUS, FORCE, MOVE = Step("b", "status"), Step("b", "failover web --force"), Step("a", "switchover web")


@pytest.mark.parametrize(
    ("last", "circle"),
    [
        ((1, "Timed out. See `checkpointd status` on b."), [STATUS, FORCE, MOVE]),
        ((1, "Refused. Run `checkpointd failover web --force` on b."), [STATUS, FORCE, MOVE]),
        ((1, "Refused. Repair the link, then see `checkpointd status` on b."), []),
        ((0, "Done. See `checkpointd status` on b."), []),
    ],
)
def test_advice_is_a_circle_only_without_a_way_out(last: tuple[int, str], circle: list[Step]) -> None:
    outputs = {
        STATUS: (1, "Blocked. Run `checkpointd failover\n  GUEST --force`."),
        FORCE: (1, "Run `checkpointd switchover web` on a, or `checkpointd discard web`."),
        MOVE: last,
    }
    assert follow([STATUS], "web", ("a", "b"), outputs.__getitem__).circle == circle


@pytest.mark.parametrize(
    ("plan", "owners", "powered_off", "count"),
    [
        (Plan([("volume fails", "alpha")]), "alpha alpha beta", None, 0),
        (Plan([("volume fails", "alpha")]), "alpha beta gamma", "beta", 0),
        (Plan([("volume fails", "beta")]), "alpha beta", None, 1),
        (Plan([("volume busy", "alpha")]), "alpha beta", None, 1),
        (Plan([("volume fails", "alpha"), ("volume fails", "beta")]), "alpha beta", None, 1),
        (Plan([("client carrier flaps", "alpha")]), "alpha beta alpha beta", None, 2),
        (Plan([("replication carrier lost", "alpha")]), "alpha beta", None, 0),
        (Plan([("replication carrier lost", "alpha")], links=2), "alpha beta", None, 1),
    ],
)
def test_move_needs_a_fault_of_the_host_that_it_leaves(
    plan: Plan, owners: str, powered_off: str | None, count: int
) -> None:
    assert len(moves_without_cause(plan, owners.split(), powered_off)) == count


@pytest.mark.parametrize(
    ("result", "refused"),
    [
        ((1, "It needs no override. Check `checkpointd status`."), [FORCE]),
        ((1, "Refused. Power a off, then see `checkpointd status`."), []),
        ((0, "Done."), []),
    ],
)
def test_repair_in_other_advice_does_not_excuse_a_refused_override(
    result: tuple[int, str], refused: list[Step]
) -> None:
    outputs = {
        STATUS: (1, "Repair the storage, or see `checkpointd runbook replica-kept`."),
        Step("b", "runbook replica-kept"): (0, "Repair a, or run `checkpointd failover web --force`."),
        FORCE: result,
    }
    assert follow([STATUS], "web", ("b",), outputs.__getitem__).refused_overrides == refused
