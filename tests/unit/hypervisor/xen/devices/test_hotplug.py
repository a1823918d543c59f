"""The hotplug script of a guest's disk, with a fake xenstore and a fake device-mapper."""

from __future__ import annotations

import errno
import fcntl
import json
import os
import subprocess
import sys
from contextlib import closing, nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import IO
from unittest.mock import ANY, Mock

import pytest

from checkpointd.devices.block import dm, open_volume, volume
from checkpointd.devices.block.capture.nbd_server import NbdServer
from checkpointd.devices.block.journal_superblock import DiskState, EpochId, Superblock, journal_of
from checkpointd.devices.block.tracking import dm_era
from checkpointd.devices.block.volume import identity, user_of
from checkpointd.ha import start_gate
from checkpointd.ha.ownership import FailoverPhase, FailoverRecord, Lineage, Ownership, VolumeContent, VolumeRecord
from checkpointd.ha.store import DaemonLock, OwnershipStore
from checkpointd.hypervisor.xen.devices import hotplug
from checkpointd.hypervisor.xen.restore.disks import IncomingDisks
from checkpointd.util.errors import HypervisorError, OwnershipError, VolumeError
from tests.support import ROOT
from tests.support.chaos.volume_changes import replaced
from tests.support.examples.records import promoting
from tests.support.fakes.scripts import script as program
from tests.support.fakes.xenstore import BACKEND, FakeXenstore

WEB = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
DEVICE = f"ckpt-{WEB}-xvda"
INSTALLED = ROOT / "deploy/xen/block-checkpointd"


class Mapper:
    """Fakes devices/block/dm.py: devices by name, each with its kind and its volume."""

    def __init__(self) -> None:
        self.devices: dict[str, tuple[str, str]] = {}
        self.size: int | None = None  # as requested for the last device

    @staticmethod
    def device_name(uuid: str, disk: str) -> str:
        return f"ckpt-{uuid}-{disk}"

    guest_of = staticmethod(dm.guest_of)

    def kind(self, name: str) -> str | None:
        return self.devices[name][0] if name in self.devices else None

    def create_linear(self, name: str, volume: str, size: int | None) -> None:
        assert name not in self.devices
        self.size = size
        self.devices[name] = "linear", volume

    def device_over(self, _volume: Path, _root: Path) -> str | None:
        return next(iter(self.devices), None)

    def number(self, name: str) -> tuple[int, int]:
        return 253, 16 + [*self.devices].index(name)

    @staticmethod
    def path_of(device: dm.Device) -> str:
        return f"/dev/dm-{device[1]}"

    def remove(self, name: str) -> None:
        del self.devices[name]


class Dom0:
    def __init__(self, folder: Path) -> None:
        self.store = FakeXenstore(folder / "xenstore")
        self.mapper = Mapper()
        self.state_dir = folder / "state"
        self.records = OwnershipStore(self.state_dir)
        self.run_dir = folder / "run"
        self.root = folder / "root"
        self.switch = self.root / "sys/module/xen_blkback/parameters/feature_persistent"
        self.switch.parent.mkdir(parents=True)
        self.switch.write_text("Y\n")
        self.image = folder / "web.img"
        self.image.touch()
        self.loops = folder / "loops"
        program(self.store.programs / "losetup", f'echo "$@" >>{self.loops}\n[ "$1" = --detach ] || echo /dev/loop7')
        self.guest("web")

    def guest(self, name: str, mode: str = "w") -> None:
        """Write the nodes that libxl has written before it calls the script."""
        self.store.put(params=str(self.image), mode=mode, dev="xvda")
        self.store.write("/local/domain/4/vm", f"/vm/{WEB}")
        self.store.write("/local/domain/4/name", name)

    def stand_by(self) -> None:
        """Make this host the guest's secondary, with its replica in the image."""
        replica = VolumeRecord(str(self.image), identity(self.image), VolumeContent.REPLICA, "xvda")
        record = Ownership(WEB, 1, name="web").standing_by("192.0.2.1", Lineage(("first",)), [replica])
        self.records.update(WEB, lambda _: record)

    def add(self) -> None:
        hotplug.add(BACKEND, self.state_dir, self.run_dir, self.root)

    def remove(self, node: str = BACKEND) -> None:
        hotplug.remove(node, self.state_dir, self.run_dir)


