"""A cluster recovers from overlapping faults without an operator (tests/support/chaos/cluster.py).

    deploy/test --campaign tests/campaign/test_cluster_faults.py

applies 1,000 faults, and writes the result to the campaign report.
"""

from __future__ import annotations

import datetime as dt
import json
import statistics
import subprocess
import sys
from typing import Any

import pytest

from tests.support import ROOT
from tests.support.chaos.operators.machines import unsupported_reason
from tests.support.docs.report import commit, machine, write_section

FAULTS = 1000
SEED = 1


def report(result: dict[str, Any]) -> str:
    def row(counts: dict[str, int]) -> str:
        return ", ".join(f"{name.replace('_', ' ')} {count}" for name, count in sorted(counts.items()))

    recovery = result["recovery_s"]
    return (
        f"{dt.datetime.now(dt.UTC).date()}, {commit()}, seed {result['seed']}, {result['minutes']:.0f} minutes. "
        f"Machine: {machine()}.\n\n| | |\n|---|---|\n"
        f"| faults | {sum(result['faults'].values()):,}: {row(result['faults'])} |\n"
        f"| terms, by cause | {row(result['terms'])} |\n"
        f"| replies checked | {result['replies']:,}, of which {result['disk_writes']:,} acknowledge a disk write |\n"
        f"| until all guests were protected, after each of {len(recovery)} rounds | median "
        f"{statistics.median(recovery):.0f} s, at most {max(recovery):.0f} s |\n"
        f"| violations | {len(result['violations'])} |\n"
    )


@pytest.mark.campaign
def test_cluster_under_random_faults_loses_nothing_and_protects_every_guest(
    tmp_path_factory: pytest.TempPathFactory, capsys: pytest.CaptureFixture[str], pytestconfig: pytest.Config
) -> None:
    if reason := unsupported_reason():
        pytest.skip(reason)
    faults = FAULTS // pytestconfig.getoption("--one-in", 1)
    directory = tmp_path_factory.mktemp("c") / "c"
    done = subprocess.run(
        [sys.executable, "-m", "tests.support.chaos.cluster", str(directory), f"--faults={faults}", f"--seed={SEED}"],
        env={"PYTHONPATH": str(ROOT), "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-4000:]
    result = json.loads(done.stdout)
    with capsys.disabled():
        sys.stdout.write(done.stdout)
    if faults == FAULTS:
        write_section("cluster", report(result))
    assert result["violations"] == [], done.stderr[-4000:]
    assert sum(result["faults"].values()) == faults
    assert result["terms"].keys() >= {"failover", "boot"}
    assert "switchover" in result["terms"] or faults < FAULTS  # on a busy machine, one completes in about 50 faults
