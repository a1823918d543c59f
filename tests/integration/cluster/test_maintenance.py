"""Reboots and a drain with real daemons. tests/campaign/test_rolling_reboot.py has more guests, and slow syncs."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.harness.processes import until
from tests.support.oracles.durability import KEYS
from tests.support.rigs.maintenance import TIMEOUTS, MaintainedCluster
from tests.support.rigs.namespace_cluster import in_box

SHORT_GRACE = "from checkpointd.cluster.machine import limits; limits.PEER_GRACE //= 20"  # for an absent host


@pytest.mark.slow
@in_box()
def test_guest_keeps_running_through_a_drain_and_the_reboots_of_both_its_hosts(short_tmp_path: Path) -> None:
    with MaintainedCluster(short_tmp_path) as cluster:
        alpha, beta, gamma = cluster.hosts
        cluster.add_guest(alpha, "--standby", "beta")
        assert "g0 is protected by gamma." in beta.run("drain", "beta")
        events = beta.run("history", "g0")
        assert events.index("The learner gamma has caught up") < events.index("alpha continues without beta")

        beta.run("undrain", "beta")
        for host in (gamma, alpha):
            cluster.shut_down(host)
            cluster.boot(host)
        cluster.assert_undisturbed()


@pytest.mark.slow
@in_box()
def test_poweroff_of_all_hosts_shuts_the_guest_down_and_it_boots_again(short_tmp_path: Path) -> None:
    with MaintainedCluster(short_tmp_path) as cluster:
        guest = cluster.add_guest(cluster.hosts[0])
        guest.wait_served()
        cluster.power_down(*cluster.hosts)
        for host in cluster.hosts:
            cluster.boot(host)
        assert (cluster.settle(), cluster.violations(), cluster.boots(guest)) == ([], [], 2)


@pytest.mark.slow
@pytest.mark.parametrize("quorum", [True, False], ids=["quorum", "no-quorum"])
@in_box()
def test_standby_that_alone_returns_from_a_poweroff_boots_with_every_write(
    short_tmp_path: Path, *, quorum: bool
) -> None:
    timeouts = TIMEOUTS.replace("timeout-factor = 2", "")  # a returning host waits until its old heartbeat expires
    with MaintainedCluster(short_tmp_path, 2, timeouts) as cluster:
        alpha, beta = cluster.hosts
        guest = cluster.add_guest(alpha)
        guest.wait_served()
        if not quorum:
            cluster.etcd.kill(0)
        cluster.power_down(alpha, beta)
        if not quorum:
            cluster.etcd.restart(0)
        (short_tmp_path / "sitecustomize.py").write_text(SHORT_GRACE)
        beta.environment["PYTHONPATH"] = str(short_tmp_path)
        cluster.boot(beta)
        until(lambda: cluster.boots(guest) > 1, "the boot")
        for _ in range(KEYS):  # the client checks each key when it next writes to it
            guest.wait_served()
        assert (cluster.violations(), [host for _, host in cluster.boot_times(guest)]) == ([], ["alpha", "beta"])
