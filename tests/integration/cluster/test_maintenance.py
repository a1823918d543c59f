"""Reboots and a drain with real daemons. tests/campaign/test_rolling_reboot.py has more guests, and slow syncs."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.rigs.maintenance import MaintainedCluster
from tests.support.rigs.namespace_cluster import in_box


@pytest.mark.slow
@in_box()
def test_reboots_copy_no_disk_and_a_drain_copies_it_to_a_learner(short_tmp_path: Path) -> None:
    with MaintainedCluster(short_tmp_path) as cluster:
        alpha, beta, gamma = cluster.hosts
        guest = cluster.add_guest(alpha, "--standby", "beta", disk=("--disk", "2TiB", "--disk-data", "24MiB"))
        for host in (beta, alpha):
            cluster.shut_down(host)
            cluster.boot(host)
        gamma.wait_guest("g0", state="protected", host="beta", standby="alpha")
        assert cluster.copies(guest) == {"alpha", "beta"}

        assert "g0 is protected by gamma." in cluster.run(gamma, "drain", "alpha")
        events = cluster.run(gamma, "history", "g0")
        assert events.index("The learner gamma has caught up") < events.rindex("beta continues without alpha")
        cluster.run(gamma, "switchover", "g0")
        cluster.assert_undisturbed()
