"""With real agents and clocks: the hold-down of a yield, the operator's way around it, and a host's only disk."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.processes import until
from tests.support.rigs.namespace_cluster import Cluster, in_box


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_held_down_guest_moves_on_request_without_etcd(short_tmp_path: Path) -> None:
    with Cluster(short_tmp_path, hosts=2, join=lambda host: ("--address", host.link)) as cluster:
        a, b = cluster.hosts
        guest = cluster.add_guest(a)
        assert not cluster.settle()
        repair = a.pull_cable("users")
        guest.wait_served()
        repair()
        b.wait_guest("g0", state="protected", host=b.name)

        repair = b.pull_cable("users")
        until(lambda: "--hold-down" in str(b.cluster_status()), "the hold-down")
        assert "was handed over" in cluster.run(b, "switchover", "g0")
        guest.wait_served()
        repair()
        a.wait_guest("g0", state="protected", host=a.name)


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_guest_leaves_a_host_whose_only_disk_hangs(short_tmp_path: Path) -> None:
    with Cluster(short_tmp_path, hosts=2) as cluster:
        a, b = cluster.hosts
        guest = cluster.add_guest(a)
        assert not cluster.settle()
        a.volume_storage.hang()
        a.state_storage.hang()
        b.wait_guest("g0", host=b.name)
        guest.wait_served()
        a.volume_storage.repair()
        a.state_storage.repair()
        assert not cluster.settle()
        assert "unfit" in cluster.run(b, "history", "g0")
        assert (cluster.violations(), cluster.boots(guest)) == ([], 1)
