"""The primary and secondary hosts lose contact. One fences the other with fence_ipmilan, and serves the guest.

    deploy/test --campaign tests/campaign/test_partition.py

runs each scenario ten times, and writes the result to the campaign report.
"""

from __future__ import annotations

import datetime as dt
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support import ROOT, timeouts
from tests.support.chaos.operators.machines import unsupported_reason
from tests.support.clock import IN_REAL_TIME
from tests.support.docs.report import commit, machine, write_section
from tests.support.rigs.bmc import missing_program

SCENARIOS = {
    "plug": "the secondary host loses power",
    "freeze": "all processes of the secondary host are frozen",
    "link": "the replication link is cut",
    "switch": "the same, and both BMCs fail until after the delay",
}
TIMES = 10  # in the campaign
DELAY = 10  # s; the default of --fence-delay
FENCE_TIME = 5.0  # s for the peer timeout, the fence and the guest's next reply


@pytest.fixture(autouse=True)
def _require_namespaces() -> None:
    if reason := unsupported_reason() or missing_program():
        pytest.skip(reason)


def run(directory: Path, scenario: str, times: int, delay: float, *options: str) -> list[dict[str, Any]]:
    """Run a scenario several times in new namespaces, and check each result."""
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "tests.support.chaos.partition",
            str(directory / "s"),
            scenario,
            f"--times={times}",
            f"--delay={delay}",
            *options,
        ],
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
    if scenario in ("plug", "freeze"):
        assert result["left"] == [result["home"]], result
        assert result["same_engine"], "the primary was restarted"
    elif scenario == "link":
        assert len(result["left"]) == 1, result
        assert result["left"] != [result["home"]], "the primary did not wait"
    else:  # both hosts retry, so both may be powered off
        assert len(result["left"]) <= 1, result


# The delay is long where the secondary must win, even on a busy machine, and short where the test waits for it.
@pytest.mark.slow
@pytest.mark.parametrize(("scenario", "delay"), [("freeze", 0.1), ("link", 600)])
@pytest.mark.expiring(*timeouts.ALL)  # hosts freeze, and links drop packets
def test_partition_leaves_one_host_that_serves_the_guest(
    tmp_path_factory: pytest.TempPathFactory, scenario: str, delay: float
) -> None:
    (result,) = run(tmp_path_factory.mktemp("s"), scenario, 1, delay, f"--peer-timeout={IN_REAL_TIME}")
    assert result["home"] == "a"


@pytest.mark.campaign
def test_partition_repeated_ten_times_never_leaves_two_copies(tmp_path_factory: pytest.TempPathFactory) -> None:
    rows = []
    for scenario, text in SCENARIOS.items():
        results = run(tmp_path_factory.mktemp("s"), scenario, TIMES, DELAY)
        outages = sorted(result["outage_s"] for result in results if result["left"])
        if scenario in ("plug", "freeze"):  # timing is checked only here, where no other tests load the machine
            assert outages[-1] < DELAY + FENCE_TIME, results
        stayed = sum(result["left"] == [result["home"]] for result in results)
        times = f"{outages[len(outages) // 2]} s | {outages[-1]} s" if outages else "|"
        rows.append(f"| {text} | {TIMES} | {stayed} | {len(outages) - stayed} | {TIMES - len(outages)} | {times} |")
    write_section(
        "partition",
        f"{dt.datetime.now(dt.UTC).date()}, {commit()}. Machine: {machine()}.\n\n"
        "| scenario | runs | primary left | secondary left | both off | median outage | longest outage |\n"
        "|---|---:|---:|---:|---:|---:|---:|\n" + "\n".join(rows) + "\n",
    )
