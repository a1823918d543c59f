"""Each command that takes a guest, on fake Xen hosts, with a PVH and a virtio guest that have a disk and a vif.

A scenario names the commands that it covers, and fails unless each has succeeded in it. The last test compares those
names with the argument parser.
"""

from __future__ import annotations

import argparse
import functools
import os
import signal
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from checkpointd.cli import main
from checkpointd.devices.block import dm
from checkpointd.hypervisor.xen.recovery import engine_state
from checkpointd.util.errors import UnsupportedGuestError
from deploy.demos.cluster_rig import wait_ready
from deploy.demos.etcd import EtcdCluster
from deploy.demos.rig import Daemon
from deploy.hardware_test import client as hardware_client
from tests.support.fakes.dom0 import SUSPEND, UUID
from tests.support.harness import advice
from tests.support.harness.files import find_files
from tests.support.harness.processes import until
from tests.support.rigs.cluster_clocks import clock_of, time_out_owner
from tests.support.rigs.daemon_clocks import expire, wait_for_last_messages
from tests.support.rigs.etcd import etcd_cluster
from tests.support.rigs.xen_hosts import CONFIGS, DEVICE, DISK_BYTES, VOLUME, XenHost

Hosts = tuple[XenHost, XenHost]
Test = Callable[..., None]
COVERED: dict[str, set[str]] = {kind: set() for kind in CONFIGS}  # the commands that have a scenario
EMBEDDED_ONLY = {"guest"}


def covers(*commands: str, kinds: Collection[str] = CONFIGS, quick: Collection[str] = ()) -> Callable[[Test], Test]:
    """Declare the commands of a scenario, each with at most one flag. It runs with each of these `kinds` of guest, and
    is `slow` except with those in `quick`.
    """

    def declare(test: Test) -> Test:
        @functools.wraps(test)
        def checked(**fixtures: Hosts) -> None:
            test(**fixtures)
            hosts = next(iter(fixtures.values()))
            succeeded = [each.arguments for host in hosts for each in host.history if each.code == 0]
            for words in map(str.split, commands):
                assert any(each[0] == words[0] and {*words} <= {*each} for each in succeeded), words

        for kind in kinds:
            COVERED[kind].update(command.partition(" --")[0] for command in commands)
        cases = [pytest.param(kind, marks=() if kind in quick else pytest.mark.slow) for kind in kinds]
        return pytest.mark.parametrize("hosts", cases, indirect=True)(checked)

    return declare


@pytest.fixture
def hosts(request: pytest.FixtureRequest, short_tmp_path: Path) -> Iterator[Hosts]:
    """Two hosts without daemons. The guest runs on the first."""
    with XenHost(short_tmp_path / "a", request.param, 1) as a, XenHost(short_tmp_path / "b", request.param, 50) as b:
        a.boot()
        yield a, b
        for log in find_files(short_tmp_path, "*.log"):
            print(f"--- {log}\n{log.read_text()}")  # noqa: T201 (pytest shows this after a failure)


@pytest.fixture
def xen_pair(hosts: Hosts) -> Hosts:
    """The second host has a secondary without a working fence. The guest is unprotected."""
    for host, peer in (hosts, hosts[::-1]):
        host.run("keys", "trust", "127.0.0.1", "--", peer.run("keys", "show", "--quiet").split()[-1])
        host.environment["CHECKPOINTD_SECONDARY"] = "127.0.0.1:{control}:{bulk}".format(**peer.ports)
    hosts[1].run("disk", "assign", UUID, VOLUME)
    hosts[1].secondary("--fence-command", "false").ready()
    return hosts


@pytest.fixture
def etcd(short_tmp_path: Path) -> Iterator[EtcdCluster]:
    with etcd_cluster(short_tmp_path / "etcd") as made:
        yield made


@pytest.fixture
def cluster(etcd: EtcdCluster, hosts: Hosts) -> Hosts:
    """Both hosts have agents. The guest is unprotected."""
    hosts[1].volume.unlink()  # the cluster creates it
    for host in hosts:
        host.join(etcd.endpoints)
        host.power_on()
    wait_ready(*hosts)
    hosts[1].wait_for(lambda status: bool(status["hosts"][0]["other_guests"]), "the unprotected guest")
    return hosts


