"""The disk of an embedded guest outlives its hosts, and fails over together with its memory."""

from __future__ import annotations

import errno
import os
import re
import resource
import select
import shutil
import signal
import time
from contextlib import closing, suppress
from pathlib import Path

import pytest

from checkpointd.devices.block.regions import RegionSet
from checkpointd.devices.block.sparse import allocated_bytes, data_regions
from checkpointd.devices.block.tracking.baseline import SyncPoints
from checkpointd.hypervisor.base import Disks, Domain, EndReason
from checkpointd.native.write_log import WriteLogOverflowError
from checkpointd.util import failpoints
from checkpointd.util.errors import HypervisorError
from deploy.demos.kv import UdpTransport
from deploy.demos.replay import disk_step, replay
from tests.support.fakes.disks import listed
from tests.support.harness.processes import until
from tests.support.oracles.shadow_disk import ShadowDisk
from tests.support.rigs.backends import Table
from tests.support.rigs.embedded_guests import Side, capture, client_of
from tests.support.rigs.host_processes import PATIENCE, wait_exit, wait_step

POINTS = SyncPoints("5" * 32, 7, 9)
SIZE = 8 << 20  # bytes
LOAD = "disk:2000@1"


def copied(domain: Domain, path: Path) -> tuple[Disks, ShadowDisk, int]:
    """Start the write log, and copy the guest's disk. Also returns the last epoch that the copy includes.

    Under LOAD the log overflows if this thread is delayed for 0.6 s. The copy then starts again, as an engine's does.
    """
    disks, shadow = domain.disks, ShadowDisk(path, SIZE)
    assert disks is not None
    deadline = time.monotonic() + PATIENCE
    while True:
        assert time.monotonic() < deadline, "the write log always overflows"
        disks.write_log.start()
        disks.watch()
        disks.copy(RegionSet(0, 0, b"\1" * disks.write_log.regions(0)))
        with suppress(WriteLogOverflowError):
            while disks.write_log.copy_left:
                shadow.take(disks.write_log, disks.write_log.close_epoch())
            closed = disks.write_log.close_epoch()
            shadow.take(disks.write_log, closed)
            return disks, shadow, closed


def test_reboot_keeps_saved_values_and_sync_point(
    primary: Side, transports: list[UdpTransport], tmp_path: Path
) -> None:
    info = primary.guest(disk=SIZE)
    client = client_of(info, transports)
    for key in ("saved", "lost"):
        client.request("set", key, key)
    assert client.request("save", "saved").value == "saved"
    with closing(primary.hypervisor.attach(info.domid)) as domain:
        disks, _, _ = copied(domain, tmp_path / "shadow")
        tracker = disks.trackers[0]
        tracker.log.advance(tracker.era_file, POINTS, tracker.next_era(), SIZE, {})
    client.request("reboot")
    after = client_of(info, transports, "after")
    assert (after.request("get", "saved").value, after.request("get", "lost").version) == ("saved", 0)
    after.request("save", "saved")
    until(primary.hypervisor.domains, "its next domain, which answers before it is listed")
    again = primary.hypervisor.find(uuid=info.uuid)
    assert (again.domid != info.domid, again.disks) == (True, {"disk": SIZE})
    with closing(primary.hypervisor.attach(again.domid)) as domain:
        assert domain.disks is not None
        tracker = domain.disks.trackers[0]
        baseline = tracker.log.changes(tracker.era_file, tracker.read).baseline()
        assert (baseline.points, sum(baseline.dirty)) == ((POINTS,), 1)


def test_disk_of_tebibytes_is_booted_copied_and_replayed_without_its_holes(
    primary: Side, transports: list[UdpTransport], tmp_path: Path
) -> None:
    size = 2 << 40  # bytes; reading them would outlast every timeout
    info = primary.guest(disk=size, disk_data=3 << 20)
    client, volume = client_of(info, transports), primary.hypervisor.volumes(info)["disk"]
    client.request("set", "key", "value")
    client.request("save", "key")
    wait_exit(info.host.pid, signal.SIGKILL)
    info = primary.guest(disk=size, disk_data=3 << 20, uuid=info.uuid)
    assert client_of(info, transports, "after").request("get", "key").value == "value"
    regions = [found.start() for found in re.finditer(b"\1", data_regions(volume))]
    assert (len(regions), allocated_bytes(volume) >> 20) == (4, 3)
    shadow, logs = ShadowDisk(tmp_path / "shadow", 0), [primary.log(info)]
    os.truncate(shadow.path, size)
    with closing(primary.hypervisor.attach(info.domid)) as domain, replay(logs, disk_step(logs, volume)) as memory:
        assert len(memory.diff_disk(shadow.path)) == 3 * 256 + 1, "data that is missing in a hole is found"
        disks = domain.disks
        assert disks is not None
        disks.write_log.start()
        disks.watch()
        for region in reversed(regions):
            disks.copy(RegionSet.only(0, region))
        while disks.write_log.copy_left:
            shadow.take(disks.write_log, disks.write_log.close_epoch())
        shadow.take(disks.write_log, disks.write_log.close_epoch())
        assert memory.diff_disk(volume) == memory.diff_disk(shadow.path) == []


def test_volume_on_new_host_with_the_primarys_namespace_is_created(primary: Side) -> None:
    """Two hosts have the same paths. Removing the directory turns this one into a secondary that never had a guest."""
    info = primary.guest(disk=SIZE)
    wait_exit(info.host.pid, signal.SIGKILL)
    shutil.rmtree(primary.hypervisor.namespace)
    assert primary.hypervisor.volumes(info)["disk"].stat().st_size == SIZE


