"""A part of the exhaustive search, and faults that flap. tests/campaign/test_models.py runs all of the search."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.support.simulation import bugs, exhaustive, liveness
from tests.support.simulation.cluster import Cluster
from tests.support.simulation.event_loop import ViolationError
from tests.support.simulation.schedules import MODES, apply_all

SAMPLE = 17  # every so many cases are checked; it has no common factor with the number of second faults


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "level", "first"),
    [
        ("cluster", "remus", "uplink a down"),
        ("cluster", "disks", "power-off a"),
        ("pair", "remus", "storage a hangs"),
        ("pair", "disks", "power-off a"),
    ],
)
def test_second_fault_during_a_move_violates_nothing(mode: str, level: str, first: str) -> None:
    cases = list(exhaustive.cases(mode, level, first))[::SAMPLE]
    outcomes = Counter(exhaustive.check(case)[1] for case in cases)
    assert outcomes["serves"] > len(cases) // 2


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_link_that_flaps_for_ever_keeps_no_guest_down(mode: str) -> None:
    outcomes = Counter(liveness.explore(mode, seed, flaps=True)[1] for seed in range(24))
    assert outcomes["serves"] > outcomes.total() // 3


@pytest.mark.representative
@pytest.mark.parametrize("fault", ["state-dir b dead", "cut b - all etcd"])
@pytest.mark.parametrize("step", ["claimed", "claiming"])
def test_owner_moves_on_from_a_standby_that_cannot_complete_its_claim(step: str, fault: str) -> None:
    case = exhaustive.Case("cluster", "remus", f"uplink a down; until-standby-is {step}; {fault}")
    assert exhaustive.check(case)[1] == "serves"


def test_planted_long_wait_for_such_a_standby_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    bugs.await_an_unfit_standby_that_has_claimed(monkeypatch)
    with pytest.raises(ViolationError, match=r"^liveness:"):
        test_owner_moves_on_from_a_standby_that_cannot_complete_its_claim("claimed", "state-dir b dead")


# In each of these, one host waits for the other for longer than the link stays up.
WAITS = [
    pytest.param("cut b - all etcd; power-off a; wait 5; power-on a", "a - b agents", 50, id="standby without etcd"),
    pytest.param("state-dir b dead; power-off a; power-on a", "a - all etcd", 50, id="standby without state"),
    pytest.param("storage a hangs; wait 1.6; kill b secondary", "a - b agents", 25, id="owner without storage"),
    pytest.param("power-off a; power-off b; power-on a", "a - all etcd", 9, id="standby stays off"),
    pytest.param("power-off a; kill b secondary", "b - all etcd", 9, id="owner stays off"),
]


def outcome_with_flaps(commands: str, links: str, period: int) -> str:
    world = Cluster(0)
    with world.reporting(commands):
        oracle = liveness.LivenessOracle(world)
        apply_all(world, commands)
        oracle.flap(links, period)
        return oracle.check()


@pytest.mark.parametrize(("commands", "links", "period"), WAITS)
def test_flapping_link_restarts_no_wait(commands: str, links: str, period: int) -> None:
    assert outcome_with_flaps(commands, links, period) == "serves"


@pytest.mark.representative
@pytest.mark.parametrize(("commands", "links", "period"), WAITS)
def test_planted_restart_of_a_wait_is_found(monkeypatch, commands: str, links: str, period: int) -> None:
    bugs.restart_a_wait_while_evidence_is_missing(monkeypatch)
    with pytest.raises(ViolationError, match=r"^liveness:"):
        outcome_with_flaps(commands, links, period)
