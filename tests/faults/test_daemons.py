"""Starting and stopping protection as an operator does, with each daemon in a separate process."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from checkpointd.admin.daemons import blocked_guests
from checkpointd.cluster.agent.metrics import AgentMetrics
from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.ha import requests
from checkpointd.hypervisor.base import DomainInfo
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.util.errors import (
    CheckpointdError,
    DomainBusyError,
    HostLostError,
    OwnershipError,
    SplitBrainError,
    UsageError,
)
from checkpointd.util.spawn import module_command
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.proof import prove_guest, prove_image
from deploy.demos.rig import Daemon, Rig
from tests.support.harness.clock import DIRECTORY_VARIABLE, TIMED_OUT_NS
from tests.support.harness.processes import state_of, stop_process, until, wait_exited
from tests.support.oracles.leaks import nothing_leaks
from tests.support.oracles.resources import status_of
from tests.support.rigs.daemon_clocks import ClockedRig, clock_of, expire, heartbeat_ages, reported
from tests.support.rigs.installation import check_exit

pytestmark = pytest.mark.slow

DOMID = 4
TIMEOUT = 60.0  # s; expires only if the test fails
QUICK = ("--engine-restart-timeout", "0s")


@dataclass
class Site:
    """A rig with one guest, and helpers to drive it."""

    rig: Rig
    guest: Daemon
    info: DomainInfo
    transport: UdpTransport

    @classmethod
    def build(cls, directory: Path) -> Site:
        rig = ClockedRig(directory)
        address = f"127.0.0.1:{rig.udp_port()}"
        try:
            guest = rig.guest_is_up(rig.guest(DOMID, "--listen", address, "--memory", "4MiB"))
        except BaseException:
            rig.close()
            raise
        info = EmbeddedHypervisor("primary", rig.run_dir).find(domid=DOMID)
        return cls(rig, guest, info, UdpTransport(address))

    def client(self, name: str) -> KvClient:
        return KvClient(self.transport, name, timeout=TIMEOUT)

    def send(self, argv: str) -> None:
        self.transport.send(argv.encode())

    def view(self) -> toolstack.EmbeddedGuestState:
        return toolstack.query(self.info)

    def wait_step(self) -> None:
        step = self.view().step
        self.send(f"prober {step + 1} ping")
        until(lambda: self.view().step > step, "a step of the guest")

    def protect(self, *arguments: str, secondary: tuple[str, ...] = QUICK) -> tuple[Daemon, Daemon]:
        """Return (primary, secondary) once both have reported that the guest is protected."""
        standby = self.rig.secondary(*secondary).ready()
        primary = self.rig.primary(DOMID, "--interval", "20ms", *arguments)
        primary.state("protected")
        standby.state("standby")
        return primary, standby

    def checkpointd(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            module_command("checkpointd.cli.main", *arguments),
            env=self.rig.environment,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )

    def close(self) -> None:
        self.transport.close()
        self.rig.close()


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    """A rig with one guest. The working directory has decoy Python modules."""
    decoys = tmp_path / "strange"
    decoys.mkdir()
    for name in ("json.py", "checkpointd.py"):
        (decoys / name).write_text("raise SystemExit('a decoy module was imported')")
    monkeypatch.chdir(decoys)
    with nothing_leaks():
        made = Site.build(tmp_path)
        try:
            yield made
        finally:
            made.close()


# -------------------------------------------------------------------- reload


def test_secondary_reloads_its_sync_rate_and_allow_lists(site: Site, tmp_path: Path) -> None:
    file = tmp_path / "secondary.toml"
    file.write_text("")
    secondary = site.rig.secondary("--config", str(file)).ready()
    file.write_text('[secondary]\nsync-rate = "fast"')
    assert site.checkpointd("reload").returncode == UsageError.exit_code
    for line in ('storage-paths = "/srv/new"', 'allow-guest-settings = "serial=*"', 'sync-rate = "5MiB"'):
        file.write_text(f"{file.read_text().replace('sync-rate', '#')}\n{line}")
        assert [json.loads(site.checkpointd("reload", "--json").stdout)["changed"] for _ in range(2)] == [True, False]
    file.write_text("")
    os.kill(secondary.pid, signal.SIGHUP)
    until(lambda: "--sync-rate (unlimited)" in secondary.tail(), "the reload")


def test_daemons_restart_and_the_guest_reboots_with_an_invalid_file(site: Site, tmp_path: Path) -> None:
    (file := tmp_path / "checkpointd.toml").write_text('[primary]\ncompression = "off"')
    site.rig.environment["CHECKPOINTD_CONFIG"] = str(file)
    daemons = site.protect()
    file.write_text('[primary]\ncompression = "al')
    assert [each.stop() for each in daemons] == [0, 0]
    primary, _ = site.protect()
    since = primary.catch_up()
    site.send("operator 1 reboot")
    primary.state("protected", since=since)
    assert status_of(site.rig, primary)["options"]["in_effect"]["compression"] == "off"
    status = json.loads(site.checkpointd("status", "--json").stdout)
    assert (status["health"], [each["code"] for each in status["warnings"]]) == ("degraded", ["config-invalid"])


def test_reload_by_command_and_signal_keeps_the_session_and_survives_a_reboot(site: Site, tmp_path: Path) -> None:
    file = tmp_path / "primary.toml"
    file.write_text("")
    primary, _ = site.protect("--config", str(file))
    session = site.rig.status("secondary")["domains"][0]["session"]

    def options() -> Any:
        return status_of(site.rig, primary)["options"]

    done = site.checkpointd("reload", str(DOMID), "--interval", "30ms")
    assert (done.returncode, "--interval=30ms" in done.stdout) == (0, True), done.stderr
    assert status_of(site.rig, primary)["interval_ns"] == 30_000_000
    for bad in ("--compression=some", "--buffer-memory=8MiB", "--fence-command=ipmitool"):
        done = site.checkpointd("reload", str(DOMID), "--interval=40ms", bad)
        assert (done.returncode, "Nothing was changed" in done.stderr) == (UsageError.exit_code, True)

    file.write_text('[primary]\ncompression = "of"')
    os.kill(primary.pid, signal.SIGHUP)
    until(lambda: options()["problem"], "the failure in the status")
    assert "The reload has failed" in site.checkpointd("status").stdout
    file.write_text('[primary]\ncompression = "off"\noutput-buffer = "1GiB"')
    assert site.checkpointd("reload").returncode == 1
    before = options()
    assert before["in_effect"].items() >= {("interval", "30ms"), ("compression", "off")}
    assert (before["pending_restart"], before["problem"]) == (["output-buffer"], None)
    assert site.rig.status("secondary")["domains"][0]["session"] == session

    since = primary.catch_up()
    site.send("operator 1 reboot")
    primary.state("protected", since=since)
    assert (options(), status_of(site.rig, primary)["interval_ns"]) == (before, 30_000_000)


# -------------------------------------------------------------------- shutdown


@pytest.mark.representative
def test_primary_sigterm_leaves_the_guest_running_unprotected(site: Site) -> None:
    primary, secondary = site.protect()
    assert site.view().buffering
    for daemon in (primary, secondary):
        os.kill(daemon.pid, signal.SIGHUP)  # as if its terminal were closed
    until(lambda: all("SIGHUP" in daemon.tail() for daemon in (primary, secondary)), "the log lines for SIGHUP")
    assert status_of(site.rig, primary)["state"] == "protected"
    assert primary.stop() == 0
    assert "Received SIGTERM, shutting down" in primary.tail()
    secondary.state("invalidated")
    view = site.view()
    assert not view.buffering
    assert not view.engine
    assert site.client("after").set("key", "value").version == 1


def test_secondary_clean_restart_does_not_block_output(site: Site) -> None:
    """Clients get replies while no secondary runs, and while the next one has no complete epoch."""
    primary, secondary = site.protect()
    client = site.client("user")
    assert client.set("key", "before").version == 1
    assert secondary.stop() == 0, "the primary must allow the shutdown"
    assert client.set("key", "alone").version == 2
    stuck = site.rig.secondary(*QUICK, faults="secondary.before-ack=stop").ready()
    until(lambda: state_of(stuck.process.pid) == "T", "the stop before the resync's first ack")
    assert client.get("key").value == "alone"
    stuck.kill()
    site.rig.secondary(*QUICK).ready().state("standby")
    primary.state("protected")
    assert client.set("key", "after").version == 3


def test_secondary_sigterm_with_the_only_copy_fails_over_before_exit(site: Site) -> None:
    """The guest's host and its engine die just as the secondary gets SIGTERM."""
    primary, secondary = site.protect()
    assert site.client("user").set("key", "kept").version == 1
    stop_process(primary.process.pid)  # so that it cannot respond
    secondary.process.send_signal(signal.SIGTERM)
    site.guest.kill()
    primary.kill()
    until(lambda: status_of(site.rig, secondary)["stopping"], "the start of the shutdown")
    expire(secondary, "active")
    assert secondary.wait() == 0, "it must exit after the failover"
    assert site.client("user").get("key").value == "kept"


