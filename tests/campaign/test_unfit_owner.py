"""With real agents and clocks: the hold-down of a yield, the operator's way around it, and failing disks."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from checkpointd.cluster.agent.heartbeat import LEASE_TTL
from tests.support.harness.processes import until
from tests.support.rigs.namespace_cluster import Cluster, Host, in_box


def has_logged(host: Host, text: str) -> bool:
    return any(text in path.read_text(errors="replace") for path in (host.directory / "logs").glob("*.log"))


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_hold_down_delays_neither_a_guest_that_cannot_serve_nor_a_switchover(short_tmp_path: Path) -> None:
    with Cluster(short_tmp_path, hosts=2, join=lambda host: ("--address", host.link)) as cluster:
        a, b = cluster.hosts
        guest = cluster.add_guest(a, disk=())  # a disk fails with its change log, which is in the state directory
        assert not cluster.settle()
        for owner, standby in ((a, b), (b, a)):
            repair = owner.pull_cable("users")  # it loses etcd too
            standby.wait_guest("g0", host=standby.name)
            repair()
            assert not cluster.settle()

        a.state_storage.fail()
        until(lambda: "--hold-down" in str(a.cluster_status()), "the hold-down")
        a.run("switchover", "g0")
        b.wait_guest("g0", host=b.name)
        a.state_storage.repair()
        assert not cluster.settle()
        assert (cluster.violations(), cluster.boots(guest)) == ([], 1)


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
        repair = cluster.cut((a.link, b.link))  # only etcd shows that the host is alive
        time.sleep(2 * LEASE_TTL)
        assert all(host["up"] for host in b.cluster_status()["hosts"])
        repair()
        a.volume_storage.repair()
        a.state_storage.repair()
        assert not cluster.settle()
        assert "unfit" in b.run("history", "g0")
        assert (cluster.violations(), cluster.boots(guest)) == ([], 1)


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_state_directories_that_fail_together_move_the_guest_once_one_is_repaired(short_tmp_path: Path) -> None:
    with Cluster(short_tmp_path, hosts=2) as cluster:
        a, b = cluster.hosts
        guest = cluster.add_guest(a, disk=())  # a write to the standby's journal would invalidate the replica
        assert not cluster.settle()
        b.state_storage.fail()
        a.state_storage.fail()
        until(lambda: "unfit too" in str(a.cluster_status()), "both faults")
        b.state_storage.repair()
        b.wait_guest("g0", host=b.name)
        a.state_storage.repair()
        assert not cluster.settle()
        assert (cluster.violations(), cluster.boots(guest)) == ([], 1)


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_resync_while_the_change_log_is_unreadable_reports_no_split_brain(short_tmp_path: Path) -> None:
    with Cluster(short_tmp_path, hosts=2) as cluster:
        a, b = cluster.hosts
        guest = cluster.add_guest(a)
        assert not cluster.settle()
        cluster.etcd.kill(0)  # so that the standby is not removed
        b.state_storage.fail()
        until(lambda: has_logged(b, "-> invalidated"), "the failed write to the journal")
        a.state_storage.fail()
        b.state_storage.repair()
        until(lambda: has_logged(a, "Cannot read the change log"), "the request for checksums")
        a.state_storage.repair()
        cluster.etcd.start()
        assert not cluster.settle()
        guest.wait_served()
        assert (cluster.violations(), cluster.boots(guest)) == ([], 1)


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_owner_with_a_full_state_directory_yields_for_its_failed_volume(short_tmp_path: Path) -> None:
    with Cluster(short_tmp_path, hosts=2) as cluster:
        a, b = cluster.hosts
        guest = cluster.add_guest(a)
        assert not cluster.settle()
        a.state_storage.fill()
        a.volume_storage.fail()
        b.wait_guest("g0", host=b.name)
        guest.wait_served()
        a.state_storage.repair()
        a.volume_storage.repair()
        assert not cluster.settle()
        assert (cluster.violations(), cluster.boots(guest)) == ([], 1)


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_owner_without_a_cable_yields_to_the_successor_of_a_hung_standby(short_tmp_path: Path) -> None:
    with Cluster(short_tmp_path, hosts=3) as cluster:
        a, *others = cluster.hosts
        guest = cluster.add_guest(a)
        assert not cluster.settle()
        name = a.wait_guest("g0", state="protected")["standby"]
        spare, standby = sorted(others, key=lambda host: host.name == name)
        standby.state_storage.hang()
        a.wait_guest("g0", state="protected", standby=spare.name)
        repair = a.pull_cable("users")  # only now, because etcd is on that network
        spare.wait_guest("g0", host=spare.name)
        guest.wait_served()
        repair()
        standby.state_storage.repair()
        assert not cluster.settle()
        assert (cluster.violations(), cluster.boots(guest)) == ([], 1)


@pytest.mark.campaign
@in_box(TEST_TIMEOUTS="product")
def test_owner_that_loses_its_standby_and_its_state_directory_continues_after_the_repair(short_tmp_path: Path) -> None:
    with Cluster(short_tmp_path, hosts=2) as cluster:
        a, b = cluster.hosts
        guest = cluster.add_guest(a)
        assert not cluster.settle()
        a.state_storage.hang()
        b.power_off()
        until(lambda: "state-directory-failed" in a.call("status")[1], "the cause")
        a.state_storage.repair()
        guest.wait_served()
        assert (cluster.violations(), cluster.boots(guest)) == ([], 1)
