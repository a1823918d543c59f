"""A mirrored guest boots on its standby with every commit, and a switchover moves it with its connections."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from tests.support.lab import database
from tests.support.lab.clients import Client
from tests.support.lab.daemons import TIMEOUT_FACTOR, Daemon
from tests.support.lab.database import BOOTED, DATABASE, DRIVE, PSQL, UUID
from tests.support.lab.disks import wait_disk_io
from tests.support.lab.guests import ADDRESS, PING_IN_VLAN
from tests.support.lab.paths import Place
from tests.support.lab.rig import FAILOVER_LIMIT, PROTECT_LIMIT, STATUS_EVERY, Rig
from tests.support.lab.switch import Wire
from tests.support.tour import client as commits
from tests.system.xen.test_virtio import VIRTIO

COMMAND = f"CHECKPOINTD_TIMEOUT_FACTOR={TIMEOUT_FACTOR} checkpointd"


@pytest.fixture
def drives(lab: Place, rig: Rig, file_system: Path) -> Iterator[None]:
    """The database guest's volume on each host. Both are equal, to shorten the sync."""
    with ExitStack() as stack:
        for host in (rig.a, rig.b):
            drive = shutil.copyfile(file_system, lab.path / f"mirrored-{host.name}.img")
            stack.callback(drive.unlink)
            stack.enter_context(database.plugged_in(host, drive))
            stack.callback(lambda host=host: host.record and host.pull_plug())  # a drive in use cannot be detached
        rig.assign(UUID, DRIVE, discard=True)
        yield


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + PROTECT_LIMIT
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(STATUS_EVERY)


def wait_mirrored(rig: Rig, primary: Daemon) -> None:
    rig.follow(primary).wait_for("-> mirrored", PROTECT_LIMIT)
    wait_until(lambda: not rig.domain(rig.b, "secondary")["not_ready"], "the standby's readiness check")


def start_commits(wire: Wire) -> commits.Client:
    wire.run(*PSQL, "--command=CREATE TABLE commits (number int PRIMARY KEY)")
    return commits.Client(partial(wire.connect, ADDRESS, commits.PORT, PROTECT_LIMIT), confirmed=0, pause=1.0)


def lose_owner(rig: Rig, secondary: Daemon, client: commits.Client) -> None:
    """Cut the power of host a, and check that host b boots the guest without a command. The client reconnects, and
    raises LabError if the database has lost a confirmed commit.
    """
    there = rig.console(rig.b, DATABASE.name)
    assert client.wait(2, FAILOVER_LIMIT)
    rig.a.pull_plug()
    there.wait_for("database system is ready to accept connections", FAILOVER_LIMIT + BOOTED)
    assert "was not properly shut down" in there.text
    assert client.wait(3, FAILOVER_LIMIT)
    assert client.connections > 1
    assert "Booting the guest from its disks" in secondary.read_log()
    assert rig.uuid(rig.b, DATABASE.name) == UUID


@pytest.mark.loses_host
@pytest.mark.usefixtures("drives")
def test_owner_fails_during_the_memory_sync(rig: Rig, wire: Wire) -> None:
    """The lowest --sync-rate makes the pre-copy last for minutes."""
    secondary = rig.secondary()
    primary = rig.primary(database.boot(rig, rig.a), "--mode", "disks", interval=None)
    wait_mirrored(rig, primary)
    with start_commits(wire) as client:
        assert client.wait(2, FAILOVER_LIMIT)
        rig.a.ssh(f"{COMMAND} reload {DATABASE.name} --mode remus --sync-rate 1MiB", timeout=PROTECT_LIMIT)
        wait_until(lambda: rig.domain(rig.b, "secondary")["replica_bytes"], "the first pages")
        assert "-> protected" not in primary.read_log()
        lose_owner(rig, secondary, client)


@pytest.mark.loses_host
@pytest.mark.usefixtures("drives")
def test_pv_guest_is_drilled_and_boots_with_every_commit(rig: Rig, wire: Wire) -> None:
    secondary = rig.secondary()
    primary = rig.primary(database.boot(rig, rig.a, replace(DATABASE, pv=True)), "--mode", "disks", interval=None)
    wait_mirrored(rig, primary)
    assert rig.domain(rig.a, "primary")["memory_problem"]["code"] == "pv-guest"
    with start_commits(wire) as client:
        drill = f"{COMMAND} drill {DATABASE.name} --buffer 64MiB --timeout {BOOTED:.0f}s"
        assert "it has booted" in " ".join(rig.b.ssh(drill, timeout=2 * BOOTED).out.split())
        lose_owner(rig, secondary, client)
    assert '"type": "pv"' in rig.b.ssh(f"xl list -l {DATABASE.name}").out


def test_virtio_guest_is_switched_over_with_its_connections(rig: Rig, wire: Wire) -> None:
    guest = replace(VIRTIO, service=True)
    rig.make_volumes(guest)
    secondary = rig.secondary()
    primary = rig.primary(rig.create(guest), "--mode", "disks", interval=None)
    wait_mirrored(rig, primary)
    with closing(Client(wire)) as client:
        client.wait(3)
        assert rig.domain(rig.b, "secondary")["replica_bytes"] == 0
        rig.a.ssh(f"{COMMAND} switchover {guest.name}", timeout=PROTECT_LIMIT)
        assert primary.wait() == 0
        client.wait(3, after=time.monotonic())  # on the same connection, and with consecutive numbers
    wait_disk_io(rig.console(rig.b, guest.name), time.monotonic(), FAILOVER_LIMIT)
    rig.b.ssh(PING_IN_VLAN)
    assert "Booting the guest" not in secondary.read_log()
