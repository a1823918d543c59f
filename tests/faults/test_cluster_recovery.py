"""Crashes, site failures, and hosts that are rolled back, cloned, reinstalled or moved, with real daemons and etcd."""

from __future__ import annotations

import itertools
import os
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from checkpointd.cluster import etcd, store
from checkpointd.cluster.membership import Membership
from checkpointd.daemon import registry
from checkpointd.daemon.control import send_command
from checkpointd.ha import requests
from checkpointd.ha.position import load_position
from checkpointd.ha.store import OwnershipStore
from checkpointd.util.domain_info import ArbiterKind, DomainInfo
from deploy.demos.cluster_rig import ClusterHost, ClusterRig, wait_ready
from deploy.demos.embedded import erase_volatile
from tests.support.harness.clock import ON_REQUEST
from tests.support.harness.processes import TIMEOUT, becomes_true, send_signal, until
from tests.support.rigs.cluster_clocks import clock_of, time_out_owner, use_skipping_clocks
from tests.support.rigs.etcd import client_of
from tests.support.rigs.host_crash import move_to_earlier_boot
from tests.support.rigs.snapshot_disk import SnapshotDisk

pytestmark = pytest.mark.slow

SEQUENCE = itertools.count(1)
# As for a large guest, a primary expects the sync of its memory to exceed --max-output-delay. That sync never ends.
ENDLESS_SYNC = (
    "from checkpointd.primary.machine import next_epoch, policy\n"
    "policy.COMPARE_NS = 10**9; next_epoch.NextEpoch.start_memory = lambda self, now: None"
)
HANGING_START = """
import pathlib, time
from checkpointd.util import failpoints

def point(name, path=pathlib.Path("{path}")):
    if name == "secondary.before-start":
        path.touch()
        while path.exists():
            time.sleep(0.02)

failpoints.point = point
"""


@pytest.fixture
def rig(short_tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ClusterRig]:
    use_skipping_clocks(short_tmp_path, monkeypatch)
    with ClusterRig(short_tmp_path, ("alpha", "beta"), members=1) as cluster:
        yield cluster


@pytest.fixture
def web(rig: ClusterRig) -> DomainInfo:
    """A protected guest on alpha, with k=old on its disk."""
    alpha = rig.hosts["alpha"]
    info = alpha.create_guest("web", "--memory", "8MiB", "--disk", "1MiB")
    alpha.run("protect", "web")
    save(info, "old")
    return info


def send(guest: DomainInfo, request: str) -> socket.socket:
    host, _, port = str(guest.config["address"]).rpartition(":")
    client = socket.socket(type=socket.SOCK_DGRAM)
    client.settimeout(TIMEOUT)
    client.sendto(f"test {next(SEQUENCE)} {request}".encode(), (host, int(port)))
    return client


def ask(guest: DomainInfo, request: str) -> str:
    with send(guest, request) as client:
        return client.recv(2048).decode().split()[-1]


def save(guest: DomainInfo, value: str) -> None:
    ask(guest, f"set k {value}")
    ask(guest, "save k")


def wait_guest(host: ClusterHost, advice: str = "", /, **fields: object) -> dict[str, Any]:
    """Return the first status in which the guest has these fields, and `advice` in its detail."""

    def matches(status: dict[str, Any]) -> bool:
        return any(fields.items() <= guest.items() and advice in str(guest["detail"]) for guest in status["guests"])

    return host.wait_for(matches, f"{fields} {advice}")


def state_dir(host: ClusterHost) -> Path:
    return host.state_dir


def power_off(rig: ClusterRig, host: ClusterHost) -> None:
    """Also expire the host's heartbeat."""
    host.power_off()
    with client_of(rig.etcd) as client:
        key = store.HEARTBEATS + Membership.require(state_dir(host)).host
        client.transaction((), [etcd.delete(key)], cluster_id=None)


def volume(host: ClusterHost, guest: DomainInfo) -> bytes:
    return host.hypervisor.volume_paths(guest)["disk"].read_bytes()


