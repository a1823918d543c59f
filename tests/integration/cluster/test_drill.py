"""A drill in a cluster of real agents."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest

from deploy.demos.cluster_rig import ClusterRig
from tests.support.harness.processes import until
from tests.support.rigs.cluster_clocks import use_skipping_clocks


@pytest.mark.slow
def test_any_host_starts_a_drill_and_only_the_standby_a_probe(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_skipping_clocks(tmp_path, monkeypatch)
    with tempfile.TemporaryDirectory(dir="/tmp") as path, ClusterRig(Path(path), members=1) as rig:
        alpha, beta, gamma = rig.hosts.values()
        alpha.create_guest("web", "--memory", "8MiB", "--disk", "2TiB", "--disk-data", "2MiB")
        alpha.run("protect", "web", "--standby", "beta")
        assert "has passed" in gamma.run("drill", "web", "--buffer", "8MiB")
        assert "passed at" in alpha.run("status", "web")
        until(lambda: "has passed" in alpha.run("history", "web"), "the drill in the history")

        marker = tmp_path / "probed"
        arguments = "drill", "web", "--probe", f"touch {marker}"
        refused = alpha.start("drill", *arguments)
        assert (refused.wait() != 0, "beta" in refused.tail(), marker.exists()) == (True, True, False)
        beta.run(*arguments)
        assert marker.exists()
