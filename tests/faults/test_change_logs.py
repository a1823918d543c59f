"""With real daemons: after a failover or a restart, a resync reads and sends only the regions that have changed."""

from __future__ import annotations

import filecmp
import os
import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest

from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.block.tracking.baseline import REGION_BYTES
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.hypervisor.embedded.domain import tracker_of
from checkpointd.hypervisor.embedded.hypervisor import EmbeddedHypervisor
from checkpointd.util.domain_info import DomainInfo
from checkpointd.util.errors import SplitBrainError
from deploy.demos.kv import KvClient, UdpTransport
from deploy.demos.rig import PATIENCE, Daemon, Rig
from tests.support.harness.processes import until
from tests.support.oracles.leaks import nothing_leaks
from tests.support.rigs.daemon_clocks import ClockedRig, expire
from tests.support.rigs.host_crash import move_to_earlier_boot

UUID = "3f1c0a52-7a55-4b0e-9d43-6f1f6a0c35aa"
METER = Path(__file__).parents[1] / "support" / "measurement" / "disk_meter"
SAVES = 20  # before the failure, in different regions of a large disk
SMALL = 64 << 20  # bytes
DATA = 16 << 20  # bytes of a disk that are no holes; more than any resync here may read


class Hosts:
    """Two hosts, the namespaces "primary" and "secondary", and one guest with a disk."""

    def __init__(self, rig: Rig, transport: UdpTransport, address: str) -> None:
        self.rig, self.transport, self._address = rig, transport, address
        self._meter = rig.directory / "meter"
        self._clients = 0

    def boot(self, size: int, faults: str = "") -> Daemon:
        arguments = ("--listen", self._address, "--uuid", UUID, "--memory", "2MiB", "--disk", f"{size >> 20}MiB")
        data = ("--disk-data", f"{DATA >> 20}MiB")
        return self.rig.guest_is_up(self.rig.guest(4, *arguments, *data, faults=faults))

    def protect(self, source: str, target: str, *, plant: bool = False) -> tuple[Daemon, Daemon, Counter[str]]:
        """Protect the guest. Return both daemons, and the bytes that both hosts have read and sent for that."""
        self.client().request("ping")  # waits until the guest has read its disk, as it does at each boot
        self._meter.write_text("")
        host, plain = self.info(source).host.pid, self.rig.environment
        before = _bytes_read(host)
        self.rig.environment = {
            **plain,
            "PYTHONPATH": str(METER),
            "DISK_METER": str(self._meter),
            "DISK_METER_PLANT": "1" * plant,
        }
        secondary = self.rig.secondary("--namespace", target).ready()
        primary = self.rig.primary(self.info(source).domid, "--namespace", source, "--interval", "20ms")
        self.rig.environment = plain
        primary.state("protected")
        secondary.state("standby")
        traffic = Counter({"read": _bytes_read(host) - before})
        for what, nbytes in map(str.split, self._meter.read_text().splitlines()):
            traffic[what] += int(nbytes)
        return primary, secondary, traffic

    def hypervisor(self, host: str) -> EmbeddedHypervisor:
        return EmbeddedHypervisor(host, self.rig.run_dir)

    def info(self, host: str) -> DomainInfo:
        return self.hypervisor(host).find(uuid=UUID)

    def volume(self, host: str) -> Path:
        return self.hypervisor(host).namespace / f"{UUID}.disk"

    def client(self) -> KvClient:
        self._clients += 1
        return KvClient(self.transport, f"client{self._clients}", timeout=PATIENCE)

    def save(self, prefix: str, count: int) -> None:
        client = self.client()
        for number in range(count):
            client.set(f"{prefix}{number}", "value")
            client.save(f"{prefix}{number}")

    def await_clean_bitmap(self, host: str) -> None:
        (era_file,) = self.hypervisor(host).records(self.rig.directory / "state").host_dir.glob("disks/*.eras")
        tracker, client = tracker_of(self.info(host), era_file, self.volume(host)), self.client()

        def is_clean() -> bool:
            client.request("ping")
            baseline = tracker.log.changes(era_file, tracker.read).baseline()
            return bool(baseline.points) and 1 not in baseline.dirty

        until(is_clean, "a change log without dirty regions")

    def fail_over(self, size: int, backup: Path | None = None) -> None:
        """Kill the guest's host after a write that does not reach the secondary, and stop the daemons."""
        guest = self.boot(size, faults=f"disk.written@{SAVES + 1}=kill")
        primary, secondary, traffic = self.protect("primary", "secondary")
        assert traffic["read"] >= DATA, "the meter sees a full sync"
        if backup:
            shutil.copyfile(self.volume("primary"), backup)
        self.save("old", SAVES)
        self.client().set("lost", "value")
        self.await_clean_bitmap("primary")
        primary.kill()
        self.transport.send(b"last 1 save lost")
        guest.wait()
        expire(secondary, "active")
        secondary.stop()
        assert not self.volumes_are_equal()

    def volumes_are_equal(self) -> bool:
        filecmp.clear_cache()
        return filecmp.cmp(self.volume("primary"), self.volume("secondary"), shallow=False)


def _bytes_read(pid: int) -> int:
    """Return how many bytes a process has read from any file. A guest's host reads the regions that it copies."""
    return int(Path(f"/proc/{pid}/io").read_text(encoding="ascii").split()[1])


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with nothing_leaks(), ClockedRig(tmp_path) as rig:
        address = f"127.0.0.1:{rig.udp_port()}"
        with closing(UdpTransport(address)) as transport:
            yield Hosts(rig, transport, address)


