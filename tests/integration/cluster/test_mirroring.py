"""A guest in --mode disks in a cluster of real agents."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import closing
from functools import partialmethod
from pathlib import Path

import pytest

from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.rig import COMMAND_LIMIT
from tests.support.rigs.cluster_clocks import time_out_owner, use_skipping_clocks

pytestmark = pytest.mark.slow

# Run at the start of each process. An embedded guest then resembles a PV guest, whose memory cannot be replicated.
WITHOUT_CHECKPOINTS = """
from checkpointd.hypervisor.embedded.domain import EmbeddedDomain
from checkpointd.util.problem import Problem
EmbeddedDomain.memory_problem = Problem("unknown-guest-type", "Its type has no checkpoints.")
"""


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    use_skipping_clocks(tmp_path, monkeypatch)
    with tempfile.TemporaryDirectory(dir="/tmp") as path:
        yield Path(path)


def mirror(host: ClusterHost) -> UdpTransport:
    """Start the guest on `host`, mirror it to beta, and return a transport to it."""
    info = host.create_guest("web", "--memory", "8MiB", "--disk", "2MiB")
    assert "web is mirrored by beta." in host.run("protect", "web", "--standby", "beta", "--mode", "disks")
    return UdpTransport(str(info.config["address"]))


def write_keys(transport: UdpTransport) -> KvClient:
    """Write one key to the guest's disk, and one only to its memory."""
    client = KvClient(transport, "client", timeout=COMMAND_LIMIT)
    client.set("saved", "yes")
    assert not client.save("saved").error
    client.set("unsaved", "yes")
    return client


def surviving_keys(transport: UdpTransport) -> list[str]:
    client = KvClient(transport, "reader", timeout=COMMAND_LIMIT)
    return [key for key in ("saved", "unsaved") if client.get(key).value == "yes"]


def await_mirrored(observer: ClusterHost, owner: str) -> None:
    observer.wait_for(
        lambda status: [(each["state"], each["host"]) for each in status["guests"]] == [("mirrored", owner)],
        f"web mirrored on {owner}",
    )


@pytest.mark.parametrize("faults", ["", "secondary.before-boot=fail"], ids=["by-the-secondary", "by-the-agent"])
def test_standby_boots_a_mirrored_guest_without_a_command(
    directory: Path, monkeypatch: pytest.MonkeyPatch, faults: str
) -> None:
    monkeypatch.setattr(ClusterHost, "start", partialmethod(ClusterHost.start, faults=faults))
    with ClusterRig(directory, ("alpha", "beta"), members=1) as rig, closing(mirror(rig.hosts["alpha"])) as transport:
        alpha, beta = rig.hosts.values()
        write_keys(transport)
        alpha.power_off()
        time_out_owner(beta)
        assert surviving_keys(transport) == ["saved"]
        alpha.power_on()
        await_mirrored(beta, "beta")
        assert ("beta boots the guest" in beta.run("history", "web")) is bool(faults)


def test_mode_changes_in_one_session_and_a_drill_and_a_live_drain_follow(directory: Path) -> None:
    with ClusterRig(directory, members=1) as rig, closing(mirror(rig.hosts["alpha"])) as transport:
        beta = rig.hosts["beta"]
        write_keys(transport)
        (before,) = beta.status("secondary")["domains"]
        assert "web is protected by beta." in beta.run("protect", "web", "--mode", "remus")
        assert "web is mirrored by beta." in beta.run("protect", "web", "--mode", "disks")
        assert beta.status("secondary")["domains"][0]["session"] == before["session"]

        assert "has passed" in rig.hosts["gamma"].run("drill", "web", "--buffer", "8MiB")

        output = beta.run("drain", "alpha")
        assert ("web is mirrored by gamma." in output, "cannot move live" in output) == (True, False), output
        assert surviving_keys(transport) == ["saved", "unsaved"]
        assert beta.status("primary")["mode"] == "disks"


def test_guest_that_cannot_move_live_is_shut_down_and_boots_on_its_standby(
    directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_CHECKPOINTS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with ClusterRig(directory, ("alpha", "beta"), members=1) as rig, closing(mirror(rig.hosts["alpha"])) as transport:
        beta = rig.hosts["beta"]
        write_keys(transport)
        output = beta.run("switchover", "web")
        assert output.index("web cannot move live") < output.index("web now runs on beta"), output
        assert "web is mirrored by alpha." in output
        assert surviving_keys(transport) == ["saved"]
        assert "Switchover from alpha to beta" in beta.run("history", "web")
