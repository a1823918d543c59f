"""The properties of the decision about a takeover that does not start, for all of its inputs."""

from __future__ import annotations

import itertools

import pytest

from checkpointd.ha.takeover import RETRY_GRACE, FormerOwner, Outcome, Start, decide

INPUTS = list(itertools.product(Start, FormerOwner, (0, RETRY_GRACE - 1, RETRY_GRACE), (False, True)))


def inputs_of(outcome: Outcome) -> list[tuple[Start, FormerOwner, int, bool]]:
    found = [each for each in INPUTS if decide(*each[:3], can_boot=each[3]) is outcome]
    assert found
    return found


def test_guest_boots_only_with_an_agent_and_if_no_host_can_keep_its_memory() -> None:
    for start, former, _, can_boot in inputs_of(Outcome.BOOT):
        assert (start, can_boot) == (Start.FAILED, True)
        assert former is not FormerOwner.DOMAIN


def test_relinquish_loses_the_memory_only_after_a_retry() -> None:
    for start, former, waited, _ in inputs_of(Outcome.RELINQUISH):
        assert start is not Start.PENDING
        assert former is FormerOwner.DOMAIN or (former is FormerOwner.DISKS and waited >= RETRY_GRACE)


@pytest.mark.parametrize("can_boot", [False, True])
@pytest.mark.parametrize("former", [FormerOwner.DISKS, FormerOwner.DOMAIN])
@pytest.mark.parametrize("start", [Start.FAILED, Start.BLOCKED])
def test_guest_does_not_stay_down_if_its_former_owner_can_run_it(start, former, can_boot: bool) -> None:
    assert decide(start, former, RETRY_GRACE, can_boot=can_boot) is not Outcome.RETRY
