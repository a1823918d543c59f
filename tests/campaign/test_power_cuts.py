"""The power goes 20,000 times under disks in memory, and 500 times under real files.

The suite has a small part of it (test_disks).
"""

from __future__ import annotations

from itertools import count
from typing import TYPE_CHECKING

import pytest

from tests.support.chaos.power_cuts import PowerCutScenario, on_disk

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.campaign
@pytest.mark.parametrize("errors", [0.0, 0.05])
def test_the_disks_are_a_whole_epoch_or_marked(errors: float) -> None:
    cuts, seeds = 0, count()
    while cuts < 10_000:
        story = PowerCutScenario(next(seeds), errors=errors)
        story.play()
        cuts += story.cuts


@pytest.mark.campaign
def test_the_disks_are_a_whole_epoch_on_real_files(tmp_path: Path) -> None:
    cuts, seeds = 0, count()
    while cuts < 500:
        story = PowerCutScenario(next(seeds), on_disk(tmp_path))
        story.play()
        cuts += story.cuts