@pytest.fixture
def dom0(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Dom0:
    made = Dom0(tmp_path)
    monkeypatch.setenv("PATH", f"{made.store.programs}:{os.environ['PATH']}")
    monkeypatch.setattr(hotplug, "dm", made.mapper)
    # tests/system/uml/inside/test_change_tracking.py has the kernel's dm-era.
    monkeypatch.setattr(dm_era, "create", lambda _device, volume, *_: volume)
    monkeypatch.setattr(dm_era, "remove", made.mapper.remove)
    monkeypatch.setattr(dm_era, "release", lambda _device: None)
    with open_volume.at_path(made.image) as first:
        monkeypatch.setattr(dm_era, "mapped_volume", lambda _device, path: nullcontext(first._replace(path=path)))
    monkeypatch.setattr(open_volume, "of_device", lambda _device, path: open_volume.at_path(path))
    return made


def test_add_raw_file_creates_device_and_remove_deletes_it(dom0: Dom0) -> None:
    dom0.add()
    assert dom0.mapper.devices == {DEVICE: ("linear", "/dev/loop7")}
    assert dom0.loops.read_text().splitlines() == [
        f"--find --show --direct-io=on {dom0.image}",
        "--detach /dev/loop7",  # the kernel does it once the device above is gone
    ]
    assert dom0.store.read("physical-device") == "fd:10"
    assert dom0.store.read("physical-device-path") == "/dev/dm-16", "a link in /dev/mapper would depend on udev"
    assert dom0.store.read("discard-enable") == "0"
    assert dom0.store.read("hotplug-status") == "connected"
    assert dom0.switch.read_text() == "N\n", "or the dirty log misses what the guest reads"
    (record,) = dom0.records.records()
    assert (record.name, record.volumes) == (
        "web",
        (
            VolumeRecord(
                str(dom0.image), identity(dom0.image), VolumeContent.GUEST, "xvda", ANY, record.generations[-1]
            ),
        ),
    )
    dom0.remove()
    assert not dom0.mapper.devices
    dom0.remove()


@pytest.mark.parametrize("waited", [False, True])
def test_add_holds_xen_block_lock_while_choosing_loop_device(
    dom0: Dom0, monkeypatch: pytest.MonkeyPatch, *, waited: bool
) -> None:
    """libxl runs the scripts of all disks concurrently. Without the lock, this script took the device that Xen's had
    just found free for a read-only image, and six of six failovers in the lab failed.
    """
    lock = dom0.root / "var/run/xen-hotplug/block"
    xens = f"flock --nonblock {lock} echo free >>{dom0.loops} || echo locked >>{dom0.loops}"
    program(dom0.store.programs / "losetup", f'[ "$1" = --detach ] && exit\n{xens}\necho /dev/loop7')
    left = [lock] * waited

    def flock(file: IO[bytes], how: int) -> None:
        """Xen's script held the lock, and removes the file before it unlocks."""
        if left:
            left.pop().unlink()
        fcntl.flock(file, how)

    monkeypatch.setattr(hotplug, "fcntl", SimpleNamespace(flock=flock, LOCK_EX=fcntl.LOCK_EX))
    dom0.add()
    assert dom0.loops.read_text() == "locked\n"


def test_add_volume_replaced_after_the_start_gate_creates_no_device(dom0: Dom0) -> None:
    swap = f"touch {dom0.image}.new; mv {dom0.image}.new {dom0.image}"
    program(dom0.store.programs / "losetup", f"{swap}; echo /dev/loop7")
    with pytest.raises(VolumeError, match="was replaced while web was starting"):
        dom0.add()
    assert not dom0.mapper.devices


def test_add_reboot_under_protection_with_replaced_volume_is_refused(dom0: Dom0) -> None:
    dom0.add()
    dom0.mapper.devices[DEVICE] = "mirror", "the same"
    replaced(dom0.image)
    with closing(DaemonLock(dom0.state_dir, WEB)), pytest.raises(VolumeError, match="is protected with"):
        dom0.add()


def test_protected_disk_survives_reboot(dom0: Dom0) -> None:
    dom0.add()
    dom0.mapper.devices[DEVICE] = "mirror", "the same"
    with closing(DaemonLock(dom0.state_dir, WEB)):  # as an engine holds it
        dom0.remove()
        dom0.add()
        assert dom0.mapper.devices == {DEVICE: ("mirror", "the same")}
        dom0.image = dom0.image.with_name("other.img")
        dom0.image.touch()
        dom0.guest("web")
        with pytest.raises(VolumeError, match="is protected with"):
            dom0.add()


def test_remove_without_engine_also_removes_nbd_server(dom0: Dom0, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the volume would stay in use until the host reboots."""
    removed: list[Path] = []
    monkeypatch.setattr(NbdServer, "remove", lambda server: removed.append(server.directory))
    dom0.add()
    dom0.mapper.devices[DEVICE] = "mirror", "the same"
    dom0.remove()
    assert removed == [dom0.run_dir / "write-log" / WEB]
    assert not dom0.mapper.devices


@pytest.mark.parametrize("user", [None, "engine", "mirror of another disk"])
def test_remove_unmirrored_disk_removes_nbd_server_unless_in_use(
    dom0: Dom0, monkeypatch: pytest.MonkeyPatch, user: str | None
) -> None:
    """An engine starts the server before its first session mirrors the disks, and restarts it after a detach."""
    removed: list[str] = []
    monkeypatch.setattr(NbdServer, "remove", lambda server: removed.append(server.uuid))
    monkeypatch.setattr(NbdServer, "configured", True)
    monkeypatch.setattr(dm, "names", lambda _: [*dom0.mapper.devices])
    monkeypatch.setattr(dm, "kind", dom0.mapper.kind)
    dom0.add()
    if user == "mirror of another disk":
        dom0.mapper.devices[f"ckpt-{WEB}-xvdb"] = "mirror", "other"
    with closing(DaemonLock(dom0.state_dir, WEB)) if user == "engine" else nullcontext():
        dom0.remove()
    assert removed == ([] if user else [WEB])
    assert DEVICE not in dom0.mapper.devices


@pytest.mark.parametrize("attempts", [2, 100])
def test_remove_waits_a_limited_time_for_qemu_to_close_the_device(
    dom0: Dom0, monkeypatch: pytest.MonkeyPatch, attempts: int
) -> None:
    dom0.add()
    monkeypatch.setattr(hotplug, "time", Mock())
    monkeypatch.setattr(
        dm_era, "remove", remove := Mock(side_effect=[*[OSError(errno.EBUSY, "busy")] * attempts, None])
    )
    with pytest.raises(OSError, match="busy") if attempts == 100 else nullcontext():
        dom0.remove()
    assert remove.call_count > 2


def test_add_replaces_device_of_earlier_domain(dom0: Dom0) -> None:
    dom0.mapper.devices[DEVICE] = "linear", "/dev/vg/old"
    dom0.add()
    assert dom0.mapper.devices == {DEVICE: ("linear", "/dev/loop7")}


@pytest.mark.parametrize("device", ["disk", "vif"])
@pytest.mark.parametrize("end", ["destroy", "rename-restart"])
def test_second_domain_is_refused_until_the_first_has_ended(dom0: Dom0, device: str, end: str) -> None:
    def start_second() -> None:
        if device == "disk":
            hotplug.attach(5, (f"/vm/{WEB}", "copy"), "xvda", str(dom0.image), dom0.state_dir, dom0.run_dir, dom0.root)
        else:
            hotplug.admit_vif("backend/vif/5/0", dom0.state_dir)

    dom0.add()
    before = dom0.records.load(WEB)
    dom0.store.write("/local/domain/5/vm", f"/vm/{WEB}")
    dom0.store.write("/local/domain/5/name", "copy")
    with pytest.raises(OwnershipError, match="still has domain"):
        start_second()
    assert dom0.records.load(WEB) == before

    if end == "destroy":
        dom0.store.remove("/local/domain/4/vm")
    else:
        dom0.store.write("/local/domain/4/vm", "/vm/another")
    start_second()
    assert dom0.records.load(WEB).domain != before.domain


RECORDS = {"none": Ownership(WEB), "without a domain": Ownership(WEB, 1), "promoted": Ownership(WEB, 2, promoted=True)}


@pytest.mark.parametrize(
    ("record", "first", "refused"),
    [
        *((record, name, True) for record in RECORDS for name in ("web", "web--migratedaway")),
        ("none", "web--incoming", True),
        ("promoted", "web--incoming", True),
        *(("without a domain", f"web--{suffix}", False) for suffix in ("incoming", "replica-shell", "secondary-vm")),
    ],
)
@pytest.mark.parametrize("second", [3, 5])
def test_second_domain_is_refused_although_the_record_does_not_name_the_first(
    dom0: Dom0, record: str, first: str, second: int, *, refused: bool
) -> None:
    dom0.guest(first)
    dom0.records.update(WEB, lambda _: RECORDS[record])
    dom0.store.write(f"/local/domain/{second}/vm", f"/vm/{WEB}")
    dom0.store.write(f"/local/domain/{second}/name", "copy")
    with pytest.raises(OwnershipError, match="still has domain 4") if refused else nullcontext():
        hotplug.admit_vif(f"backend/vif/{second}/0", dom0.state_dir)


def test_admitted_domain_gets_further_devices_beside_a_refused_one(dom0: Dom0) -> None:
    dom0.add()
    dom0.store.write("/local/domain/5/vm", f"/vm/{WEB}")
    dom0.store.write("/local/domain/5/name", "copy")
    hotplug.admit_vif("backend/vif/4/0", dom0.state_dir)


def test_domain_is_refused_if_xenstore_cannot_be_listed(dom0: Dom0) -> None:
    program(dom0.store.programs / "xenstore-list", "exit 1")
    with pytest.raises(HypervisorError, match="xenstore-list"):
        dom0.add()


def test_second_domain_keeps_the_nbd_server_of_the_first(dom0: Dom0, monkeypatch: pytest.MonkeyPatch) -> None:
    dom0.add()
    dom0.mapper.devices[DEVICE] = ("mirror", "/dev/loop7")
    monkeypatch.setattr(NbdServer, "remove", remove := Mock())
    with pytest.raises(OwnershipError, match="still has domain"):
        hotplug.attach(5, (f"/vm/{WEB}", "copy"), "xvda", str(dom0.image), dom0.state_dir, dom0.run_dir, dom0.root)
    remove.assert_not_called()


def test_add_replica_is_refused(dom0: Dom0) -> None:
    dom0.stand_by()
    with pytest.raises(OwnershipError, match="is the secondary of web"):
        dom0.add()
    assert not dom0.mapper.devices
    assert dom0.store.read("hotplug-status") is None


def test_remove_of_a_disk_without_a_device_keeps_that_of_another_domain(dom0: Dom0) -> None:
    dom0.mapper.devices[DEVICE] = "linear", "/dev/vg/web"
    dom0.remove()
    assert DEVICE in dom0.mapper.devices


def test_add_for_incoming_domain_requires_failover(dom0: Dom0) -> None:
    """xl migrates a guest without its disks, and would start it here on whatever the volume contains."""
    dom0.guest("web--incoming")
    with pytest.raises(OwnershipError, match="protect it to this host"):
        dom0.add()
    dom0.stand_by()
    failover = FailoverRecord(WEB, "web", "192.0.2.1", 2, 1, FailoverPhase.RESTORING, "boot")
    dom0.records.update(WEB, lambda old: replace(old, failover=failover))
    with pytest.raises(OwnershipError):
        dom0.add()  # the term is not stored yet
    dom0.records.update(WEB, lambda old: promoting(old, 2))
    superblock = Superblock(1, DiskState.IN_USE, EpochId(1, 1), {"xvda": 4096}, "0" * 32)
    journal_of(dom0.state_dir, WEB).parent.mkdir()
    journal_of(dom0.state_dir, WEB).write_bytes(superblock.render())
    dom0.add()
    assert [record.name for record in dom0.records.records()] == ["web"]
    assert dom0.mapper.size == 4096, "the size that the guest had, not that of this host's volume"


def test_add_for_boot_loader_creates_temporary_device(dom0: Dom0) -> None:
    node = "backend/vbd/0/51712"
    for key, value in {"params": str(dom0.image), "mode": "w", "dev": "xvda"}.items():
        dom0.store.write(f"{node}/{key}", value)
    hotplug.add(node, dom0.state_dir, dom0.run_dir, dom0.root)
    assert dom0.mapper.devices == {"ckpt-boot-xvda": ("linear", "/dev/loop7")}
    assert dom0.records.records() == []
    dom0.remove(node)
    dom0.stand_by()
    with pytest.raises(OwnershipError, match="is the secondary of web"):
        hotplug.add(node, dom0.state_dir, dom0.run_dir, dom0.root)


def test_add_file_in_use_is_refused(dom0: Dom0, monkeypatch: pytest.MonkeyPatch) -> None:
    used = dom0.root / "sys/block/loop3/loop/backing_file"
    used.parent.mkdir(parents=True)
    used.write_text(f"{dom0.image}\n")
    other = WEB.replace("1", "2")
    start_gate.admit(dom0.records, other, "shop", "its domain", {"xvda": dom0.image})
    monkeypatch.setattr(volume, "user_of", lambda path, _root: user_of(path, dom0.root))
    with pytest.raises(VolumeError, match="in use by /dev/loop3"):
        dom0.add()
    assert dom0.records.load(other).volumes, "the guest that has it keeps it"


def test_add_unsuitable_volume_is_refused(dom0: Dom0) -> None:
    dom0.guest("web", mode="r")
    with pytest.raises(VolumeError, match="is read-only"):
        dom0.add()
    dom0.guest("web")
    dom0.image.unlink()
    with pytest.raises(VolumeError, match="No such file"):
        dom0.add()
    dom0.image.mkdir()
    with pytest.raises(VolumeError, match="neither a block device nor a raw file"):
        dom0.add()


def test_add_with_failing_program_reports_its_name(dom0: Dom0) -> None:
    program(dom0.store.programs / "losetup", "echo 'no free loop device' >&2; exit 1")
    with pytest.raises(HypervisorError, match=r"losetup.*no free loop device"):
        dom0.add()


# -------------------------------------------------------------------- the script itself


def test_script_starts_checkpointd_for_the_shell_of_a_replica_only_after_its_promotion(dom0: Dom0) -> None:
    def run(action: str) -> None:
        subprocess.run([INSTALLED, action], env={**os.environ, "XENBUS_PATH": BACKEND}, check=True, timeout=60)

    calls = dom0.root / "calls"
    program(dom0.store.programs / "checkpointd", f'echo "$@" >>{calls}')
    dom0.guest("web--replica-shell")
    run("add")
    assert (dom0.store.read("hotplug-status"), dom0.store.read("physical-device")) == ("connected", None)
    run("remove")
    assert not calls.exists()
    dom0.store.write(f"{BACKEND}/{hotplug.DEVICE_NODE}", DEVICE)
    run("remove")
    assert calls.read_text() == f"disk remove {BACKEND}\n"


def test_script_skips_checkpointd_only_for_a_disk_that_the_secondary_has_admitted(
    dom0: Dom0, monkeypatch: pytest.MonkeyPatch
) -> None:
    def skips_checkpointd() -> bool:
        return not subprocess.run([INSTALLED, "add"], env={**os.environ, "XENBUS_PATH": BACKEND}, timeout=60).returncode

    program(dom0.store.programs / "checkpointd", "exit 1")
    config = json.dumps({"disks": [{"vdev": "xvda", "pdev_path": str(dom0.image), "script": "block-checkpointd"}]})
    store = Mock(read={"/local/domain/4/name": "web--incoming"}.get, write=dom0.store.write)
    disks = IncomingDisks(lambda: store, dom0.state_dir, dom0.run_dir, dom0.root)
    dom0.guest("web--incoming")
    dom0.stand_by()
    with pytest.raises(OwnershipError):
        disks.create(WEB, 4, config)
    assert not skips_checkpointd()

    failover = FailoverRecord(WEB, "web", "192.0.2.1", 2, 1, FailoverPhase.SEALED, "boot")
    dom0.records.update(WEB, lambda old: promoting(replace(old, failover=failover), 2))
    disks.create(WEB, 4, config)
    assert skips_checkpointd()
    nodes = (hotplug.DEVICE_NODE, "physical-device-path", "physical-device", "discard-enable", "hotplug-status")
    assert [*map(dom0.store.read, nodes)] == [DEVICE, "/dev/dm-16", "fd:10", "0", "connected"]

    dom0.store.put(dev="xvdb")
    assert not skips_checkpointd()
    dom0.guest("web")  # `xl block-attach` after the failover
    assert not skips_checkpointd()

    monkeypatch.setattr(dm, "names", lambda _: [*dom0.mapper.devices])
    monkeypatch.setattr(dm, "kind", dom0.mapper.kind)
    disks.remove(WEB)
    assert not dom0.mapper.devices


def test_script_reports_refusal_in_xenstore(dom0: Dom0) -> None:
    if Path(dm.CONTROL).exists() and not os.access(dm.CONTROL, os.R_OK | os.W_OK):
        pytest.skip(f"needs access to {dm.CONTROL}, which the real command queries")
    dom0.stand_by()
    program(dom0.store.programs / "checkpointd", f'exec "{sys.executable}" -P -m checkpointd.cli.main "$@"')
    state = str(dom0.state_dir)
    ended = subprocess.run(
        [INSTALLED, "add"],
        env={**os.environ, "XENBUS_PATH": BACKEND, "CHECKPOINTD_STATE_DIR": state},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert ended.returncode == 1
    assert dom0.store.read("hotplug-status") == "error"
    assert "This host is the secondary of web" in (dom0.store.read("hotplug-error") or ended.stderr)


def test_script_reports_missing_checkpointd_in_xenstore(dom0: Dom0) -> None:
    ended = subprocess.run(
        [INSTALLED, "add"],
        env={"PATH": f"{dom0.store.programs}:/usr/bin:/bin", "XENBUS_PATH": BACKEND},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert ended.returncode == 1
    assert "checkpointd" in (dom0.store.read("hotplug-error") or "")


def test_copy_of_a_drill_never_gets_a_volume(dom0: Dom0) -> None:
    dom0.guest("web--drill--incoming")
    dom0.store.write("/local/domain/4/vm", "/vm/d2111c09-7e35-8b6a-0000-000100020003")
    with pytest.raises(VolumeError, match="its drill has ended"):
        dom0.add()
    assert not dom0.mapper.devices
    assert not dom0.state_dir.exists()