def test_secondary_sigterm_keeps_all_replicas_of_a_host_that_it_may_fence(site: Site) -> None:
    """One guest dies as the secondary gets SIGTERM. Fencing its host would also kill the other guest."""
    primary, secondary = site.protect()
    address = f"127.0.0.1:{site.rig.udp_port()}"
    site.rig.guest_is_up(site.rig.guest(DOMID + 1, "--listen", address))
    site.rig.primary(DOMID + 1).state("protected")
    healthy = EmbeddedHypervisor("primary", site.rig.run_dir).find(domid=DOMID + 1).uuid
    since = secondary.catch_up()
    site.guest.kill()
    primary.kill()

    def last_heartbeat_is_processed() -> bool:
        """A heartbeat that is still queued at the SIGTERM would count as contact after it."""
        ages = heartbeat_ages(site.rig)
        return ages[site.info.uuid] - ages[healthy] > 300_000_000

    until(last_heartbeat_is_processed, "several later heartbeats of the healthy guest")
    secondary.process.terminate()
    until(lambda: status_of(site.rig, secondary)["stopping"], "the start of the shutdown")
    clock_of(secondary).expire(
        lambda: reported(secondary, "active"), "the failover", lambda: [heartbeat_ages(site.rig).get(healthy, 0)]
    )
    assert secondary.wait() == 0
    secondary.catch_up()
    states = secondary.notifications[since:]
    assert states.index(f"STATUS={site.info.uuid} active") < states.index(f"STATUS={healthy} invalidated")


