"""The life of a guest in a cluster: PostgreSQL under load, on the installed package, without a fence.

The hosts are set up with the commands of docs/guide/cluster.md. The three etcd members run on this machine, where an
emulated processor does not delay their elections.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from deploy.demos.etcd import EtcdCluster, Member
from tests.support.lab import database, image, machine, provision, requirements
from tests.support.lab.clients import Client
from tests.support.lab.console import CONSOLES, Console
from tests.support.lab.daemons import TIMEOUT_FACTOR
from tests.support.lab.database import BOOTED, DATABASE, SIZE
from tests.support.lab.disks import wait_disk_io
from tests.support.lab.guests import ADDRESS, MAC, REBOOT_PORT, STORAGE_PATHS, STORE, STORE_UUID, Guest
from tests.support.lab.machine import Machine
from tests.support.lab.paths import HOSTS, ROOT, SUITES, Place
from tests.support.lab.rig import (
    EPOCH_MEMORY,
    FAILOVER_LIMIT,
    FIRMWARE_LIMIT,
    PEER_TIMEOUT,
    PROTECT_LIMIT,
    RELAXED_TIMEOUTS,
    Rig,
    RunningGuest,
)
from tests.support.lab.switch import Wire
from tests.support.lab.tellers import (
    BOOKINGS,
    CHECK,
    PSQL,
    TABLES,
    TELLERS,
    Teller,
    check_books,
    kernel_log,
    wait_commits,
)

COMMAND_LIMIT = 2 * PROTECT_LIMIT  # s; one full sync of the busy database has taken 763 s on a slow machine
SMALL = Guest("web", pages=64, rate=10, store=True, requests=5)
VIRTIO = replace(SMALL, hvm=True, pv_drivers=False, virtio=True, native_tsc=False, network=True, service=True)
GROWN = 32 << 20  # bytes of the small guest's disk after `disk resize`
THIS_MACHINE = "10.0.2.2"  # as the hosts reach its loopback address, through QEMU's user network
IO_ERROR = re.compile(r".*(?:I/O [Ee]rror|error, dev |EXT4-fs error).*")  # a line of a kernel's log
CONFIGURATION: dict[str, Mapping[str, object]] = {
    "primary": RELAXED_TIMEOUTS,
    "secondary": {
        "peer-timeout": PEER_TIMEOUT,
        "receive-buffer": EPOCH_MEMORY,
        "allow-guest-settings": f"serial=file:{CONSOLES}/*",
        "storage-paths": STORAGE_PATHS,
    },
    "agent": {"timeout-factor": TIMEOUT_FACTOR},
}


@pytest.fixture
def drives(file_system: Path, tmp_path: Path) -> dict[str, Path]:
    """The file behind each host's drive: the guest's disk on host a, and an empty one on host b."""
    shutil.copyfile(file_system, tmp_path / "a")
    (tmp_path / "b").touch()
    os.truncate(tmp_path / "b", SIZE)
    return {name: tmp_path / name for name in HOSTS}


@pytest.fixture
def power_on(lab: Place, drives: Mapping[str, Path], pytestconfig: pytest.Config) -> Callable[[Machine], None]:
    suites = dict(word.split(":") for word in pytestconfig.getoption("--xen-suites").split(","))

    def power_on(host: Machine) -> None:
        suite = SUITES[suites[host.name]]
        devices = [*database.built_in(drives[host.name]), *host.second_link_devices()]
        host.power_on(suite, image.ensure(lab, suite, print), devices=devices)

    return power_on


@pytest.fixture
def hosts(lab: Place, power_on: Callable[[Machine], None], pytestconfig: pytest.Config) -> Iterator[dict[str, Machine]]:
    """Newly installed hosts, which have checkpointd only from its Debian package."""
    requirements.install()
    machine.down(lab)
    hosts = {name: Machine(lab, name) for name in HOSTS}
    for host in hosts.values():
        power_on(host)
    package = ROOT / requirements.run(ROOT / "deploy/package").split()[-1]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda host: install(host, package), hosts.values()))
    yield hosts
    if not pytestconfig.getoption("--keep-lab"):
        machine.down(lab)


def install(host: Machine, package: Path) -> None:
    host.wait_up()
    host.put("/root", package)
    database.put_ramdisk(host)
    lines = [
        line
        for table, options in CONFIGURATION.items()
        for line in (f"[{table}]", *(f"{name} = {json.dumps(value)}" for name, value in options.items()))
    ]
    host.ssh(
        f"dpkg -i /root/{package.name} && printf '%s\\n' {shlex.join(lines)} >/etc/checkpointd.toml"
        " && echo nvme >/etc/modules-load.d/nvme.conf && modprobe nvme && sync"
    )


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[EtcdCluster]:
    """Three members with TLS, which share one address and its certificate. `tls` has a bundle for each host."""
    tls, machines = tmp_path / "tls", (f"etcd={THIS_MACHINE}", "a=127.0.0.2", "b=127.0.0.3")
    requirements.run(Path(sys.executable).with_name("checkpointd"), "cluster", "certificates", *machines, "--out", tls)
    with EtcdCluster(tmp_path / "etcd", [Member(f"etcd{n}", certificates=tls / "etcd") for n in range(3)]) as cluster:
        yield cluster.start()


def progress(text: str) -> None:
    """Print a line with the time, as in the hosts' journals."""
    sys.stdout.write(f"{time.strftime('%H:%M:%S', time.gmtime())} {text.rstrip()}\n")
    sys.stdout.flush()


