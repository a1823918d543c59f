"""Reboots and a drain with real daemons. tests/campaign/test_rolling_reboot.py has more guests, and slow syncs."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.rigs.maintenance import MaintainedCluster
from tests.support.rigs.namespace_cluster import in_box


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
