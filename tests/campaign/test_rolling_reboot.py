"""Three hosts with six guests go through the maintenance of docs/guide/cluster.md, with slow syncs."""

from __future__ import annotations

import itertools
import time
from pathlib import Path

import pytest

from tests.campaign.runs import Run
from tests.support.docs.tables import quantity, span, table
from tests.support.rigs.maintenance import MaintainedCluster
from tests.support.rigs.namespace_cluster import in_box

SYNC_RATE, DATA = "1MiB", "32MiB"  # a full copy of one disk takes 32 s
INTERVAL = "--interval=1s"  # three hosts share the CPUs of one machine
DISKS = ("2TiB", *["64MiB"] * 5)
# For each host. One can hold all six disks, and the input log of each guest is as large as its data: about 450 MiB.
VOLUMES = "1g"


def reboot_each(cluster: MaintainedCluster) -> None:
    for host in cluster.hosts:
        cluster.shut_down(host)
        cluster.boot(host)
        host.run("status", "--wait", "protected")


def drain_and_reboot(cluster: MaintainedCluster) -> None:
    alpha = cluster.hosts[0]
    alpha.run("drain", "alpha")
    cluster.shut_down(alpha)
    cluster.boot(alpha)
    alpha.run("undrain", "alpha", "--wait")


def reboot_without_waiting(cluster: MaintainedCluster) -> None:
    for host in reversed(cluster.hosts):
        cluster.shut_down(host)
        cluster.boot(host)


PROCEDURES = {
    "`reboot` of each host": reboot_each,
    "`drain`, `reboot` and `undrain` of alpha": drain_and_reboot,
    "`reboot` of each, without waiting for protection": reboot_without_waiting,
}


def measure(cluster: MaintainedCluster, procedure: str) -> list[str]:
    """Run a procedure, check the guests, and return its row of the report."""
    began = time.time()
    for guest in cluster.guests:
        guest.client.longest_wait = 0.0
    PROCEDURES[procedure](cluster)
    cluster.assert_undisturbed()
    periods = [cluster.unprotected_periods(guest, began) for guest in cluster.guests]
    totals, longest = [sum(each) for each in periods], max(max(each, default=0) for each in periods)
    wait = max(guest.client.longest_wait for guest in cluster.guests)
    return [
        procedure,
        quantity(time.time() - began, "s"),
        span(totals, "s"),
        quantity(longest, "s"),
        quantity(wait, "s"),
    ]


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_rolling_reboot_serves_every_client_and_loses_no_memory(short_tmp_path: Path) -> None:
    with Run("rolling-reboot") as run, MaintainedCluster(short_tmp_path) as cluster:
        for host in cluster.hosts:
            host.resize_volumes(VOLUMES)
        for (owner, standby), size in zip(itertools.permutations(cluster.hosts, 2), DISKS, strict=True):
            cluster.add_guest(
                owner, "--standby", standby.name, "--no-wait", INTERVAL, disk=("--disk", size, "--disk-data", DATA)
            )
        cluster.assert_undisturbed()
        cluster.limit_syncs(SYNC_RATE)

        heads = ["procedure", "duration", "a guest's time unprotected", "longest period", "longest wait of a client"]
        rows = []
        for procedure in run.rounds(PROCEDURES):
            rows.append(measure(cluster, procedure))
            run.details = table(heads, rows)
        run.counts["Rounds"].update({"passed": len(rows), "not run": len(PROCEDURES) - len(rows)})
        run.counts["Checked"]["replies"] = sum(guest.client.answered for guest in cluster.guests)
