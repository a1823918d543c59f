"""Random fault schedules with fixed seeds. tests/campaign/test_models.py runs many more."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from checkpointd.ha.term import Cause
from tests.support import ROOT
from tests.support.simulation.schedules import MODES, apply_all, explore

# What the schedules must reach, so that their success means something.
EXPECTED = {
    "pair": (
        *(f"fence {outcome}" for outcome in ("confirmed", "failed", "cancelled", "timed out")),
        *(f"guest {event}" for event in ("boots", "resumes from the replica", "unpaused", "destroyed")),
        *("(peer-fenced)", "(engine-lost)", "start refused", "a write of the record fails"),
    ),
    "stopped": ("owner b, standby a (stop)", "standby c (stop)", "start refused (guest-stopped)"),
    "cluster": tuple(f"({cause})" for cause in Cause if cause not in (Cause.PROTECT, Cause.FORCED)),
}
# What must happen to a throttled guest before it next runs. These are regular expressions; \1 is its host.
WHILE_THROTTLED = (
    r"guest resumes from the replica",  # a failover
    r"\1: guest suspended",  # the last epoch of a switchover
    r"uplink \1 down",  # the cause of a yield
    r"\1: engine disconnected",
    r"\1: part 1 of an oversized epoch",
    r"kill \1 engine",
    r"kill (?!\1)\w secondary",
    r"power-off \1",
    r"power-off (?!\1)",
)
THROTTLED = r"(\w): guest throttled\n(?:(?!.*: guest ).*\n)*?.*"


@pytest.mark.parametrize(
    ("mode", "schedules"), [("pair", 80), ("cluster", 60), pytest.param("stopped", 30, marks=pytest.mark.slow)]
)
def test_random_faults_violate_nothing_and_end_protected(mode: str, schedules: int) -> None:
    """Any change of the product changes which seeds reach a rare event, so further ones run while one is missing."""
    missing = [re.escape(event) for event in EXPECTED[mode]]
    if mode in MODES:
        missing += [THROTTLED + event for event in WHILE_THROTTLED]
    for seed in range(4 * schedules):
        if seed < schedules or missing:
            trace = explore(mode, seed).format_trace()
            missing = [event for event in missing if not re.search(event, trace)]
    assert missing == []


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
def test_replay_with_another_hash_seed_prints_the_same_trace(mode: str) -> None:
    command = [sys.executable, "-m", "tests.support.simulation", "replay", mode, "0", "1", "2"]
    printed = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"PYTHONHASHSEED": "random"}, text=True)
    assert printed == "".join(explore(mode, seed).format_trace() + "\n" for seed in range(3))


@pytest.mark.parametrize("loss", ["kill b secondary", "memory b full; wait 1; memory b free"])
@pytest.mark.parametrize("protocol", ["", "protocol b 17"])
def test_sync_completes_for_a_guest_whose_shortest_run_dirties_more_than_a_part(loss: str, protocol: str) -> None:
    """More pre-copy cannot reduce such a burst, and would lengthen the suspension that ends the sync."""
    world = MODES["pair"].create(0, protocol)
    apply_all(world, f"reload short; load oversized; wait 2; {loss}; wait 30")
    assert world.is_protected()
    assert "output-delay-exceeded" not in world.format_trace()
