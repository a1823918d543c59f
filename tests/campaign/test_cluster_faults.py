"""Three hosts with six guests recover from overlapping faults (tests/support/chaos/cluster_campaign.py).

The log of the faults and the hosts' logs are kept in /tmp after a violation.
"""

from __future__ import annotations

import math
import statistics
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.campaign.runs import Run
from tests.support.chaos.cluster_campaign import Result
from tests.support.harness.prerequisites import missing, skip_if
from tests.support.rigs.machines import unsupported_reason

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
    faults = math.ceil(run.options.count / run.options.seeds) or math.inf
    return Result(**run.module("tests.support.chaos.cluster_campaign", f"--seed={seed}", f"--faults={faults}"))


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