@pytest.mark.slow
def test_reverse_resync_after_one_percent_changed_reads_and_sends_at_most_three_percent(hosts: Hosts) -> None:
    size = 500 * REGION_BYTES
    hosts.fail_over(size)
    hosts.save("new", 5)
    _, _, traffic = hosts.protect("secondary", "primary")
    assert hosts.volumes_are_equal()
    assert 0 < traffic["read"] <= 0.03 * size  # the changed regions are mostly holes, which are not read
    assert 0 < traffic["sent"] <= 0.03 * size


@pytest.mark.slow
def test_reverse_resync_with_planted_loss_of_a_dirty_region_leaves_different_volumes(hosts: Hosts) -> None:
    """The test above runs the same steps without the bug."""
    hosts.fail_over(SMALL)
    hosts.protect("secondary", "primary", plant=True)
    assert not hosts.volumes_are_equal()


@pytest.mark.slow
def test_reverse_resync_onto_a_volume_overwritten_after_the_crash_compares_all_regions(hosts: Hosts) -> None:
    hosts.fail_over(SMALL)
    with hosts.volume("primary").open("r+b") as volume:
        volume.write(os.urandom(SMALL // 2))
    # The sampled blocks show the modification, so the volume is no longer an ancestor.
    hosts.rig.run("discard", UUID, "--namespace", "primary")
    hosts.protect("secondary", "primary")
    assert hosts.volumes_are_equal()


@pytest.mark.slow
def test_reverse_resync_after_a_host_crash_is_incremental(hosts: Hosts) -> None:
    hosts.fail_over(SMALL)
    move_to_earlier_boot(hosts.rig.directory / "state")
    _, _, traffic = hosts.protect("secondary", "primary")
    assert hosts.volumes_are_equal()
    assert traffic["read"] < 2 * DATA  # which a comparison reads; the SAVES regions of the sampled era are copied


@pytest.mark.slow
@pytest.mark.parametrize("sampled", [False, True])
def test_former_owner_that_was_restored_while_off_is_repaired_or_refused(hosts: Hosts, sampled: bool) -> None:
    backup = hosts.rig.directory / "backup"
    hosts.fail_over(SMALL, backup)
    move_to_earlier_boot(hosts.rig.directory / "state", sampled=sampled)
    shutil.copyfile(backup, hosts.volume("primary"))
    if sampled:
        hosts.rig.secondary("--namespace", "primary").ready()
        primary = hosts.rig.primary(hosts.info("secondary").domid, "--namespace", "secondary")
        assert primary.wait() == SplitBrainError.exit_code
    else:
        hosts.protect("secondary", "primary")
        assert hosts.volumes_are_equal()


@pytest.mark.slow
@pytest.mark.parametrize("crash", [False, True], ids=["shutdown", "crash"])
def test_resync_after_a_restart_of_guest_and_daemons_reads_only_changed_regions(hosts: Hosts, crash: bool) -> None:
    guest = hosts.boot(SMALL)
    primary, secondary, _ = hosts.protect("primary", "secondary")
    hosts.save("old", SAVES)
    hosts.await_clean_bitmap("primary")
    primary.stop()
    secondary.stop()
    hosts.save("unprotected", 1)
    guest.kill() if crash else guest.stop()
    hosts.boot(SMALL)
    hosts.save("restarted", 1)
    _, _, traffic = hosts.protect("primary", "secondary")
    until(hosts.volumes_are_equal, "equal volumes")
    assert 0 < traffic["read"] < 5 * REGION_BYTES


@pytest.mark.slow
def test_resync_of_a_former_standby_after_a_failover_to_a_third_host_reads_only_changed_regions(hosts: Hosts) -> None:
    guest = hosts.boot(SMALL)
    primary, secondary, _ = hosts.protect("primary", "former")
    hosts.save("old", SAVES)
    hosts.await_clean_bitmap("primary")
    primary.stop()
    secondary.stop()
    hosts.save("unprotected", 1)
    primary, secondary, _ = hosts.protect("primary", "secondary")
    for prefix in ("before", "after"):  # the second round of the change log ends after the inheritance
        hosts.save(prefix, 1)
        hosts.await_clean_bitmap("primary")
    primary.kill()
    guest.kill()
    expire(secondary, "active")
    secondary.stop()
    hosts.save("promoted", 1)
    _, _, traffic = hosts.protect("secondary", "former")
    until(lambda: hosts.volume("former").read_bytes() == hosts.volume("secondary").read_bytes(), "equal volumes")
    assert 0 < traffic["read"] < 8 * REGION_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("role", ["agent", "secondary"])
def test_daemon_stamps_the_volumes_that_an_earlier_boot_has_left_open(hosts: Hosts, role: str) -> None:
    state, volume = hosts.rig.directory / "state", hosts.rig.directory / "volume"
    volume.write_bytes(bytes(REGION_BYTES))
    log = ChangeLog(state if role == "agent" else hosts.hypervisor(role).records(state).host_dir, UUID, "disk")
    with patch.object(write_evidence, "machine_boot", return_value="an earlier boot"):
        log.start(volume, REGION_BYTES, EraMapFormat.FLAT)
    if role == "agent":
        hosts.rig.start(role, role, "--metrics", f"127.0.0.1:{hosts.rig.ports['metrics']}").ready()
    else:
        hosts.rig.secondary("--namespace", role).ready()
    until(lambda: (record := log.load()) and record.closed, "the stamp")
    assert log.inspect(volume).integrity is write_evidence.Integrity.INTACT
    os.utime(volume, (1, 1))  # as after a write with the clock behind
    assert log.inspect(volume).integrity is write_evidence.Integrity.MODIFIED