def boot_after_waiting(host: ClusterHost) -> None:
    """Expire a host's wait for the other one, until it has booted the guest."""
    clock = clock_of(host, "agent")

    def has_booted() -> bool:
        clock.jump()  # expire() would take half a minute, because an idle agent has few ticks
        return becomes_true(host.hypervisor.domains, 1.0)

    until(has_booted, f"the boot on {host.name}")


def kill_engine(host: ClusterHost) -> None:
    (engine,) = host.entries("primary")
    send_signal(engine.pid)
    until(lambda: engine not in host.entries("primary"), "the exit of the primary")


@pytest.fixture
def standby_disk(short_tmp_path: Path) -> Iterator[SnapshotDisk]:
    """It has beta's state directory and volumes."""
    with SnapshotDisk(short_tmp_path / "beta") as disk:
        yield disk


@pytest.fixture
def rolled_back(standby_disk: SnapshotDisk, rig: ClusterRig, web: DomainInfo) -> None:
    """Both hosts are off. alpha has k=newest, and beta was rolled back to k=old within its term."""
    alpha, beta = rig.hosts.values()
    records = alpha.hypervisor.records(alpha.state_dir)

    def position() -> int:
        found = load_position(records.host_dir, records.load(web.uuid))
        return found.number if found else 0

    until(lambda: b"old" in volume(beta, web), "the flush")
    standby_disk.take_snapshot()
    ask(web, "get k")  # its epoch is later than any in the snapshot
    epoch = alpha.status("primary")["acked_epoch"]
    save(web, "newest")
    until(lambda: position() > epoch, "the owner's position")
    for host in (beta, alpha):
        power_off(rig, host)
    move_to_earlier_boot(alpha.directory)
    standby_disk.roll_back()
    erase_volatile(beta.run_dir)
    assert b"newest" not in volume(beta, web)


@pytest.mark.usefixtures("rolled_back")
def test_rolled_back_standby_leaves_the_guest_to_its_owner_and_is_resynced(rig: ClusterRig, web: DomainInfo) -> None:
    alpha, beta = rig.hosts.values()
    alpha.power_on()
    beta.power_on()
    until(lambda: "probably rolled back" in beta.logs(), "the refusal of beta's claim")
    boot_after_waiting(alpha)
    wait_guest(beta, state="protected", host="alpha")
    assert ask(web, "get k") == "newest"
    until(lambda: volume(beta, web) == volume(alpha, web), "equal volumes")


@pytest.mark.usefixtures("rolled_back")
def test_rolled_back_standby_that_has_booted_alone_never_overwrites_the_owner(rig: ClusterRig, web: DomainInfo) -> None:
    alpha, beta = rig.hosts.values()
    newest = volume(alpha, web)
    beta.power_on()
    boot_after_waiting(beta)
    save(web, "diverged")  # in the only region that alpha has samples of
    alpha.power_on()
    records = alpha.hypervisor.records(alpha.state_dir)
    until(lambda: records.load(web.uuid).conflict or volume(alpha, web) != newest, "the resync or its refusal")
    assert volume(alpha, web) == newest
    assert "Split brain" in beta.call("status").stdout


def test_site_failure_with_a_write_in_flight_needs_no_command(rig: ClusterRig, web: DomainInfo) -> None:
    alpha, beta = rig.hosts.values()
    until(lambda: b"old" in volume(beta, web), "the flush")
    power_off(rig, beta)
    for request in ("set k unconfirmed", "save k"):
        send(web, request).close()
    until(lambda: b"unconfirmed" in volume(alpha, web), "the write")
    power_off(rig, alpha)
    move_to_earlier_boot(alpha.directory)
    alpha.power_on()
    boot_after_waiting(alpha)
    beta.power_on()
    wait_guest(beta, state="protected", host="alpha")
    until(lambda: volume(beta, web) == volume(alpha, web), "equal volumes")


