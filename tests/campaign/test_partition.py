"""The primary and secondary hosts lose contact. Without an operator, exactly one survives and serves the guest.

    deploy/test --campaign tests/campaign/test_partition.py

runs each scenario ten times, and writes the result to the campaign report.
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
from tests.support.chaos.operators.machines import unsupported_reason
from tests.support.chaos.partition import PRIMARY_WINDOW, SECONDARY_WINDOW
from tests.support.docs.report import commit, machine, write_section

SCENARIOS = {
    "plug": "the secondary host loses power",
    "freeze": "all processes of the secondary host are frozen",
    "link": "the replication link is cut for longer than both fencing windows",
    "switch": "the same, and the power switch is temporarily unreachable",
}
TIMES = 10  # in the campaign
REPLY_DELAY = 2.0  # s from fencing to the guest's next reply, on a busy machine


@pytest.fixture(autouse=True)
def _require_namespaces() -> None:
    if reason := unsupported_reason():
        pytest.skip(reason)


def run(directory: Path, scenario: str, times: int) -> list[dict[str, Any]]:
    """Run a scenario several times in new namespaces, and check each result."""
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.chaos.partition", str(directory / "s"), scenario, "--times", str(times)],
        env={"PYTHONPATH": str(ROOT), "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-4000:]
    result = json.loads(done.stdout)
    assert result["violations"] == []
    for one in result["results"]:
        check(scenario, one)
    found: list[dict[str, Any]] = result["results"]
    return found


def check(scenario: str, result: dict[str, Any]) -> None:
    assert len(result["left"]) == 1, result
    if scenario in ("plug", "freeze"):
        assert result["left"] == [result["home"]], result
        assert result["same_engine"], "the primary was restarted"
    for (at, whom), (then, other) in pairwise(result["asked"]):
        assert whom == other or then - at > FENCE_TIMEOUT, f"the hosts could have fenced each other: {result}"


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_partition_leaves_one_host_that_serves_the_guest(
    tmp_path_factory: pytest.TempPathFactory, scenario: str
) -> None:
    (result,) = run(tmp_path_factory.mktemp("s"), scenario, 1)
    assert result["home"] == "a"


@pytest.mark.campaign
def test_partition_repeated_ten_times_always_leaves_one_host(tmp_path_factory: pytest.TempPathFactory) -> None:
    rows = []
    for scenario, text in SCENARIOS.items():
        results = run(tmp_path_factory.mktemp("s"), scenario, TIMES)
        outages = sorted(result["outage_s"] for result in results)
        if scenario in ("plug", "freeze"):  # timing is checked only here, where no other tests load the machine
            assert outages[-1] < SECONDARY_WINDOW + 1 + REPLY_DELAY, results
        stayed = sum(result["left"] == [result["home"]] for result in results)
        middle = outages[len(outages) // 2]
        rows.append(f"| {text} | {len(results)} of {TIMES} | {stayed} | {middle} s | {outages[-1]} s |")
    write_section(
        "partition",
        f"{dt.datetime.now(dt.UTC).date()}, {commit()}. Machine: {machine()}.\n"
        f"The secondary's fencing window was {SECONDARY_WINDOW:g} s, the primary's {PRIMARY_WINDOW:g} s.\n\n"
        "| scenario | one host survived and served | the primary survived | median outage | longest outage |\n"
        "|---|---|---:|---:|---:|\n" + "\n".join(rows) + "\n",
    )
