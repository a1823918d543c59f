"""Three hosts with six guests recover from overlapping faults without an operator (tests/support/chaos/cluster.py)."""

from __future__ import annotations

import itertools
import random
import statistics
import time

import pytest

from tests.campaign.runs import Run
from tests.support.chaos.cluster import COMMANDS, OUTCOMES, Faults, outcome_of, run_round
from tests.support.rigs.namespace_cluster import HOSTS, Cluster, in_box

GUESTS = 6
COLO_GUESTS = (3, 4)  # their numbers; the others are in Remus mode
ROUND = 25  # faults between two checks that all guests become protected
# The number of faults after which each cause of a term must have occurred, also on a busy machine.
DUE_AFTER = {"failover": 100, "boot": 100, "switchover": 1000}


def count_results(run: Run, cluster: Cluster) -> None:
    for name in COMMANDS:
        counts = run.counts[f"`{name}` commands"]
        counts.update(dict.fromkeys(OUTCOMES, 0))
        for host in cluster.hosts:
            counts.update(outcome_of(each.code, each.text()) for each in host.history if each.name == name)
    for guest in cluster.guests:
        run.counts["Checked"].update({"replies": guest.client.answered, "disk writes": guest.client.checker.saved})
    for uuid, records in cluster.records().items():
        run.counts["Terms, by cause"].update(record.cause for record in records)
        if (terms := [record.term for record in records]) != list(range(1, len(terms) + 1)):
            run.violations.append(f"the terms of {uuid} are not consecutive: {terms}")


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_cluster_under_random_faults_loses_nothing_and_protects_every_guest(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    members = ("etcd0", "etcd1", "etcd2")
    with Run("cluster") as run, Cluster(tmp_path_factory.mktemp("c"), len(HOSTS), members=members) as cluster:
        for number in range(GUESTS):
            fixed = ("--interval", "100ms") if (run.options.seed + number) % 3 == 0 else ()
            mode = "colo" if number in COLO_GUESTS else "remus"
            cluster.add_guest(cluster.hosts[number % len(HOSTS)], "--mode", mode, *fixed)
        assert cluster.settle() == []
        rng, applied, recoveries = random.Random(run.options.seed), run.counts["Faults"], []
        faults = Faults(cluster, rng)
        for number in run.rounds(itertools.count(1)):
            run_round(faults, rng, ROUND, applied)
            ended = time.monotonic()
            run.record(number, cluster.settle() + cluster.violations())
            recoveries.append(time.monotonic() - ended)
            if run.violations:
                break
        total = applied["in all"] = applied.total()
        run.counts["Seconds until all guests were protected"].update(
            median=round(statistics.median(recoveries)), maximum=round(max(recoveries))
        )
        count_results(run, cluster)
        assert run.counts["Terms, by cause"].keys() >= {cause for cause, due in DUE_AFTER.items() if total >= due}