def checkpointd(host: Machine, arguments: str) -> str:
    """Run a command that must succeed, and log it. Return its output."""
    began = time.monotonic()
    # The daemons saturate the emulated processor. At the default priority, a command would take minutes to start.
    result = host.ssh(f"nice -n -18 checkpointd {arguments}", timeout=COMMAND_LIMIT + 60)
    progress(f"{host.name}# checkpointd {arguments} ({time.monotonic() - began:.0f} s)\n{result.out}{result.err}")
    return result.out + result.err


def join(rig: Rig, etcd: EtcdCluster, addresses: Callable[[Machine], str]) -> None:
    urls = etcd.endpoints.replace("127.0.0.1", THIS_MACHINE)
    for host in (rig.b, rig.a):
        host.put("/root", etcd.directory.with_name("tls") / host.name)
        checkpointd(host, f"cluster join --etcd {urls} --address {addresses(host)} --certificates /root/{host.name}")


def protect_database(rig: Rig, etcd: EtcdCluster, wire: Wire, addresses: Callable[[Machine], str]) -> None:
    """Boot the guest on host a, let both hosts join the cluster with these addresses, and protect the guest."""
    running = rig.create(DATABASE, ticks=0)
    join(rig, etcd, addresses)
    running.console.wait_for("database system is ready to accept connections", BOOTED)
    wire.run(*PSQL, f"--command={TABLES}")
    checkpointd(rig.b, f"protect {DATABASE.name} --interval 1s --standby b --overwrite --timeout {COMMAND_LIMIT:.0f}s")


def protect_small(rig: Rig, etcd: EtcdCluster, guest: Guest) -> RunningGuest:
    """Like protect_database(), for a variant of SMALL."""
    rig.a.ssh(f"truncate -s 16M {STORE}")
    for host in (rig.a, rig.b):
        provision.put_ramdisk(host)
    if guest.hvm:
        provision.put_boot_disk(rig.a, guest)
    running = rig.create(guest)
    join(rig, etcd, lambda host: host.address)
    interval = "3s" if guest.hvm else "1s"  # see test_hvm.INTERVAL
    checkpointd(rig.b, f"protect {guest.name} --interval {interval} --timeout {COMMAND_LIMIT:.0f}s")
    return running


