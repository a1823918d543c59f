"""Without a fault, no change of the options is visible to a client. Random schedules combine reloads with faults."""

from __future__ import annotations

from itertools import chain, permutations

import pytest

from tests.support.simulation.primary import POLICIES
from tests.support.simulation.schedules import MODES


@pytest.mark.parametrize("mode", MODES)
def test_change_between_any_two_policies_keeps_the_engine_and_its_protection(mode: str) -> None:
    world = MODES[mode].create(0)
    owner = world.hosts[0]
    assert (engine := owner.engine)
    for name in chain.from_iterable(permutations(POLICIES, 2)):
        world.apply(f"reload {name}")
        assert world.serving(3) == [owner]
        assert engine.machine.scheduler.policy == POLICIES[name].interval
    assert (owner.engine, world.history, world.is_protected()) == (engine, [], True)
