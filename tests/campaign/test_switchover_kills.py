"""Each process and each host is killed at each failpoint of a pair's switchover."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.rigs.switchover import PRIMARY_POINTS, RELINQUISH_POINTS, SECONDARY_POINTS, VICTIMS, interrupt

pytestmark = pytest.mark.campaign


@pytest.mark.parametrize("victim", VICTIMS)
@pytest.mark.parametrize("point", [*PRIMARY_POINTS, *SECONDARY_POINTS, *RELINQUISH_POINTS])
def test_interrupted_switchover_leaves_one_guest_and_loses_nothing(tmp_path: Path, point: str, victim: str) -> None:
    interrupt(tmp_path, point, victim)