def grow_disk(rig: Rig, console: Console) -> None:
    """Grow the disk of a variant of SMALL, and wait until the guest has the new size, and is protected."""
    for host in (rig.b, rig.a):
        host.ssh(f"truncate -s {GROWN} {STORE}")
    assert f"to {GROWN} bytes" in checkpointd(rig.b, "disk resize web")
    console.wait_for(f"store resized to {GROWN}", PROTECT_LIMIT)
    checkpointd(rig.b, f"status --wait protected --timeout {COMMAND_LIMIT:.0f}s")


@pytest.mark.loses_host
def test_database_survives_switchovers_and_the_loss_of_each_host_without_an_operator(
    hosts: Mapping[str, Machine],
    etcd: EtcdCluster,
    wire: Wire,
    drives: Mapping[str, Path],
    power_on: Callable[[Machine], None],
    record_property: Callable[[str, object], None],
) -> None:
    a, b, name = hosts["a"], hosts["b"], DATABASE.name
    with Rig(a, b) as rig, ExitStack() as working:
        protect_database(rig, etcd, wire, lambda host: host.address)
        tellers = [working.enter_context(Teller(wire, number + 1)) for number in range(TELLERS)]
        wait_commits(tellers)

        for target in (b, a):  # commands run on the standby, whose emulated processor is less busy
            checkpointd(target, f"switchover {name} --timeout {COMMAND_LIMIT:.0f}s")
            wait_commits(tellers)
            assert "p" not in (rig.state(target, name) or "p"), f"the guest does not run on host {target.name}"

        a.pull_plug()
        wait_commits(tellers)
        power_on(a)
        checkpointd(b, f"status --wait protected --timeout {COMMAND_LIMIT:.0f}s")
        wait_commits(tellers)

        b.pull_plug()
        wait_commits(tellers)
        working.close()
        confirmed = [teller.confirmed for teller in tellers]
        check_books(wire, confirmed)
        wire.run(*PSQL, f"--command={CHECK}")

        a.wait_up()
        checkpointd(a, f"history {name}")
        a.ssh(f"xl shutdown {name}")
        stopped = f"until checkpointd status | grep -q '^{name} *stopped'; do sleep 5; done"
        a.ssh(f"timeout {FAILOVER_LIMIT:.0f} sh -c {shlex.quote(stopped)} && sync", timeout=FAILOVER_LIMIT + 60)
        assert "recover" not in requirements.run("e2fsck", "-f", "-n", drives["a"]), "the file system was not unmounted"

        a.ssh(f"truncate -s 0 {CONSOLES}/guest-{name}.log")  # it has the messages of the first boot
        console = rig.console(a, name)
        a.ssh(f"checkpointd start {name} --timeout 1s", check=False)  # without host b, it is never protected
        console.wait_for("database system was shut down at", BOOTED)
        console.wait_for("database system is ready to accept connections", BOOTED)
        check_books(wire, confirmed)
    record_property("confirmed_commits", sum(confirmed))