def start_primary(host: XenHost, *options: str) -> Daemon:
    primary = host.start("primary", "primary", "web", "--no-metrics", *options)
    primary.state("protected")
    wait_protected(host)
    return primary


def wait_protected(host: XenHost) -> None:
    host.run("status", "web", "--wait", "protected", "--timeout", "60s")


def wait_colo(host: XenHost) -> None:
    until(lambda: (host.status("primary")["colo"] or {}).get("mode") == "colo", "COLO mode")


def assert_unaffected(host: XenHost) -> None:
    """The guest runs without a dirty log or an output buffer."""
    assert (host.xen.host_runs(host.domid), host.xen.host_logs(host.domid)) == (1, 0)
    assert not host.kernel.tap_of(host.interface)


def assert_resumed(host: XenHost, value: int) -> None:
    """The guest runs with this last write, and with the devices of its first boot."""
    assert (host.in_memory, host.on_disk) == (value, value)
    if host.kind == "virtio":
        assert host.toolstack.file(host.domid, "qemu").read_bytes() == b"QEVM booted as domain 1"
    assert host.write() == host.on_disk


def run_remedies(hosts: Hosts, refusal: str) -> None:
    for name, line in advice.advised(refusal):
        host = next(each for each in hosts if each.name == name)
        advice.execute(line.replace(f"rm {VOLUME}", f"rm {host.volume}"), host.run)  # VOLUME is valid only there


def kill_qemu(host: XenHost) -> None:
    os.kill(int(host.toolstack.read(f"/local/domain/{host.domid}/image/device-model-pid")), signal.SIGKILL)


def resize(owner: XenHost, operator: XenHost) -> None:
    """Grow the volume on both hosts, and run `disk resize` on the second."""
    size = owner.volume.stat().st_size + DISK_BYTES
    for host in (owner, operator):
        os.truncate(host.volume, size)
    operator.run("disk", "resize", "web")
    assert owner.kernel.tables[DEVICE].sectors * dm.SECTOR == size
    if owner.kind == "virtio":
        assert str(size) in owner.toolstack.file(owner.domid, "qemu.size").read_text().split()


# -------------------------------------------------------------------- without protection


@covers("save", "save --unsafe-disk", "save --pause", "save --force", "save --destroy", "recover --force")
def test_unprotected_guest_is_resized_recovered_and_saved(hosts: Hosts) -> None:
    a, _ = hosts
    resize(a, a)
    a.xen.xc_domain_shutdown(None, a.domid, SUSPEND)  # as by an interrupted `xl save`
    a.run("recover", "web", "--force")
    assert_unaffected(a)

    image = a.directory / "web.save"
    refusal = a.call("save", "web", str(image))
    assert (refusal.returncode, "Use --pause" in refusal.stdout) == (UnsupportedGuestError.exit_code, True)
    for flag in ("--unsafe-disk", "--pause", "--destroy"):
        assert_unaffected(a)
        value = a.write()
        a.run("save", "web", str(image), "--force", flag)
        assert value.to_bytes(4096, "little") in image.read_bytes()
        assert (b"QEVM" in image.read_bytes()) == (a.kind == "virtio")
        if flag == "--pause":
            assert a.xen.xc_domain_unpause(None, a.domid) == 0
    assert (a.toolstack.domains(), a.kernel.tables) == ({}, {})


@covers("check", "check --estimate", "disk assign", "disk unassign", quick=CONFIGS)
def test_check_accepts_and_samples_an_unprotected_guest(xen_pair: Hosts) -> None:
    a, b = xen_pair
    result = a.json("check", "web", "--estimate")
    messages = {item["name"]: item["message"] for item in result["items"] if item["verdict"] == "ok"}
    assert messages["type"].startswith("PVH" if a.kind == "pvh" else "HVM with virtio")
    assert "is replicated" in messages["disk"]
    assert "is buffered" in messages["output"]
    assert (result["cost"], result["sample"]["guest"]["pause_ns"] > 0) == (None, True)
    assert_unaffected(a)
    b.run("disk", "unassign", UUID, VOLUME)
    assert "disk assign" in a.call("check", "web").stdout


# -------------------------------------------------------------------- a pair


