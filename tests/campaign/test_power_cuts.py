"""20,000 simulated power cuts on disks in memory, and 500 on real files.

The regular suite runs a small sample (tests/unit/secondary/disk/test_store.py).
"""

from __future__ import annotations

from itertools import count
from pathlib import Path

import pytest

from tests.support.chaos.power_cuts import PowerCutScenario, on_disk


@pytest.mark.campaign
@pytest.mark.parametrize("errors", [0.0, 0.05])
def test_disks_after_power_cuts_are_consistent_or_marked_inconsistent(errors: float) -> None:
    cuts, seeds = 0, count()
    while cuts < 10_000:
        scenario = PowerCutScenario(next(seeds), errors=errors)
        scenario.play()
        cuts += scenario.cuts


@pytest.mark.campaign
def test_disks_on_real_files_after_power_cuts_are_consistent(tmp_path: Path) -> None:
    cuts, seeds = 0, count()
    while cuts < 500:
        scenario = PowerCutScenario(next(seeds), on_disk(tmp_path))
        scenario.play()
        cuts += scenario.cuts
