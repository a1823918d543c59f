"""Three hosts with six guests go through the maintenance of docs/guide/cluster.md, with slow syncs.

    deploy/test --campaign tests/campaign/test_rolling_reboot.py

writes each guest's unprotected time to the campaign report.
"""

from __future__ import annotations

import datetime as dt
import itertools
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.docs.report import commit, machine, write_section
from tests.support.rigs.maintenance import MaintainedCluster
from tests.support.rigs.namespace_cluster import in_box

SYNC_RATE, DATA = "1MiB", "32MiB"  # a full copy of one disk takes 32 s
INTERVAL = "--interval=1s"  # three hosts share the CPUs of one machine
DISKS = ("2TiB", *["64MiB"] * 5)


@contextmanager
def measured(cluster: MaintainedCluster, procedure: str, rows: list[str]) -> Iterator[None]:
    """Check the guests after the block, and add its row to `rows` and to the report."""
    began = time.time()
    for guest in cluster.guests:
        guest.client.longest_wait = 0.0
    yield
    cluster.assert_undisturbed()
    periods = [cluster.unprotected_periods(guest, began) for guest in cluster.guests]
    cells = " | ".join(f"{sum(each):.0f} ({max(each, default=0):.0f})" for each in periods)
    wait = max(guest.client.longest_wait for guest in cluster.guests)
    rows.append(f"| {procedure} | {time.time() - began:.0f} | {cells} | {wait:.1f} | {os.getloadavg()[1]:.0f} |\n")
    heads = [
        "procedure",
        "duration",
        *(each.name for each in cluster.guests),
        "longest wait of a client",
        "load average",
    ]
    replies = sum(guest.client.answered for guest in cluster.guests)
    write_section(
        "rolling-reboot",
        f"{dt.datetime.now(dt.UTC).date()}, {commit()}, {replies:,} replies checked. Machine: {machine()}.\n\n"
        f"| {' | '.join(heads)} |\n{'|---' * len(heads)}|\n{''.join(rows)}",
    )


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_rolling_reboot_serves_every_client_and_loses_no_memory(short_tmp_path: Path) -> None:
    rows: list[str] = []
    with MaintainedCluster(short_tmp_path) as cluster:
        for (owner, standby), size in zip(itertools.permutations(cluster.hosts, 2), DISKS, strict=True):
            cluster.add_guest(
                owner, "--standby", standby.name, "--no-wait", INTERVAL, disk=("--disk", size, "--disk-data", DATA)
            )
        cluster.assert_undisturbed()
        cluster.limit_syncs(SYNC_RATE)

        with measured(cluster, "`reboot` of each host", rows):
            for host in cluster.hosts:
                cluster.shut_down(host)
                cluster.boot(host)
                cluster.run(host, "status", "--wait", "protected")
        with measured(cluster, "`drain`, `reboot` and `undrain` of alpha", rows):
            alpha = cluster.hosts[0]
            cluster.run(alpha, "drain", "alpha")
            cluster.shut_down(alpha)
            cluster.boot(alpha)
            cluster.run(alpha, "undrain", "alpha", "--wait")
        with measured(cluster, "`reboot` of each, without waiting for protection", rows):
            for host in reversed(cluster.hosts):
                cluster.shut_down(host)
                cluster.boot(host)