@covers("primary", "status", "reload", "disk quiesce", "drill", "switchover", "switchover --dry-run", "history")
def test_pair_guest_is_copied_drilled_and_moved(xen_pair: Hosts) -> None:
    a, b = xen_pair
    primary = start_primary(a)
    assert a.json("reload", "web", "--interval", "200ms")["changed"]
    value, backup = a.write(), b.directory / "backup"
    b.run("disk", "quiesce", "web", "--", "cp", str(b.volume), str(backup))
    assert backup.read_bytes() == a.volume.read_bytes()
    probe = "sh -c 'xenstore-read /local/domain/$CHECKPOINTD_DRILL_DOMID/name'"
    assert "web--drill" in b.run("drill", "web", "--buffer", "16MiB", "--probe", probe)
    assert ("web--drill" in b.toolstack.domains(), b.kernel.tables) == (False, {})
    assert a.json("switchover", "web", "--dry-run")["changed"]
    a.run("switchover", "web")
    assert_resumed(b, value)
    assert (primary.wait(), a.toolstack.domains(), a.kernel.tables) == (0, {}, {})
    assert "switchover web" in a.run("history", "web")


@covers("failover --force", "disk resize", quick=["virtio"])
def test_pair_resized_guest_fails_over_by_force(xen_pair: Hosts) -> None:
    a, b = xen_pair
    start_primary(a)
    os.truncate(b.volume, 2 * DISK_BYTES)
    resize(a, a)
    wait_protected(a)
    value = a.write()
    a.power_off()
    wait_for_last_messages(b)
    expire(b.daemons[0], "peer-lost")
    b.run("failover", "web", "--force")
    until(lambda: b.status("secondary")["domains"][0]["state"] == "active", "the promotion")
    assert_resumed(b, value)
    assert b.kernel.tables[DEVICE].sectors * dm.SECTOR == 2 * DISK_BYTES


@covers("switchover", kinds=["pvh"])
def test_pair_guest_leaves_an_owner_without_a_toolstack_after_a_site_failure(xen_pair: Hosts) -> None:
    a, b = xen_pair
    start_primary(a)
    value = a.write()
    b.power_off()
    a.kernel.write(DEVICE, (value + 1).to_bytes(dm.SECTOR, "little"))
    a.power_off()
    a.kernel.tables.clear()
    (a.directory / "boot_id").write_text(f"{uuid4()}\n")
    b.secondary("--fence-command", "false").ready()
    assert "checkpointd switchover web" in b.call("xl", "create", "-q", str(b.config)).stdout
    (version := a.directory / "sys/hypervisor/version").rename(a.directory / "version")  # the host runs without Xen
    assert "is stopped on" in a.run("switchover", "web")
    (a.directory / "version").rename(version)
    assert b.volume.read_bytes() == a.volume.read_bytes()
    b.boot()
    assert "runs on the peer" in a.call("xl", "create", "-q", str(a.config)).stdout
    a.secondary("--fence-command", "false").ready()
    start_primary(b)
    value = b.write()
    until(lambda: a.on_disk == value, "the write on the former owner")


@covers("standalone --force", "disk accept", "discard")
def test_pair_guest_continues_alone_and_is_restored_from_a_backup(xen_pair: Hosts) -> None:
    a, b = xen_pair
    value, backup = a.write(), a.volume.read_bytes()
    primary = start_primary(a)
    a.write()
    b.power_off()
    expire(primary, "disconnected")
    a.run("standalone", "web", "--force")
    primary.stop()
    assert_unaffected(a)
    a.run("xl", "destroy", "web")

    a.volume.write_bytes(backup)
    assert "disk accept" in a.call("xl", "create", "-q", str(a.config)).stdout
    a.run("disk", "accept", "web")
    a.boot()
    b.secondary("--fence-command", "false").ready()
    b.run("discard", "web")
    start_primary(a)
    until(lambda: b.on_disk == value, "the restored content on the standby")