def test_primary_sigterm_after_guest_death_keeps_the_replica(site: Site) -> None:
    """The engine gets SIGTERM before it detects the guest's death."""
    primary, secondary = site.protect()
    assert site.client("user").set("key", "kept").version == 1
    stop_process(primary.process.pid)
    site.guest.kill()
    primary.process.send_signal(signal.SIGTERM)
    primary.process.send_signal(signal.SIGCONT)
    assert check_exit(primary, HostLostError) == []
    expire(secondary, "active")
    assert site.client("user").get("key").value == "kept"


def test_standalone_after_secondary_loss_releases_output(site: Site) -> None:
    """The engine accepts the override only while the secondary is unresponsive."""
    primary, secondary = site.protect()
    site.client("user").set("key", "before")
    (entry,) = (entry for entry in registry.running(site.rig.run_dir) if entry.role == "primary")
    with pytest.raises(CheckpointdError, match="is reachable, so its host is running"):
        send_command(entry, requests.Standalone(guest=site.info.uuid))
    secondary.kill()
    expire(primary, "disconnected")
    until(lambda: _accepts_standalone(entry, site.info), "the acceptance of the override")
    assert site.client("after").set("key", "alone").version == 2
    site.rig.secondary(*QUICK).ready().state("standby")
    assert status_of(site.rig, primary)["term"] == 3, "the lost secondary could have taken term 2"