@pytest.mark.loses_host
def test_routine_changes_of_a_small_guest(hosts: Mapping[str, Machine], etcd: EtcdCluster, wire: Wire) -> None:
    """The procedures of docs/guide/changes.md, and a drill. The hosts stay on after `cluster shutdown`."""
    a, b, file, added = hosts["a"], hosts["b"], "/etc/xen/web.cfg", "/root/added.img"
    large = replace(SMALL, memory=192, network=True).config()
    second_disk = f"'format=raw,vdev=xvdb,access=rw,script=block-checkpointd,target={added}',"

    def run(arguments: str, host: Machine = b) -> str:
        return checkpointd(host, f"{arguments} --timeout {COMMAND_LIMIT:.0f}s")

    def edit(text: str) -> None:
        b.ssh(f"printf %s {shlex.quote(text)} >{file}")

    def resources() -> tuple[int, int, int]:
        config = json.loads(a.ssh("xl list -l web").out)[0]["config"]
        return config["b_info"]["max_memkb"] >> 10, len(config["disks"]), len(config["nics"])

    with Rig(a, b) as rig:
        a.ssh(f"head -c 4M /dev/urandom >{added}")
        console = protect_small(rig, etcd, SMALL).console

        edit(large.replace("disk=[", f"disk=[{second_disk}"))
        assert "is protected by b" in run(f"configure web {file} --restart")
        assert resources() == (192, 2, 1)
        wait_disk_io(console, time.monotonic(), PROTECT_LIMIT)
        run("drain a")
        assert "now runs on a" in run("undrain a --return-guests", a)
        wait_disk_io(console, time.monotonic(), PROTECT_LIMIT)
        assert "already has this definition" in run(f"configure web {file}")

        assert "b has all its disk writes" in run("cluster shutdown")
        assert a.ssh(f"sha256sum {STORE} {added}").out == b.ssh(f"sha256sum {STORE} {added}").out
        edit(large)
        since = a.ssh("date +%s").out.strip()
        assert "disk xvdb: removed" in run("cluster start"), "the edited file is not reported"
        assert "the change logs show" in a.ssh(f"journalctl -u checkpointd-primary@{STORE_UUID} --since @{since}").out

        assert "is protected by b" in run(f"configure web {file} --restart")
        assert resources() == (192, 1, 1)
        wait_disk_io(console, time.monotonic(), PROTECT_LIMIT)

        grow_disk(rig, console)
        assert replication(b)["disks"]["bytes"] == GROWN

        probe = shlex.quote(f"ping -c 1 -w 240 {ADDRESS}")
        assert "has reconnected" in checkpointd(b, f"drill web --buffer 32MiB --probe {probe}")
        console.wait_ticks(2, after=time.monotonic())
        run("stop web --force")


@pytest.mark.loses_host
def test_routine_changes_of_a_virtio_guest(hosts: Mapping[str, Machine], etcd: EtcdCluster, wire: Wire) -> None:
    """Each of these steps involves QEMU. The guest boots from its own disk, on the host that has received it."""
    a, b, file, timeout = hosts["a"], hosts["b"], "/etc/xen/web.cfg", f"--timeout {COMMAND_LIMIT:.0f}s"
    with Rig(a, b) as rig:
        protect_small(rig, etcd, VIRTIO)
        with Client(wire) as client:
            client.wait(3)
            checkpointd(b, f"switchover web {timeout}")
            client.wait(3, after=time.monotonic())
            console = rig.console(b, "web")
            grow_disk(rig, console)
            client.wait(3, after=time.monotonic())

        console.clear()
        wire.connect(ADDRESS, REBOOT_PORT, PROTECT_LIMIT).close()
        console.wait_for("stored 1 ", FIRMWARE_LIMIT)
        checkpointd(a, f"status --wait protected {timeout}")

        console.clear()
        a.ssh(f"printf %s {shlex.quote(replace(VIRTIO, memory=192).config())} >{file}")
        assert "is protected by a" in checkpointd(a, f"configure web {file} --restart {timeout}")
        assert json.loads(b.ssh("xl list -l web").out)[0]["config"]["b_info"]["max_memkb"] == 192 << 10
        console.wait_for("stored 1 ", FIRMWARE_LIMIT)
        with Client(wire) as client:
            client.wait(3)


@pytest.mark.loses_host
def test_reboot_of_the_owner_moves_its_guest_live(
    hosts: Mapping[str, Machine], etcd: EtcdCluster, wire: Wire, power_on: Callable[[Machine], None]
) -> None:
    """The guest's connection would also survive a failover, so the journal must show that the host was drained."""
    a, b = hosts["a"], hosts["b"]
    with Rig(a, b) as rig:
        protect_small(rig, etcd, replace(SMALL, network=True, service=True, beacons=False))
        with Client(wire) as client:
            client.wait(3)
            a.power_off(COMMAND_LIMIT)  # QEMU would also exit at a reboot
            power_on(a)
            client.wait(3, after=time.monotonic())
            a.wait_up()
            progress(journal := a.ssh("journalctl --boot -1 --unit 'checkpointd*' --lines 100").out)
            assert "web -> b" in journal
            assert "a is empty." in journal
            checkpointd(b, f"status --wait protected --timeout {COMMAND_LIMIT:.0f}s")
            client.wait(3, after=time.monotonic())
        wait_disk_io(rig.console(b, "web"), time.monotonic(), PROTECT_LIMIT)