@pytest.mark.parametrize("fault", ["missing", "replaced"])
def test_owner_that_returns_without_its_volume_waits_for_its_standby(
    rig: ClusterRig, web: DomainInfo, fault: str
) -> None:
    alpha, beta = rig.hosts.values()
    path = alpha.hypervisor.volume_paths(web)["disk"]
    for host in (beta, alpha):
        power_off(rig, host)
    move_to_earlier_boot(alpha.directory)
    path.rename(path.with_suffix(".old"))
    if fault == "replaced":
        path.write_bytes(bytes(web.disks["disk"]))

    def term() -> int:
        return alpha.hypervisor.records(alpha.state_dir).load(web.uuid).term

    before = term()
    alpha.power_on()
    clock = clock_of(alpha, "agent")

    def has_waited() -> bool:
        clock.jump()
        return becomes_true(lambda: "standby keeps the replica" in alpha.logs() or term() != before, 1.0)

    until(has_waited, "the end of alpha's wait for beta")
    assert term() == before
    beta.power_on()
    until(beta.hypervisor.domains, "the boot on beta")
    assert ask(web, "get k") == "old"


def test_guest_on_failed_storage_boots_on_a_standby_that_has_rebooted(rig: ClusterRig, web: DomainInfo) -> None:
    alpha, beta = rig.hosts.values()
    power_off(rig, beta)
    os.truncate(alpha.hypervisor.volume_paths(web)["disk"], 0)
    until(lambda: alpha.status("primary")["awaits_storage"], "the detection of the fault")
    beta.power_on()
    clock = clock_of(beta, "agent")

    def has_booted() -> bool:
        clock.jump()
        return becomes_true(beta.hypervisor.domains, 1.0)

    until(has_booted, "the boot on beta")
    until(lambda: not alpha.hypervisor.domains(), "the end of the old domain")
    assert ask(web, "get k") == "old"


def test_killed_engine_is_restarted_in_its_term_and_serves_a_waiting_client(rig: ClusterRig, web: DomainInfo) -> None:
    alpha = rig.hosts["alpha"]
    term = alpha.status("primary")["term"]
    kill_engine(alpha)
    assert ask(web, "get k") == "old"
    assert alpha.status("primary")["term"] == term