@covers("recover")
def test_pair_guest_is_recovered_after_the_death_of_primary_and_supervisor(xen_pair: Hosts) -> None:
    a, b = xen_pair
    primary = start_primary(a)
    state = engine_state.load(a.run_dir, a.domid)
    assert state
    assert state.supervisor_pid
    primary.signal(signal.SIGSTOP)
    os.kill(state.supervisor_pid, signal.SIGKILL)
    primary.kill()
    b.power_off()
    assert "standalone web --force" in a.run("recover", "web")
    assert (a.xen.host_runs(a.domid), a.xen.host_logs(a.domid)) == (1, 0)
    assert a.kernel.tap_of(a.interface), "the output stays blocked"
    a.run("standalone", "web", "--force")
    assert not a.kernel.tap_of(a.interface)


@covers("history", kinds=["virtio"], quick=["virtio"])
def test_pair_guest_without_its_qemu_fails_over_without_a_fence(xen_pair: Hosts) -> None:
    a, b = xen_pair
    primary = start_primary(a)
    value = a.write()
    kill_qemu(a)
    assert (primary.wait(), a.toolstack.domains()) == (0, {})
    assert_resumed(b, value)
    assert "device model" in b.run("history", "web")


@covers("check --mode", "primary --mode", "reload --mode", kinds=["pvh"])  # COLO mode supports no other
def test_pair_in_colo_mode_moves_the_guest(xen_pair: Hosts) -> None:
    a, b = xen_pair
    a.run("check", "web", "--mode", "colo")
    primary = start_primary(a, "--mode", "colo")
    wait_colo(a)
    a.run("reload", "web", "--mode", "remus")
    until(lambda: "web--replica-shell" in b.toolstack.domains(), "the end of the secondary VM")
    a.run("reload", "web", "--mode", "colo")
    wait_colo(a)
    assert "web--secondary-vm" in b.toolstack.domains()
    value = a.write()
    a.run("switchover", "web")
    assert_resumed(b, value)
    assert primary.wait() == 0


# -------------------------------------------------------------------- a cluster


@covers("protect", "switchover --to", "stop", "configure", "start", "unprotect")
def test_cluster_guest_is_moved_stopped_configured_and_released(cluster: Hosts) -> None:
    a, b = cluster
    b.run("protect", "web")
    value = a.write()
    a.run("switchover", "web", "--to", "b")
    assert_resumed(b, value)
    value = b.write()
    a.run("stop", "web")
    assert "web" not in b.toolstack.domains()
    a.config.write_text(CONFIGS[a.kind].replace("memory = 4", "memory = 6"))
    a.run("configure", "web", str(a.config))
    a.run("start", "web")
    assert (b.in_memory, a.on_disk, b.on_disk) == (0, value, value)
    assert b.toolstack.listing(b.domid)[0]["config"]["b_info"]["max_memkb"] == 6 << 10
    a.run("unprotect", "web")
    assert_unaffected(b)


# The scenarios above run each of the remaining commands with both kinds. A cluster takes 5 to 15 CPU seconds, so these
# variants alternate between the kinds.


@covers("protect --standby", "check --estimate", "drill", "disk resize", "unprotect --purge", kinds=["virtio"])
def test_cluster_commands_run_on_the_other_host(cluster: Hosts) -> None:
    a, b = cluster
    assert b.json("check", "web", "--estimate")["sample"]
    b.volume.write_bytes(b"\xff" * DISK_BYTES)
    run_remedies(cluster, b.call("protect", "web").stdout)
    b.run("protect", "web", "--standby", "b")
    a.write()
    b.run("disk", "quiesce", "web", "--", "cmp", str(a.volume), str(b.volume))
    assert b.json("check", "web", "--estimate")["cost"]
    assert b.json("reload", "web")["forwarded_to"] == "a"
    assert "its kernel runs" in a.run("drill", "web", "--buffer", "16MiB")
    resize(a, b)
    wait_protected(b)
    assert "disk resize web" in a.run("history", "web")
    b.run("unprotect", "web", "--purge")
    assert_unaffected(a)
    assert (b.toolstack.domains(), b.json("disk", "list")["guests"]) == ({}, [])