def _accepts_standalone(entry: registry.DaemonEntry, guest: DomainInfo) -> bool:
    try:
        return bool(send_command(entry, requests.Standalone(guest=guest.uuid)))
    except CheckpointdError as error:
        if "is reachable" not in str(error):
            raise
        return False


def test_standalone_without_engine_releases_output_only_after_secondary_loss(site: Site) -> None:
    standalone = "standalone", site.info.name, "--force"
    primary, secondary = site.protect()
    primary.kill()
    refused = site.checkpointd(*standalone)
    assert refused.returncode == OwnershipError.exit_code
    assert "may fail over to it" in refused.stderr
    secondary.kill()
    assert site.view().buffering
    own = AgentMetrics()
    own.blocked_guests = lambda: [(g.domain, g.uuid) for g in blocked_guests(site.rig.run_dir)]
    sample = f'checkpointd_output_blocked{{domain="{site.info.name}",role="agent",uuid="{site.info.uuid}"}} 1.0'
    assert sample in own.text()
    assert "unprotected" in site.checkpointd(*standalone).stdout
    assert sample not in own.text()
    assert "Nothing was changed" in site.checkpointd(*standalone).stdout
    assert site.client("after").set("key", "alone").version == 1


def test_primary_with_another_secondary_is_refused_while_a_replica_may_exist(site: Site) -> None:
    primary, _ = site.protect()
    primary.kill()
    elsewhere = site.rig.start("elsewhere", "primary", "--domid", str(DOMID), "--secondary", "127.0.0.1:1:2")
    assert elsewhere.wait() == UsageError.exit_code
    assert "may still have a replica" in elsewhere.tail()


def test_primary_after_failover_accepts_any_secondary(site: Site) -> None:
    """The secondary that promoted the guest has no replica left."""
    primary, standby = site.protect()
    primary.kill()
    site.guest.kill()
    expire(standby, "active")
    argv = ("--domid", str(DOMID), "--namespace", "secondary", "--secondary", "127.0.0.1:1:2")
    site.rig.start("back", "primary", *argv).ready()


@pytest.mark.parametrize(("verb", "code"), [("poweroff", 0), ("crash", 1), ("destroy", 0)])
def test_guest_shutdown_causes_no_failover(site: Site, verb: str, code: int) -> None:
    primary, secondary = site.protect()
    if verb == "destroy":
        toolstack.destroy(site.info)
    else:
        site.send(f"operator 1 {verb}")
    assert primary.wait() == code
    secondary.state("invalidated")

    def domain() -> dict[str, Any]:
        found: dict[str, Any] = status_of(site.rig, secondary)["domains"][0]
        return found

    clock_of(secondary).expire(lambda: domain()["last_heartbeat_age_ns"] > TIMED_OUT_NS, "the heartbeat timeout")
    assert domain()["state"] == "invalidated"
    assert not EmbeddedHypervisor("secondary", site.rig.run_dir).domains()


def test_guest_reboot_is_protected_again(site: Site) -> None:
    """Protection restarts for the same UUID on the new domid."""
    primary, secondary = site.protect()
    site.client("before").set("key", "value")
    since = primary.catch_up()
    site.send("operator 1 reboot")
    primary.state("protected", since=since)
    (again,) = EmbeddedHypervisor("primary", site.rig.run_dir).domains()
    assert again.uuid == site.info.uuid
    assert again.domid != site.info.domid
    assert status_of(site.rig, primary)["domid"] == again.domid
    assert site.client("after").get("key").value == ""
    (standby,) = status_of(site.rig, secondary)["domains"]
    assert standby["domid"] == again.domid
    secondary.catch_up()
    assert "active" not in " ".join(secondary.notifications)


# -------------------------------------------------------------------- loss of the secondary


def test_secondary_loss_with_block_policy_buffers_output(site: Site) -> None:
    primary, secondary = site.protect("--on-peer-loss", "block")
    secondary.kill()
    since = primary.catch_up()
    expire(primary, "disconnected")
    site.send("writer 1 set key value")
    until(lambda: site.view().buffered, "a buffered reply")
    site.wait_step()
    assert site.view().buffering
    assert status_of(site.rig, primary)["on_peer_loss"] == "block"
    site.rig.secondary(*QUICK).ready()
    primary.state("protected", since=since)
    assert site.client("writer").set("key", "value").version == 1  # from the buffered reply