@pytest.fixture
def patch_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Each process of a later rig runs this file at its start."""
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    return tmp_path / "sitecustomize.py"


def test_restarted_engine_keeps_the_checkpoint_of_a_large_guest_until_a_client_waits(
    patch_file: Path, rig: ClusterRig
) -> None:
    alpha, beta = rig.hosts.values()
    web = alpha.create_guest("web", "--memory", "8MiB", "--disk", "1MiB")
    alpha.run("protect", "web", "--max-output-delay", ON_REQUEST)
    save(web, "old")
    patch_file.write_text(ENDLESS_SYNC)
    kill_engine(alpha)
    until(lambda: alpha.status("primary").get("state") == "syncing", "the new session")
    records = beta.hypervisor.records(beta.state_dir)
    assert beta.status("secondary")["domains"][0]["copy_to_promote"] == "checkpoint"
    assert ask(web, "get k") == "old"  # long before --max-output-delay
    until(lambda: beta.status("secondary")["domains"][0]["copy_to_promote"] == "disks", "the disk epoch")
    assert records.load(web.uuid).up_to_date


@pytest.fixture
def hang_file(patch_file: Path) -> Path:
    """On a later rig, a start from a replica creates this file, and hangs until it is removed."""
    path = patch_file.with_name("hangs")
    patch_file.write_text(HANGING_START.format(path=path))
    return path


@pytest.mark.expiring("secondary.commands.DROP_TIMEOUT")
def test_guest_whose_start_hangs_boots_on_its_former_owner_and_the_late_start_runs_nothing(
    hang_file: Path, rig: ClusterRig, web: DomainInfo
) -> None:
    alpha, beta = rig.hosts.values()
    power_off(rig, alpha)
    move_to_earlier_boot(alpha.directory)
    time_out_owner(beta)
    until(hang_file.exists, "the hang")
    alpha.power_on()
    clock = clock_of(beta, "agent")

    def has_booted() -> bool:
        clock.jump()
        return becomes_true(alpha.hypervisor.domains, 1.0)

    until(has_booted, "the boot on alpha")
    save(web, "new")
    hang_file.unlink()
    wait_guest(beta, state="protected", host="alpha")
    assert (beta.hypervisor.domains(), ask(web, "get k")) == ([], "new")
    until(lambda: volume(beta, web) == volume(alpha, web), "equal volumes")


def test_crashed_guest_is_booted_protected_and_reported(rig: ClusterRig, web: DomainInfo) -> None:
    beta = rig.hosts["beta"]
    for crashes in (1, 2):
        send(web, "crash").close()
        assert wait_guest(beta, state="protected", recent_crashes=crashes)["health"] == "degraded"
    assert ask(web, "get k") == "old"
    until(lambda: beta.run("history", "web").count("The guest has crashed") == 2, "both crashes in the history")


def test_site_failure_standby_boots_the_guest_with_its_last_write(rig: ClusterRig, web: DomainInfo) -> None:
    save(web, "newest")
    for host in rig.hosts.values():
        power_off(rig, host)
    for host in rig.hosts.values():
        host.power_on()
    beta = rig.hosts["beta"]
    wait_guest(beta, state="protected")
    assert (len(beta.hypervisor.domains()), ask(web, "get k")) == (1, "newest")


def test_agent_of_a_clone_starts_nothing_while_the_original_is_off(rig: ClusterRig, short_tmp_path: Path) -> None:
    power_off(rig, rig.hosts["alpha"])
    with ClusterHost(short_tmp_path / "clone", "alpha") as clone:
        shutil.copytree(state_dir(rig.hosts["alpha"]), state_dir(clone), dirs_exist_ok=True)
        clone.power_on()
        assert "If it is a clone" in clone.call("drain", "alpha").stdout
        agent = registry.agent(clone.run_dir)
        assert agent is not None
        assert send_command(agent, requests.Status()) is None  # as on a host that is not a member
        assert clone.entries("secondary") == []


@pytest.mark.parametrize("reinstalled", [True, False], ids=["reinstalled", "same disks"])
def test_replaced_owner_boots_its_own_volume_and_is_protected_again(
    rig: ClusterRig, web: DomainInfo, *, reinstalled: bool
) -> None:
    alpha, beta = rig.hosts.values()
    beta.run("drain", "beta")
    save(web, "new")
    power_off(rig, alpha)
    beta.run("undrain", "beta")
    if reinstalled:
        shutil.rmtree(state_dir(alpha))
    alpha.run("cluster", "join", "--etcd", rig.etcd.endpoints, "--name", "alpha", "--replace")
    alpha.power_on()
    wait_guest(beta, "`checkpointd failover web --force` on alpha", state="blocked")
    alpha.run("failover", "web", "--force")
    if reinstalled:
        wait_guest(alpha, "checkpointd discard", state="unprotected")
        beta.run("discard", "web")
    wait_guest(beta, state="protected")
    assert ask(web, "get k") == "new"


def test_running_guest_and_a_foreign_record_move_to_a_new_cluster(rig: ClusterRig, web: DomainInfo) -> None:
    alpha, beta = rig.hosts.values()
    rig.etcd.kill(0)
    assert "the protection of web" in alpha.run("cluster", "leave", "--force")
    save(web, "new")
    beta.power_off()
    shutil.rmtree(state_dir(beta) / "cluster")
    rig.etcd.rebuild(same_id=True)
    for host in (alpha, beta):
        host.join(rig.etcd.endpoints)
        host.power_on()
    wait_ready(alpha, beta)
    assert OwnershipStore(state_dir(beta), "beta").load(web.uuid).arbiter is ArbiterKind.PAIR
    alpha.run("protect", "web")
    assert ask(web, "get k") == "new"
