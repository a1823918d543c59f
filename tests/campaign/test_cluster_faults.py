"""Three hosts with six guests recover from overlapping faults (tests/support/chaos/cluster_campaign.py).

The log of the faults and the hosts' logs are kept in /tmp after a violation.
"""

from __future__ import annotations

import json
import math
import shutil
import statistics
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.campaign.runs import CLEAN_ENVIRONMENT, Run
from tests.support.chaos.cluster_campaign import Result
from tests.support.harness.prerequisites import missing, skip_if
from tests.support.rigs.machines import WITH_PARENT, unsupported_reason

# The number of faults after which each of these must have occurred, also on a busy machine: by line of the report.
DUE_AFTER = {
    ("Terms, by cause", "failover"): 100,
    ("Guests served by the only host that had returned", "their owner"): 200,
    ("Guests served by the only host that had returned", "their standby"): 200,
    ("Volumes restored after a crash", "owner"): 200,
    ("Volumes restored after a crash", "former owner"): 200,
    ("Volumes restored after a crash", "standby"): 200,
    ("`switchover` commands", "completed"): 200,
}


def run_seed(run: Run, seed: int) -> Result:
    directory = Path(tempfile.mkdtemp(prefix="cluster", dir="/tmp"))  # it must outlast deploy/test
    faults = math.ceil(run.options.count / run.options.seeds) or math.inf
    options = str(directory), f"--seed={seed}", f"--faults={faults}", f"--minutes={run.options.minutes}"
    command = [*WITH_PARENT, sys.executable, "-m", "tests.support.chaos.cluster_campaign", *options]
    with (directory / "faults.log").open("w") as log:
        done = subprocess.run(command, env=CLEAN_ENVIRONMENT, stdout=subprocess.PIPE, stderr=log, check=False)
    if done.returncode:
        result = Result(violations=[(directory / "faults.log").read_text()[-4000:]])
    else:
        result = Result(**json.loads(done.stdout))
    if result.violations:
        run.violations.append("\n".join([f"seed {seed}, with its logs in {directory}:", *result.violations]))
    else:
        shutil.rmtree(directory)
    return result


@pytest.mark.campaign
def test_cluster_under_random_faults_loses_nothing_and_protects_every_guest() -> None:
    skip_if(unsupported_reason() or missing("etcd", "etcdctl"))
    with Run("cluster") as run, ThreadPoolExecutor(run.options.seeds) as pool:
        results = list(pool.map(lambda seed: run_seed(run, seed), run.seeds()))
        for result in results:
            for line, counts in result.counts.items():
                run.counts[line].update(counts)
        total = run.counts["Faults"]["in all"] = run.counts["Faults"].total()
        if recoveries := [seconds for result in results for seconds in result.recoveries]:
            run.counts["Seconds until all guests were protected"].update(
                median=round(statistics.median(recoveries)), maximum=round(max(recoveries))
            )
        run.require_count(total)
        absent = (key for key, due in DUE_AFTER.items() if total >= due and not run.counts[key[0]][key[1]])
        run.violations += (f"none in {total} faults: {line}: {name}" for line, name in absent)
