"""Simulated power cuts of disks in memory, and of real files.

The regular suite runs a small sample (tests/unit/secondary/disk/test_store.py).
"""

from __future__ import annotations

from itertools import count
from pathlib import Path

import pytest

from tests.campaign.runs import Run
from tests.support.chaos.power_cuts import PowerCutScenario, on_disk

REAL_EVERY = 41  # rounds; real files are much slower
ERRORS = 0.05  # the share of I/O that fails, in every other round in memory


@pytest.mark.campaign
def test_disks_after_power_cuts_are_consistent_or_marked_inconsistent(tmp_path: Path) -> None:
    with Run("power-cuts") as run:
        for seed in run.rounds(count(run.options.seed)):
            if seed % REAL_EVERY == 1:
                kind, scenario = "of real files", PowerCutScenario(seed, on_disk(tmp_path))
            elif seed % 2:
                kind, scenario = "in memory with I/O errors", PowerCutScenario(seed, errors=ERRORS)
            else:
                kind, scenario = "in memory", PowerCutScenario(seed)
            with run.round(seed):
                scenario.play()
            run.counts["Power cuts"][kind] += scenario.cuts