def test_secondary_frozen_beyond_its_timeout_does_not_fail_over(site: Site) -> None:
    """A frozen secondary receives no heartbeats, which proves nothing about the primary. The session must continue."""
    primary, secondary = site.protect()
    session = status_of(site.rig, secondary)["domains"][0]["session"]
    secondary.catch_up()
    before = len(secondary.notifications)
    stop_process(secondary.pid)
    expire(primary, "disconnected")
    clock_of(secondary).jump()
    since = primary.catch_up()
    os.kill(secondary.pid, signal.SIGCONT)
    primary.state("protected", since=since)
    assert site.client("writer").set("key", "value").version == 1
    secondary.catch_up()
    assert secondary.notifications[before:] == []  # it never left the standby state
    (domain,) = status_of(site.rig, secondary)["domains"]
    assert (domain["session"], domain["state"]) == (session, "standby")
    assert domain["stalls"] > 0


def test_second_primary_for_one_guest_is_refused(site: Site) -> None:
    primary, _ = site.protect()
    second = site.rig.primary(DOMID)
    assert second.wait() == DomainBusyError.exit_code
    assert f"pid {primary.pid}" in second.tail()
    assert "state directory" not in second.tail()  # following such a hint would start a second engine
    assert site.client("writer").set("key", "value").version == 1
    assert status_of(site.rig, primary)["state"] == "protected"


# -------------------------------------------------------------------- failovers


def test_heartbeat_timeout_expires_by_the_real_clock(site: Site) -> None:
    """The primary dies in its first full sync. If a busy machine causes an earlier timeout, the result is the same."""
    with patch.dict(site.rig.environment, {DIRECTORY_VARIABLE: ""}):
        secondary = site.rig.secondary("--peer-timeout", "300ms").ready()
    assert site.rig.primary(DOMID, faults="send.frame=kill").wait() == -signal.SIGKILL

    def timed_out() -> bool:
        reasons = [domain["reason"] for domain in status_of(site.rig, secondary)["domains"]]
        return any(reason and reason["code"] == "sync-interrupted" for reason in reasons)

    until(timed_out, "the heartbeat timeout")


@pytest.mark.representative
def test_frozen_primary_is_fenced(site: Site) -> None:
    primary, secondary = site.protect()
    answer = site.client("writer").set("key", "value")
    stop_process(primary.pid)
    expire(secondary, "active")
    site.guest.wait()  # killed by the fence
    os.kill(primary.pid, signal.SIGCONT)
    assert check_exit(primary, HostLostError) == []
    after = site.client("reader").get("key")
    assert (after.version, after.value) == (answer.version, answer.value)
    assert prove_guest(site.rig.run_dir, DOMID).equal


def test_guest_migrated_back_after_failover_is_protected_again(site: Site) -> None:
    """The guest returns to the old primary host as a new domain. Its engine starts with the old term, which must not be
    mistaken for a split brain.
    """
    _, secondary = site.protect()
    site.guest.kill()
    expire(secondary, "active")
    (there,) = EmbeddedHypervisor("secondary", site.rig.run_dir).domains()
    address = f"127.0.0.1:{site.rig.udp_port()}"
    # A live migration does not query the peer. Here, another state directory gets the guest past the start gate.
    argv = "--listen", address, "--uuid", site.info.uuid, "--state-dir", str(site.rig.directory / "no-state")
    site.rig.guest_is_up(site.rig.guest(DOMID + 1, *argv))
    assert site.rig.primary(DOMID + 1).wait() == SplitBrainError.exit_code  # the guest still runs on the secondary
    toolstack.destroy(there)
    wait_exited(there.host)
    primary = site.rig.primary(DOMID + 1)
    primary.state("protected")
    assert status_of(site.rig, primary)["term"] == 3
    with closing(UdpTransport(address)) as transport:
        assert KvClient(transport, "writer", timeout=TIMEOUT).set("key", "value").version == 1