def replication(host: Machine) -> dict[str, Any]:
    """Return the status of the guest's primary, from `status` on this host. A busy primary may miss a request."""
    deadline = time.monotonic() + FAILOVER_LIMIT
    while True:
        result = host.ssh("nice -n -18 checkpointd status --json", check=False)  # a degraded cluster gives code 1
        (guest,) = json.loads(result.out)["guests"]
        progress(f"{host.name} shows: {guest['state']} on {guest['host']}, term {guest['term']}, {guest['detail']}")
        if guest["primary"]:
            return dict(guest["primary"])
        assert time.monotonic() < deadline, result.out


@pytest.mark.loses_host
def test_database_survives_pulled_cables_and_a_failed_volume_without_an_operator(
    hosts: Mapping[str, Machine], etcd: EtcdCluster, wire: Wire, record_property: Callable[[str, object], None]
) -> None:
    """After `protect`, commands only read the status. In this order, the faults need only one further sync, and
    no wait for the hold-down: a move for the network does not delay one for storage.
    """
    a, b, tellers = hosts["a"], hosts["b"], list[Teller]()

    def fail(host: Machine, command: str, fault: str) -> str:
        """Cause a fault in QEMU's monitor, and return the name of the host that then serves the tellers."""
        progress(f"{fault} on {host.name}: {command}")
        began = time.monotonic()
        assert host.monitor(command) == ""
        wait_commits(tellers)
        seconds, serving = round(time.monotonic() - began), wire.seen(lambda frame: frame.source == MAC)[-1].host
        progress(f"after {seconds} s, {serving} has confirmed {BOOKINGS} further commits on each connection")
        record_property(f"{fault}_s", seconds)
        return serving

    with Rig(a, b) as rig, ExitStack() as working:
        protect_database(rig, etcd, wire, lambda host: f"{host.address},{host.configure_second_link()}")
        tellers += [working.enter_context(Teller(wire, number + 1)) for number in range(TELLERS)]
        wait_commits(tellers)

        before = replication(b)
        assert fail(a, "set_link link off", "replication_cable") == "a"
        after = replication(b)
        progress(f"links: {after['links']}")

        checkpointd(b, f"status --wait protected --timeout {COMMAND_LIMIT:.0f}s")
        assert fail(a, "set_link wire off", "client_cable") == "b"
        a.monitor("set_link wire on")
        a.monitor("set_link link on")

        checkpointd(a, f"status --wait protected --timeout {COMMAND_LIMIT:.0f}s")
        # The NVMe controller stays, and fails each request.
        assert fail(b, f"drive_del {DATABASE.name}", "volume_errors") == "a"

        working.close()
        confirmed = [teller.confirmed for teller in tellers]
        check_books(wire, confirmed)
        wire.run(*PSQL, f"--command={CHECK}")
        progress(f"the database is intact, and has all {sum(confirmed)} confirmed commits")
        checkpointd(a, f"history {DATABASE.name}")
        assert IO_ERROR.findall(kernel_log(wire)) == []
        assert IO_ERROR.search(b.ssh("dmesg").out), "the volume of host b has returned no error"
    # These come last, so that one run of half an hour shows the outcome of all three faults.
    assert [link["active"] for link in after["links"]] == [False, True]
    assert (after["term"], after["since"]) == (before["term"], before["since"]), "the replication cable caused a sync"
    record_property("confirmed_commits", sum(confirmed))
