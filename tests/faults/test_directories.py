"""With real daemons: each directory that checkpointd writes to becomes full or read-only, on either host.

The takeover then works, or `status` names the directory. In the cluster all other file systems are read-only, so a
takeover that begins to need another directory fails these tests.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import product
from pathlib import Path

import pytest

from checkpointd.hypervisor.embedded import replica_file
from deploy.demos.rig import Rig
from tests.support.harness.processes import send_signal, until
from tests.support.rigs import namespace_cluster
from tests.support.rigs.daemon_clocks import expire
from tests.support.rigs.embedded_hosts import NAME, Host, Hosts, protected, two_hosts
from tests.support.rigs.namespace_cluster import SETTLE_LIMIT, Cluster, Guest, in_box
from tests.support.rigs.small_file_system import small_file_system

pytestmark = pytest.mark.slow

# Each is a separate tmpfs: its path in a host of a pair, and in one of a cluster.
DIRECTORIES = {
    "run": ("run", "/run"),
    "guests": ("run/embedded", "/run/checkpointd/embedded"),
    "state": ("state", "/var/lib/checkpointd"),
    "logs": ("state/logs", "/var/lib/checkpointd/logs"),
}
FULL = ("blocks", "inodes")
FAULTS = (*FULL, "read-only")
SIZE = 512 << 20  # bytes; an undo log needs ample free space
# With each fault. An owner's `guests` holds the memory and the volume of its guest: see test_failed_storage.py.
REPORTED = [("standby", "run"), ("standby", "guests"), ("standby", "state"), ("owner", "run"), ("owner", "state")]
TOLERATED = [*product(["run"], FULL), *product(["logs"], FAULTS)]  # on both hosts at once


@dataclass(frozen=True, slots=True)
class Directory:
    path: str
    prefix: tuple[str, ...] = ()  # runs a command in the host's mount namespace

    def shell(self, script: str) -> None:
        subprocess.run((*self.prefix, "sh", "-ec", script, "sh", self.path), check=True)

    def apply(self, fault: str) -> None:
        if fault == "read-only":  # the file system itself cannot be remounted while files are open for writing
            self.shell('mount --rbind "$1" "$1"; mount -o remount,bind,ro "$1"')
        else:  # the loop repeats if a file has grown meanwhile; a size of 0 would be unlimited
            option, used = ("size", "(%b-%f)*%S+!(%b-%f)") if fault == "blocks" else ("nr_inodes", "%c-%d")
            self.shell(f'until mount -o remount,{option}=$(($(stat -f -c "{used}" "$1"))) "$1"; do sleep 0.01; done')

    def repair(self, fault: str) -> None:
        self.shell(
            'umount --lazy "$1"' if fault == "read-only" else f'mount -o remount,size={SIZE},nr_inodes=9999 "$1"'
        )

    @contextmanager
    def failing(self, fault: str) -> Iterator[None]:
        self.apply(fault)
        try:
            yield
        finally:
            self.repair(fault)

    def is_reported(self, host: Rig, fault: str) -> bool:
        """Return whether `status` on a host fails, and names this directory. Space that was freed is taken again."""
        if fault in FULL:
            self.apply(fault)
        code, text = host.call("status")
        text = "".join(text.split())  # long paths are wrapped
        # A standby's volume that cannot grow is reported before its directory.
        return code != 0 and re.search(rf"directory{self.path}|{self.path}/\w+/[\w-]+\.disk", text) is not None


# -------------------------------------------------------------------- a pair


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with ExitStack() as stack:
        for host, (path, _) in product("ab", DIRECTORIES.values()):
            stack.enter_context(small_file_system(tmp_path / host / path, SIZE))
        yield stack.enter_context(two_hosts(tmp_path))


def of_pair(host: Host, name: str) -> Directory:
    return Directory(str(host.directory / DIRECTORIES[name][0]))


def await_healthy(host: Host) -> None:
    until(lambda: host.call("status").returncode == 0, "the guest's protection")


@pytest.mark.representative
@pytest.mark.parametrize(("role", "name", "fault"), [(*each, fault) for each, fault in product(REPORTED, FAULTS)])
def test_pair_reports_directory_until_it_is_repaired(hosts: Hosts, role: str, name: str, fault: str) -> None:
    alpha, beta = hosts
    protected(alpha, beta)
    await_healthy(alpha)
    directory = of_pair(alpha if role == "owner" else beta, name)
    with directory.failing(fault):
        until(lambda: directory.is_reported(alpha, fault), "the report")
        assert alpha.read() == "old"
    await_healthy(alpha)
    assert alpha.runs_guest


@pytest.mark.parametrize(("name", "fault"), TOLERATED)
def test_pair_fails_over_despite_directory(hosts: Hosts, name: str, fault: str) -> None:
    alpha, beta = hosts
    guest, primary, secondary = protected(alpha, beta)
    await_healthy(alpha)
    with of_pair(alpha, name).failing(fault), of_pair(beta, name).failing(fault):
        primary.kill()
        guest.kill()
        expire(secondary, "active")
        assert beta.read() == "old"


@pytest.mark.representative
@pytest.mark.parametrize(("name", "fault"), [*TOLERATED, ("guests", "inodes"), *product(["state"], FULL)])
def test_pair_switches_over_despite_directory_of_owner(hosts: Hosts, name: str, fault: str) -> None:
    alpha, beta = hosts
    protected(alpha, beta)
    await_healthy(alpha)
    with of_pair(alpha, name).failing(fault):
        alpha.run("switchover", NAME)
        assert beta.runs_guest
        assert beta.read() == "old"


# -------------------------------------------------------------------- a cluster


def of_cluster(host: namespace_cluster.Host, name: str) -> Directory:
    return Directory(DIRECTORIES[name][1], host.mount_prefix)


@contextmanager
def protected_cluster(directory: Path) -> Iterator[tuple[Cluster, Guest]]:
    """Provide two hosts that can write only to DIRECTORIES, and a guest on the first."""
    with Cluster(directory, faulty_storage=False) as cluster:
        for host in cluster.hosts:
            of_cluster(host, "logs").shell('mount -t tmpfs -o mode=700 logs "$1"')
            for path in {"/", "/tmp", "/var/tmp", "/dev/shm", str(directory)}:
                if os.path.isdir(path):
                    Directory(path, host.mount_prefix).shell('mount -o remount,bind,ro "$(stat -c %m "$1")"')
        guest = cluster.add_guest(cluster.hosts[0])
        assert not cluster.settle()
        yield cluster, guest


@pytest.mark.parametrize(("role", "name"), REPORTED)
@in_box()
def test_cluster_reports_directory_until_it_is_repaired(short_tmp_path: Path, role: str, name: str) -> None:
    with protected_cluster(short_tmp_path) as (cluster, guest):
        alpha, beta = cluster.hosts
        directory = of_cluster(alpha if role == "owner" else beta, name)
        for fault in FAULTS:
            with directory.failing(fault):
                until(lambda: directory.is_reported(alpha, fault), f"the report of {fault}", SETTLE_LIMIT)  # noqa: B023
                guest.wait_served()
            assert not cluster.settle()
            if (role, name, fault) != ("owner", "state", "read-only"):
                assert {answer.host for answer in guest.client.answers} == {alpha.name}
        assert (cluster.violations(), cluster.boots(guest)) == ([], 1)


@pytest.mark.parametrize("change", ["failover", "boot", "switchover", "standby-lost"])
@pytest.mark.parametrize("fault", FULL)
@in_box(TEST_TIMEOUTS="product")
def test_cluster_guest_serves_after_a_change_despite_directories(short_tmp_path: Path, fault: str, change: str) -> None:
    with protected_cluster(short_tmp_path) as (cluster, guest):
        alpha, beta = cluster.hosts
        for host in cluster.hosts:
            of_cluster(host, "logs").apply("read-only" if fault == "blocks" else fault)
        run = of_cluster(beta if change in ("failover", "boot") else alpha, "run")
        run.apply(fault)
        until(lambda: run.is_reported(alpha, fault), "the report", SETTLE_LIMIT)
        if change == "switchover":
            alpha.call("switchover", guest.name)  # it reports that the guest has no new standby
        else:
            (beta if change == "standby-lost" else alpha).power_off()
        if change == "boot":
            for pid in beta.pids_of("secondary"):
                send_signal(pid)
            for path in beta.volumes.glob(f"*/*{replica_file.SUFFIX}"):  # the replica's memory
                path.unlink()
            run.repair(fault)  # no daemon starts in a full run directory
        guest.wait_served()
        assert guest.client.answers[-1].host == (alpha if change == "standby-lost" else beta).name
        assert (cluster.violations(), cluster.boots(guest)) == ([], 2 if change == "boot" else 1)