@pytest.mark.representative
def test_replica_fails_over_and_kept_image_verifies(site: Site, tmp_path: Path) -> None:
    keep = tmp_path / "keep"
    site.rig.environment["CHECKPOINTD_KEEP_IMAGES"] = str(keep)
    _, secondary = site.protect(secondary=QUICK)
    assert site.client("writer").set("key", "value").version == 1
    site.guest.kill()
    expire(secondary, "active")
    assert site.client("reader").get("key").value == "value"
    latest = keep / f"{site.info.uuid}.latest"
    verified = site.checkpointd("stream", "verify", str(latest))
    assert verified.returncode == 0, verified.stdout + verified.stderr
    logs = [site.rig.run_dir / "embedded" / "primary" / str(DOMID) / "input.log"]
    assert prove_image(latest, logs).equal
    assert prove_guest(site.rig.run_dir, DOMID).equal


def test_status_with_fencing_disabled_shows_a_warning(site: Site) -> None:
    _, secondary = site.protect(secondary=(*QUICK, "--unsafe-no-fencing"))
    shown = site.checkpointd("status")
    assert "UNSAFE" in shown.stdout, shown
    assert "unsafe-no-fencing" in shown.stdout
    document = json.loads(site.checkpointd("status", "--json").stdout)
    assert "unsafe-no-fencing" in json.dumps(document)
    assert any(problem["code"] == "unsafe-no-fencing" for problem in site.rig.status("secondary")["unsafe"])
    assert secondary.process.poll() is None


def test_daemons_metrics_port_taken_still_protect_the_guest(site: Site) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        metrics = "--metrics", f"127.0.0.1:{taken.getsockname()[1]}"
        daemons = site.rig.secondary(*metrics), site.rig.primary(DOMID, *metrics)
        assert site.checkpointd("status", "--wait", "protected", "--timeout", "1m").returncode == 0
    for daemon in daemons:
        until(lambda: "Cannot listen on" in daemon.log.read_text(), "the error in the log")  # noqa: B023 - called immediately
        assert daemon.process.poll() is None


def test_guests_with_equal_domids_in_two_namespaces_are_both_protected(tmp_path: Path) -> None:
    """This happens when one guest was started on this host, and the other was promoted."""
    with ClockedRig(tmp_path) as rig:
        rig.secondary().ready()
        for namespace in ("primary", "secondary"):
            rig.guest_is_up(rig.guest(DOMID, "--namespace", namespace, "--name", f"of-{namespace}"))
            rig.primary(DOMID, "--namespace", namespace).state("protected")
        engines = [entry for entry in registry.running(rig.run_dir) if entry.role == "primary"]
        assert {send_command(entry, requests.Status())["domain"] for entry in engines} == {"of-primary", "of-secondary"}


def test_diagnose_has_the_metrics_and_the_check_of_a_protected_guest(site: Site, tmp_path: Path) -> None:
    site.protect()
    assert site.checkpointd("diagnose", f"--output={tmp_path / 'report'}").returncode == 0
    with tarfile.open(tmp_path / "report") as archive:
        parts = {Path(each.name).name: file.read().decode() for each in archive if (file := archive.extractfile(each))}
    assert "protects the guest, with the secondary at 127.0.0.1" in parts["check.txt"]
    assert "\ncheckpointd_epoch_pause_seconds_sum" in parts["metrics.txt"]
    assert "# secondary " in parts["metrics.txt"]


def test_check_protected_guest_exits_with_zero(site: Site) -> None:
    site.rig.secondary()
    site.rig.primary(DOMID)
    assert site.checkpointd("status", "--wait", "protected", "--timeout", "1m").returncode == 0
    secondary = f"127.0.0.1:{site.rig.ports['control']}:{site.rig.ports['bulk']}"
    done = site.checkpointd("check", f"--domid={DOMID}", f"--secondary={secondary}")
    assert done.returncode == 0, done.stdout
    assert f"protects the guest, with the secondary at {secondary}" in done.stdout