def test_guest_boots_from_disk_of_killed_host(
    primary: Side, transports: list[UdpTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is then unknown which writes have reached the file, so all regions count as written."""
    monkeypatch.setenv(failpoints.ENVIRONMENT, "disk.recorded@3=kill")
    info = primary.guest(disk=SIZE)
    monkeypatch.delenv(failpoints.ENVIRONMENT)
    client = client_of(info, transports)
    for _ in range(2):
        client.request("incr", "n")
        client.request("save", "n")
    client.request("incr", "n")
    transports[0].send(b"c 6 save n")
    wait_exit(info.host.pid)
    volume = primary.hypervisor.volumes(info)["disk"]
    log = primary.log(info)
    assert disk_step([log], volume) > 4
    with replay([log], disk_step([log], volume)) as memory:
        assert memory.diff_disk(volume) == []
    again = primary.guest(disk=SIZE, uuid=info.uuid)
    assert client_of(again, transports, "d").request("get", "n").value == "2"
    with closing(primary.hypervisor.attach(again.domid)) as domain:
        assert domain.disks is not None
        assert len(listed(domain.disks.write_log.written_after(0, 1 << 40))) == 0
        assert len(listed(domain.disks.write_log.written_after(0, 0))) == 8


def test_promoted_guest_reissues_writes_in_flight(primary: Side, secondary: Side, tmp_path: Path) -> None:
    info = primary.guest(LOAD, disk=SIZE)
    wait_step(info, 200)
    with closing(primary.hypervisor.attach(info.domid)) as domain:
        disks, shadow, _ = copied(domain, tmp_path / "shadow")
        table, deadline = Table(domain), time.monotonic() + PATIENCE
        in_flight: list[tuple[int, bytes]] = []
        while not in_flight:
            assert time.monotonic() < deadline, "no write is ever in flight"
            image = capture(domain, resume=False)
            closed = disks.write_log.close_epoch()
            assert table.resume() == 0
            try:
                shadow.take(disks.write_log, closed)
            except WriteLogOverflowError:  # the previous replay has taken too long
                disks, shadow, _ = copied(domain, shadow.path)
                continue
            with replay([primary.log(info)], image.step) as memory:
                in_flight = memory.in_flight()
                assert memory.diff_disk(shadow.path) == []
        wait_exit(info.host.pid, signal.SIGKILL)
    volume = secondary.hypervisor.volumes(info)["disk"]
    fd = image.memfd()
    shutil.copy(shadow.path, volume)
    started = secondary.hypervisor.prepare(info, fd).start(image.context, image.devices, image.populated)
    os.close(fd)
    assert started.disks == info.disks
    wait_step(started, image.step + 500)
    wait_exit(started.host.pid, signal.SIGKILL)
    logs = [primary.log(info), secondary.log(started)]
    with replay(logs, disk_step(logs, volume)) as memory:
        assert memory.step > image.step
        assert memory.diff_disk(volume) == []
        assert not {*in_flight} & {*memory.in_flight()}, "they are done"


def test_write_log_is_complete_after_poweroff(primary: Side, transports: list[UdpTransport], tmp_path: Path) -> None:
    info = primary.guest(LOAD, disk=SIZE)
    with closing(primary.hypervisor.attach(info.domid)) as domain:
        disks, shadow, _ = copied(domain, tmp_path / "shadow")
        client_of(info, transports).request("poweroff")
        assert select.select([domain], [], [], PATIENCE)[0]
        assert domain.ended() is EndReason.POWEROFF
        shadow.take(disks.write_log, disks.write_log.close_epoch())
    assert shadow.path.read_bytes() == primary.hypervisor.volumes(info)["disk"].read_bytes()


def test_disk_write_error_is_reported_and_retried(primary: Side) -> None:
    info = primary.guest(LOAD, disk=SIZE)
    limits = resource.prlimit(info.host.pid, resource.RLIMIT_FSIZE)
    failing = (SIZE // 2, limits[1])  # larger than its input log
    with closing(primary.hypervisor.attach(info.domid)) as domain:
        disks = domain.disks
        assert disks is not None
        resource.prlimit(info.host.pid, resource.RLIMIT_FSIZE, failing)
        until(disks.io_error, "a reported error")
        assert domain.is_alive()
        with pytest.raises(HypervisorError, match=os.strerror(errno.EFBIG)):
            disks.trackers[0].next_era()
        resource.prlimit(info.host.pid, resource.RLIMIT_FSIZE, limits)
        until(lambda: disks.io_error() is None, "a successful retry")
        resource.prlimit(info.host.pid, resource.RLIMIT_FSIZE, failing)
        until(disks.io_error, "the next error")
        primary.hypervisor.destroy(info)
        assert domain.ended() is EndReason.DESTROYED


def test_mismatched_disk_is_refused(primary: Side, secondary: Side) -> None:
    stopped = primary.guest(disk=SIZE)
    primary.processes[-1].kill()
    primary.processes[-1].wait()
    info = primary.guest(disk=SIZE)
    for options, what in (
        ({"uuid": info.uuid, "disk": SIZE}, f"still has domain {info.domid}"),
        ({"uuid": stopped.uuid, "disk": SIZE // 2}, f"has {SIZE} bytes, not {SIZE // 2}"),
        ({"program": "disk:3000", "disk": SIZE}, "does not fit"),
        ({"program": "disk:30"}, "does not fit"),
        ({"pages": 300, "disk": SIZE}, "does not fit"),
        ({"disk": 5000}, "multiple of 4KiB"),
    ):
        with pytest.raises(HypervisorError, match=what):
            primary.guest(**options)
    with closing(primary.hypervisor.attach(info.domid)) as domain:
        image = capture(domain)
    fd = image.memfd()
    with pytest.raises(HypervisorError, match=r"disk .* does not exist"):
        secondary.hypervisor.prepare(info, fd).start(image.context, image.devices, image.populated)
    os.close(fd)
