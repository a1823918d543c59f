"""A guest in COLO mode in a cluster of real agents."""

from __future__ import annotations

import os
import signal
import tempfile
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from checkpointd.admin.cluster.client import ClusterClient
from checkpointd.cluster.membership import Membership
from checkpointd.daemon import history
from checkpointd.daemon.paths import RUN_VARIABLE
from checkpointd.daemon.states import GuestState
from checkpointd.util.proc import with_environment
from deploy.demos.cluster_rig import ClusterHost, ClusterRig
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.rig import COMMAND_LIMIT
from tests.support.harness.processes import stop_process, until
from tests.support.rigs.cluster_clocks import time_out_owner, use_skipping_clocks

OPTIONS = ("--mode", "colo", "--interval", "500ms")  # a long interval, so that a busy machine causes no fallback


def replica_on(host: ClusterHost) -> dict[str, Any]:
    (replica,) = host.status("secondary").get("domains") or [{}]
    return dict(replica)


def await_colo(cluster: ClusterClient, owner: str) -> str:
    """Wait until the guest is protected on `owner` with COLO in effect. Return its standby."""
    standby = ""

    def in_effect() -> bool:
        nonlocal standby
        (guest,) = cluster.survey(members=True).summary.guests
        standby, colo = guest.standby or "", guest.primary.colo if guest.primary else None
        return (guest.state, guest.host) == (GuestState.PROTECTED, owner) and colo is not None and colo.mode == "colo"

    until(in_effect, f"COLO mode on {owner}", COMMAND_LIMIT)
    return standby


def freeze_after_output_ack(owner: ClusterHost, standby: ClusterHost, client: KvClient) -> tuple[int, int]:
    """Stop the primary while only the secondary VM has the last increment of the counter. Return the counter, and the
    VM's base.
    """
    (primary,) = owner.entries("primary")
    while True:
        value = int(client.incr("counter").value)
        assert not client.save("counter").error
        stop_process(primary.pid)
        if (replica := replica_on(standby)).get("copy_to_promote") == "secondary-vm":
            return value, replica["committed_epoch"]
        os.kill(primary.pid, signal.SIGCONT)


@pytest.mark.slow
def test_colo_guest_after_power_failure_and_switchover_keeps_its_data_and_mode(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_skipping_clocks(tmp_path, monkeypatch)
    with tempfile.TemporaryDirectory(dir="/tmp") as path, ClusterRig(Path(path), members=1) as rig:
        alpha, beta, gamma = rig.hosts.values()
        info = alpha.create_guest("web", "--memory", "8MiB", "--disk", "2MiB")
        alpha.run("protect", "web", "--standby", "beta", *OPTIONS)
        state_dir = beta.state_dir
        with (
            ClusterClient(Membership.require(state_dir)) as cluster,
            closing(UdpTransport(str(info.config["address"]))) as transport,
        ):
            client = KvClient(transport, "client", timeout=COMMAND_LIMIT)
            assert await_colo(cluster, "alpha") == "beta"
            assert beta.hypervisor.guests() == {}, "the secondary VM is not the guest"

            value, base = freeze_after_output_ack(alpha, beta, client)
            alpha.power_off()
            time_out_owner(beta)
            assert await_colo(cluster, "beta") == "gamma"
            replica = replica_on(beta)
            copy, epoch = replica["promoted_copy"], replica["committed_epoch"]
            # Rarely, a checkpoint was in transit when the primary stopped. Its ack supersedes the VM.
            assert (copy, epoch) == ("secondary-vm", base) or epoch > base
            assert int(client.incr("counter").value) == value + 1

            gamma.run("switchover", "web")
            assert await_colo(cluster, "gamma") == "beta"
            assert int(client.incr("counter").value) == value + 2

        modes = [(each.state, each.code) for each in history.read(state_dir) if each.state in history.COLO_STATES]
        assert (modes[0], modes[-1][0]) == (("colo", None), "remus")


@pytest.mark.slow
def test_colo_guest_after_loss_of_both_vms_boots_with_its_writes_without_a_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_skipping_clocks(tmp_path, monkeypatch)
    with tempfile.TemporaryDirectory(dir="/tmp") as path, ClusterRig(Path(path), ("alpha", "beta"), members=1) as rig:
        alpha, beta = rig.hosts.values()
        info = alpha.create_guest("web", "--memory", "8MiB", "--disk", "2MiB")
        alpha.run("protect", "web", "--standby", "beta", *OPTIONS)
        with (
            ClusterClient(Membership.require(beta.state_dir)) as cluster,
            closing(UdpTransport(str(info.config["address"]))) as transport,
        ):
            client = KvClient(transport, "client", timeout=COMMAND_LIMIT)
            await_colo(cluster, "alpha")
            value, _ = freeze_after_output_ack(alpha, beta, client)
            for pid in with_environment(f"{RUN_VARIABLE}={beta.run_dir}"):
                with suppress(OSError):  # another process has exited meanwhile
                    if b"secondary_host" in Path(f"/proc/{pid}/cmdline").read_bytes():
                        os.kill(pid, signal.SIGKILL)
            alpha.power_off()
            time_out_owner(beta)
            until(lambda: replica_on(beta).get("state") in ("failed", "active"), "the compare-and-swap", COMMAND_LIMIT)
            assert replica_on(beta).get("promoted_copy") != "secondary-vm"
            alpha.power_on()
            assert await_colo(cluster, "beta") == "alpha"
            assert int(client.get("counter").value) == value


@pytest.mark.slow
def test_protect_changes_mode_and_interval_within_one_session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_skipping_clocks(tmp_path, monkeypatch)
    with tempfile.TemporaryDirectory(dir="/tmp") as path, ClusterRig(Path(path), ("alpha", "beta"), members=1) as rig:
        alpha, beta = rig.hosts.values()
        alpha.create_guest("web", "--memory", "8MiB", "--disk", "2MiB")
        alpha.run("protect", "web", "--interval", "50ms")
        session = replica_on(beta)["session"]

        beta.run("protect", "web", *OPTIONS)
        assert alpha.status("primary")["options"]["in_effect"]["interval"] == "500ms"
        until(lambda: alpha.status("primary")["colo"]["mode"] == "colo", "COLO mode")
        beta.run("protect", "web", "--mode=", "--interval=")
        assert not alpha.status("primary")["options"]["in_effect"].keys() & {"mode", "interval"}
        until(lambda: alpha.status("primary")["colo"] is None, "the end of COLO")

        assert "Use `checkpointd protect web`" in alpha.call("reload", "web", "--interval", "1s").stdout
        assert "applies only from" in beta.call("protect", "web", "--buffer-memory", "4MiB").stdout
        assert replica_on(beta)["session"] == session
        beta.run("switchover", "web")
        assert beta.status("primary")["options"]["in_effect"]["buffer-memory"] == "4MiB"
