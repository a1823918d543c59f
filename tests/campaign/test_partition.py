"""A guest's host and its standby's lose each other, and nobody helps: one of the two is left, and serves.

    deploy/test --campaign tests/campaign/test_partition.py

plays each story ten times, and puts the result into docs/reports/campaigns.md.
"""

from __future__ import annotations

import datetime as dt
import json
import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from tests.support import ROOT
from tests.support.chaos.operators.deployment import FENCE_TIMEOUT
from tests.support.chaos.operators.machines import impossible
from tests.support.chaos.partition import PRIMARYS_TURN, STANDBYS_TURN
from tests.support.docs.report import commit, machine, write_section

STORIES = {
    "plug": "the plug of the standby's host is pulled",
    "freeze": "all that runs on the standby's host stands still",
    "link": "the link between the hosts is cut, for longer than both turns",
    "switch": "the same, and for a while no power switch answers",
}
TIMES = 10  # in the campaign
OPENING = 2.0  # s from a host's end to the guest's next answer, on a busy machine


@pytest.fixture(autouse=True)
def _possible() -> None:
    if reason := impossible():
        pytest.skip(reason)


def play(directory: Path, story: str, times: int) -> list[dict[str, Any]]:
    """Play a story so many times, in namespaces of its own, and judge each."""
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.chaos.partition", str(directory / "s"), story, "--times", str(times)],
        env={"PYTHONPATH": str(ROOT), "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-4000:]
    result = json.loads(done.stdout)
    assert result["violations"] == []
    for one in result["results"]:
        judge(story, one)
    found: list[dict[str, Any]] = result["results"]
    return found


def judge(story: str, result: dict[str, Any]) -> None:
    assert len(result["left"]) == 1, result
    if story in ("plug", "freeze"):
        assert result["left"] == [result["home"]], result
        assert result["same_engine"], "no person and no service manager has started it again"
    for (at, whom), (then, other) in pairwise(result["asked"]):
        assert whom == other or then - at > FENCE_TIMEOUT, f"both might have been switched off: {result}"


@pytest.mark.slow
@pytest.mark.parametrize("story", STORIES)
def test_one_host_is_left_and_serves(tmp_path_factory: pytest.TempPathFactory, story: str) -> None:
    (result,) = play(tmp_path_factory.mktemp("s"), story, 1)
    assert result["home"] == "a"


@pytest.mark.campaign
def test_ten_of_ten(tmp_path_factory: pytest.TempPathFactory) -> None:
    rows = []
    for story, text in STORIES.items():
        results = play(tmp_path_factory.mktemp("s"), story, TIMES)
        silences = sorted(result["silence_s"] for result in results)
        if story in ("plug", "freeze"):  # only here: the campaign has the machine to itself, unlike a test of the suite
            assert silences[-1] < STANDBYS_TURN + 1 + OPENING, results
        stayed = sum(result["left"] == [result["home"]] for result in results)
        middle = silences[len(silences) // 2]
        rows.append(f"| {text} | {len(results)} of {TIMES} | {stayed} | {middle} s | {silences[-1]} s |")
    write_section(
        "standoff",
        f"{dt.datetime.now(dt.UTC).date()}, {commit()}. Machine: {machine()}.\n"
        f"The standby's turn took {STANDBYS_TURN:g} s, the primary's {PRIMARYS_TURN:g} s.\n\n"
        "| what happened | one host was left, and served | its own one | users had no answer for (median) | longest |\n"
        "|---|---|---:|---:|---:|\n" + "\n".join(rows) + "\n",
    )
