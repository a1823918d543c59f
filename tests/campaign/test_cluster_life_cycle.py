"""The commands of docs/guide/cluster.md, against real agents with an embedded guest that starts in a pair."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest

from checkpointd.cluster.membership import Membership
from checkpointd.cluster.store import read_copy
from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from tests.support.harness.processes import until

pytestmark = pytest.mark.campaign


def roles(host: ClusterHost) -> tuple[str, str, str | None]:
    (guest,) = host.cluster_status()["guests"]
    return guest["state"], guest["host"], guest["standby"]


def protect_in_pair(alpha: ClusterHost, beta: ClusterHost) -> None:
    """Protect `web` with a primary of a pair, check that the cluster refuses the guest, and stop that primary."""
    beta.wait_for(lambda cluster: all(host["reachable"] for host in cluster["hosts"]), "both hosts")
    state = read_copy(Membership.require(beta.state_dir))
    assert state
    hosts = {host.name: host for host in state.hosts.values()}
    alpha.run("keys", "trust", "127.0.0.1", hosts["beta"].key)
    beta.run("keys", "trust", "alpha", hosts["alpha"].key)
    secondary = f"127.0.0.1:{hosts['beta'].control_port}:{hosts['beta'].bulk_port}"
    primary = alpha.start("pair", "primary", "web", "--namespace=alpha", "--no-metrics", "--secondary", secondary)
    until(lambda: "Primary:        protected" in alpha.call("status", "web").stdout, "protection in a pair")
    done = alpha.call("protect", "web")
    assert (done.returncode, "outside the cluster" in done.stdout) == (1, True)
    primary.process.terminate()
    assert primary.process.wait() == 0


def test_life_cycle_of_manual_needs_no_command_after_failure() -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as path, ClusterRig(Path(path), ("alpha", "beta"), members=1) as rig:
        alpha, beta = rig.hosts.values()
        alpha.create_guest("web", "--memory", "16MiB", "--disk", "16MiB")
        protect_in_pair(alpha, beta)
        assert beta.run("protect", "web").endswith("web is protected by beta.\n")
        assert "fence" not in alpha.run("check", "web")

        alpha.power_off()
        until(lambda: roles(beta) == ("unprotected", "beta", None), "the failover")
        cause = "Failed over. No other host is ready to be the standby."
        until(lambda: cause in beta.call("status").stdout, "the cause in the status")
        alpha.power_on()
        beta.run("status", "--wait", "protected")
        assert "web: Running again after" in alpha.run("history", "web")

        assert "web now runs on alpha (resumed in" in beta.run("switchover", "web")
        assert "alpha is empty." in alpha.run("drain", "alpha")
        alpha.run("undrain", "alpha", "--wait")
        alpha.run("protect", "web", "--interval", "50ms")
        assert alpha.cluster_status()["guests"][0]["primary"]["interval_ns"] == 50_000_000

        beta.run("guest", "destroy", "web", "--namespace", "beta")
        until(lambda: roles(alpha) == ("stopped", "beta", "alpha"), "the guest to stop")
        alpha.run("start", "web")
        assert roles(alpha) == ("protected", "beta", "alpha")

        assert "Removed on alpha" in alpha.run("unprotect", "web", "--purge")
        assert alpha.run("protect", "web").endswith("web is protected by alpha.\n")
