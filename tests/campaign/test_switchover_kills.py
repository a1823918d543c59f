"""Each process and each host is killed at each failpoint of a pair's switchover."""

from __future__ import annotations

import shutil

import pytest

from tests.campaign.runs import Run
from tests.support.chaos.switchover_kills import PRIMARY_POINTS, RELINQUISH_POINTS, SECONDARY_POINTS, VICTIMS, interrupt

pytestmark = pytest.mark.campaign


def test_interrupted_switchover_leaves_one_guest_and_loses_nothing(tmp_path_factory: pytest.TempPathFactory) -> None:
    cases = [
        f"{point} {victim}" for point in (*PRIMARY_POINTS, *SECONDARY_POINTS, *RELINQUISH_POINTS) for victim in VICTIMS
    ]
    with Run("switchover-kills") as run:
        for case in run.rounds(run.shuffled(cases)):
            directory = tmp_path_factory.mktemp("s")
            with run.round(case):
                owner = interrupt(directory, *case.split())
                run.counts["The guest then ran on"][owner] += 1
            shutil.rmtree(directory)
        run.counts["Rounds"]["not run"] = len(cases) - run.counts["Rounds"].total()