@covers("stop --force", "discard", "configure --restart", "disk accept --disk", kinds=["pvh"])
def test_cluster_guest_is_restored_from_a_backup_and_gets_another_disk(cluster: Hosts) -> None:
    a, b = cluster
    value, backup = a.write(), a.volume.read_bytes()
    a.run("protect", "web")
    a.write()
    a.run("stop", "web", "--force")
    a.volume.write_bytes(backup)
    a.run("disk", "accept", "web")
    b.run("discard", "web")
    a.run("start", "web")
    wait_protected(a)
    until(lambda: b.on_disk == value, "the restored content on the standby")

    b.config.write_text(CONFIGS[b.kind].replace("disk =", "# disk ="))
    b.run("configure", "web", str(b.config), "--restart")
    assert a.kernel.tables == {}
    a.volume.write_bytes(bytes(DISK_BYTES))
    run_remedies(cluster, a.call("configure", "web", str(a.config), "--restart").stdout)
    a.run("configure", "web", str(a.config), "--restart")
    value = a.write()
    until(lambda: b.on_disk == value, "the write on the standby")


@covers("history", "unprotect --purge", "disk unassign", kinds=["pvh"])
def test_hardware_test_finds_its_evidence_in_the_history_and_leaves_no_guest(cluster: Hosts) -> None:
    """The sequence of docs/guide/hardware-test.md."""

    def verdict() -> str:
        return hardware_client.verdict("", a.json("history", "web")["events"])[0]

    a, b = cluster
    a.run("protect", "web", "--standby", "b")
    a.run("switchover", "web")
    a.run("drill", "web", "--buffer", "16MiB")
    assert verdict() == "INCONCLUSIVE"
    b.power_off()
    time_out_owner(a)
    until(lambda: verdict() == "PASSED", "the failover in the history")
    b.power_on()
    wait_protected(a)
    a.run("unprotect", "web", "--purge")
    a.run("xl", "destroy", "web")
    a.run("disk", "unassign", "web", VOLUME)
    assert [host.json("status")["guests"] for host in cluster] == [[], []]


@covers("failover --force", kinds=["pvh"])
def test_cluster_without_etcd_and_owner_fails_over_by_force(cluster: Hosts, etcd: EtcdCluster) -> None:
    a, b = cluster
    a.run("protect", "web")
    value = a.write()
    etcd.close()
    a.power_off()
    time_out_owner(b)
    b.run("failover", "web", "--force")
    until(lambda: b.status("secondary")["domains"][0]["state"] == "active", "the promotion")
    assert_resumed(b, value)


@covers("protect", kinds=["virtio"])
def test_cluster_guest_without_its_qemu_fails_over_and_is_booted_without_a_replica(cluster: Hosts) -> None:
    a, b = cluster
    a.run("protect", "web")
    value = a.write()
    kill_qemu(a)
    until(lambda: "web" in b.toolstack.domains() and "web" not in a.toolstack.domains(), "the failover")
    assert_resumed(b, value)

    b.run("drain", "a")
    value, domid = b.write(), b.domid
    kill_qemu(b)
    until(lambda: b.toolstack.domains().get("web", domid) != domid, "the boot")
    assert (b.in_memory, b.on_disk) == (0, value)


@covers("standalone --force", kinds=["virtio"])
def test_cluster_without_etcd_and_standby_continues_by_force(cluster: Hosts, etcd: EtcdCluster) -> None:
    a, b = cluster
    a.run("protect", "web")
    etcd.close()
    b.power_off()
    clock_of(a, "primary").expire(lambda: a.status("primary")["state"] != "protected", "the peer timeout")
    a.run("standalone", "web", "--force")
    until(lambda: not a.kernel.tap_of(a.interface), "unbuffered output")
    assert a.write() != b.on_disk


# -------------------------------------------------------------------- completeness


def guest_commands(parser: argparse.ArgumentParser, name: str = "") -> Iterator[str]:
    """Yield the full name of each command with an argument that selects a guest."""
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for word, command in action.choices.items():
                yield from guest_commands(command, f"{name} {word}".strip())
        elif action.dest in ("guest", "guests", "domid", "uuid") or action.metavar == "GUEST":
            yield name


def test_each_command_that_takes_a_guest_has_a_scenario_with_each_kind() -> None:
    commands = set(guest_commands(main.build_parser(main.COMMANDS))) - EMBEDDED_ONLY
    for kind, covered in COVERED.items():
        assert covered == commands, f"Add a scenario with a {kind} guest, and name the command in covers()."
