"""Providing the volumes of a replica, with raw files. tests/system/uml has the same for real LVM."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from checkpointd.admin import ownership_overrides
from checkpointd.cli import main
from checkpointd.cluster.local import volumes
from checkpointd.devices.block import allocation
from checkpointd.devices.block.capture.nbd_server import NbdServer, WriteLogClient
from checkpointd.ha.ownership import TRACKED, WITH_LINEAGE, Copy, Lineage, VolumeContent
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.base import AllowLists, UnsafeOptions
from checkpointd.hypervisor.xen.hypervisor import XenHypervisor
from checkpointd.secondary.guest.overwrite_check import OverwriteCheck
from checkpointd.util.domain_info import DomainInfo, HostIdentity
from checkpointd.util.errors import VolumeError
from tests.support.fakes.scripts import script
from tests.support.harness import advice
from tests.support.rigs.small_file_system import filled, small_file_system

UUID = "6f1c1bd4-6d0c-4c52-9a53-1c1f6f7d0a11"
OTHER = "0b0e5f0c-7a55-4a0e-8d3c-2d1f3a9b7c22"
SIZE = 1 << 20


class Standby:
    """A Xen host without Xen, and a guest with the disks `a` and `b`."""

    def __init__(self, directory: Path) -> None:
        self.images = directory / "guest images"
        self.images.mkdir()
        self.a, self.b = self.images / "a", self.images / "b"
        self.records = OwnershipStore(directory / "state")
        self.hypervisor = XenHypervisor.__new__(XenHypervisor)  # its constructor opens Xen's libraries
        self.hypervisor._allow = UnsafeOptions(
            disk=False, output=False, untested=False, lists=AllowLists(storage=(str(directory),))
        )
        disks = [
            {"vdev": path.name, "pdev_path": str(path), "script": "block-checkpointd"} for path in (self.a, self.b)
        ]
        config = {"xl": json.dumps({"disks": disks})}
        self.info = DomainInfo(UUID, 4, "web", 1, 1, "xen", HostIdentity("boot", 0, 0), config, {"a": SIZE, "b": SIZE})
        self.sparse: dict[str, int] = {}  # of the owner

    def provide(self, info: DomainInfo | None = None) -> None:
        """Provide the volumes, and check that the secondary would write to them."""
        info = info or self.info
        with volumes.provided(self.hypervisor, self.records, info, self.sparse, "beta"):
            OverwriteCheck(self.records, self.hypervisor, info.uuid).check(info, Lineage(("g",)), None)

    def refusal(self) -> str:
        with pytest.raises(VolumeError) as raised:
            self.provide()
        return str(raised.value)

    def occupied(self) -> str:
        """Return what `configure` prints if it adds the disk `b`."""
        return volumes.describe_occupied(self.hypervisor, self.records, self.info, {"b": None}, "beta")

    def run_remedy(self, refusal: str) -> None:
        ((host, line),) = advice.advised(refusal)
        assert host == "beta"
        with patch.object(ownership_overrides.StoredGuest, "running", return_value=None):
            advice.execute(line, self._run)

    def _run(self, *words: str) -> None:
        state_dir = str(self.records.state_dir)
        assert main.main([*words, "--state-dir", state_dir, "--run-dir", state_dir]) == 0

    def label(self, *contents: VolumeContent, copy: Copy = Copy.STALE) -> None:
        old = self.records.load(UUID).volumes
        new = tuple(replace(each, content=content) for each, content in zip(old, contents, strict=True))
        self.records.update(UUID, lambda record: replace(record, volumes=new, copy=copy, generations=("g",)))

    def snapshot(self) -> object:
        return {path.name: path.read_bytes() for path in self.images.iterdir()}, self.records.records()


@pytest.fixture
def standby(tmp_path: Path) -> Standby:
    return Standby(tmp_path)


def test_missing_volumes_are_allocated_and_may_be_overwritten(
    standby: Standby, monkeypatch: pytest.MonkeyPatch
) -> None:
    create = allocation.create

    def create_with_old_data(path: Path, size: int, *, thin: bool) -> None:  # as a new logical volume may contain
        create(path, size, thin=thin)
        with path.open("r+b") as file:
            file.write(b"old")

    monkeypatch.setattr(allocation, "create", create_with_old_data)
    standby.provide()
    assert sorted(standby.images.iterdir()) == [standby.a, standby.b]
    assert standby.a.stat().st_blocks * 512 >= standby.a.stat().st_size == SIZE
    assert standby.records.load(UUID).copy is Copy.STALE, "the guest must not boot from them"
    before = standby.snapshot()
    standby.provide()
    assert standby.snapshot() == before
    standby.a.write_bytes(b"x" * SIZE)
    with pytest.raises(VolumeError, match="unknown origin"):
        standby.provide()


def test_volume_is_sparse_only_if_the_owners_is(standby: Standby, tmp_path_factory: pytest.TempPathFactory) -> None:
    owner = Standby(tmp_path_factory.mktemp("owner"))
    owner.a.write_bytes(b"x")
    os.truncate(owner.a, SIZE)
    allocation.create(owner.b, SIZE)
    standby.sparse = volumes.sparse_disks(owner.hypervisor, owner.info)
    assert standby.sparse == {"a": owner.a.stat().st_blocks * 512}
    standby.provide()
    assert standby.a.stat().st_blocks * 512 < standby.a.stat().st_size == SIZE <= standby.b.stat().st_blocks * 512


def test_sparse_volumes_need_space_for_the_data_of_all_disks_until_they_have_some(standby: Standby) -> None:
    info = replace(standby.info, disks={"a": 2 << 40, "b": 2 << 40})
    with small_file_system(standby.images, 3 << 20):
        standby.sparse = {"a": 2 << 20, "b": 2 << 20}
        with pytest.raises(VolumeError, match=r"needs 4 MiB .* 3 MiB are free"):
            standby.provide(info)
        assert not [*standby.images.iterdir(), *standby.records.records()]
        standby.sparse = {"a": 2 << 20, "b": 1 << 20}
        standby.provide(info)
        with filled(standby.images), pytest.raises(VolumeError, match="0 MiB are free"):
            standby.provide(info)
        standby.a.write_bytes(b"x" * (2 << 20))
        allocation.require_space({standby.a: 2 << 20, standby.b: 1 << 20})


@pytest.mark.parametrize("content", [b"x", b"\0"])
def test_foreign_volumes_are_taken_only_after_the_printed_commands(standby: Standby, content: bytes) -> None:
    for path in (standby.a, standby.b):
        path.write_bytes(content * SIZE)
    before = standby.snapshot()
    refusal = standby.refusal()
    assert standby.snapshot() == before
    standby.run_remedy(refusal)
    standby.provide()
    assert standby.b.read_bytes() == content * SIZE, "only the sync destroys the data"
    standby.b.write_bytes(b"n" * SIZE)
    standby.run_remedy(standby.refusal())
    standby.provide()


@pytest.mark.parametrize("content", [None, *VolumeContent])
@pytest.mark.parametrize("volume", ["recorded", "replaced", "link"])
def test_printed_commands_free_the_path_of_an_added_disk_and_name_each_loss(
    standby: Standby, content: VolumeContent | None, volume: str
) -> None:
    standby.provide()
    standby.label(VolumeContent.REPLICA, content or VolumeContent.UNKNOWN)
    if content is None:
        standby.records.update(UUID, lambda record: replace(record, volumes=record.volumes[:1]))
    if volume != "recorded":
        standby.b.rename(standby.images / "aside")
    if volume == "link":
        standby.b.symlink_to("aside")
    standby.b.write_bytes(b"x" * SIZE)
    replica = standby.records.load(UUID).volume(str(standby.a))
    standby.run_remedy(refusal := standby.occupied())
    assert not standby.occupied()
    standby.provide()
    is_kept = standby.records.load(UUID).volume(str(standby.a)) == replica
    assert is_kept == ("the rest of beta's copy" not in refusal) == (volume != "link" and content not in TRACKED)


def test_replaced_volume_is_foreign(standby: Standby) -> None:
    standby.provide()
    (standby.images / "new").write_bytes(b"x" * SIZE)
    (standby.images / "new").rename(standby.a)
    refusal = standby.refusal()
    assert "was not created for web" in refusal
    standby.run_remedy(refusal)
    standby.provide()


@pytest.mark.parametrize("content", WITH_LINEAGE)
def test_unmounted_volume_is_not_created_again(standby: Standby, content: VolumeContent) -> None:
    standby.provide()
    standby.label(content, content)
    standby.images.rename(standby.images.with_name("unmounted"))
    standby.images.mkdir()
    before = standby.snapshot()
    assert "disk assign" in standby.refusal()
    assert standby.snapshot() == before
    for path in (standby.a, standby.b):
        path.write_bytes(bytes(SIZE))
        ownership_overrides.assign(standby.records, UUID, path)
    standby.provide()


def test_removal_is_not_advised_for_a_volume_that_is_in_use_or_another_guests(standby: Standby) -> None:
    standby.a.write_bytes(bytes(SIZE))
    ownership_overrides.assign(standby.records, UUID, standby.a)
    standby.b.write_bytes(b"x" * SIZE)
    for refuse in (standby.provide, standby.occupied):
        with standby.b.open("ab"), pytest.raises(VolumeError, match="is in use"):
            refuse()
    ownership_overrides.assign(standby.records, OTHER, standby.b)
    for refuse in (standby.provide, standby.occupied):
        with pytest.raises(VolumeError, match=f"belongs to the guest {OTHER}"):
            refuse()


def test_own_disks_of_the_guest_are_left_to_the_generations(standby: Standby) -> None:
    standby.provide()
    standby.label(VolumeContent.GUEST, VolumeContent.GUEST)
    before = standby.snapshot()
    standby.provide()
    assert standby.snapshot() == before


def test_insufficient_space_leaves_nothing(standby: Standby) -> None:
    with pytest.raises(VolumeError, match="MiB are free"):
        standby.provide(replace(standby.info, disks={"a": SIZE, "b": 1 << 60}))
    assert standby.snapshot() == ({}, [])


def test_later_refusal_undoes_creation_and_assignment(standby: Standby) -> None:
    before = standby.snapshot()
    with pytest.raises(LookupError), volumes.provided(standby.hypervisor, standby.records, standby.info, {}, "beta"):
        raise LookupError
    assert standby.snapshot() == before


@pytest.mark.parametrize("step", ["create", "rename"])
@pytest.mark.parametrize("call", [1, 2])
def test_killed_agent_leaves_nothing_that_needs_an_operator(standby: Standby, step: str, call: int) -> None:
    if (child := os.fork()) == 0:
        real, calls = getattr(allocation, step), []

        def killed(*arguments: object, **options: object) -> None:
            real(*arguments, **options)
            calls.append(arguments)
            if len(calls) == call:
                os._exit(0)

        setattr(allocation, step, killed)
        try:
            standby.provide()
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
    standby.provide()
    assert sorted(standby.images.iterdir()) == [standby.a, standby.b]


@pytest.mark.parametrize("path", ["/dev/my-vg/web-1", "/dev/mapper/my--vg-web--1"])
def test_path_in_dev_names_logical_volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    script(tmp_path / "lvcreate", 'echo "  $*" >&2; exit 5')
    monkeypatch.setenv("PATH", str(tmp_path))
    assert allocation.sibling(Path(path), "x") == Path("/dev/my-vg/x")
    assert volumes.removal_command(Path(path)) == "lvremove my-vg/web-1"
    with pytest.raises(VolumeError, match=f"failed: .* --size {SIZE}b --name web-1 my-vg"):
        allocation.create(Path(path), SIZE)


@pytest.mark.parametrize("path", ["/dev/sdq1", "/dev/disk/by-id/x", "/dev/mapper/mpatha"])
def test_other_device_is_not_created(path: str) -> None:
    assert not volumes.removal_command(Path(path))
    with pytest.raises(VolumeError, match="neither a logical volume nor a file"):
        allocation.create(Path(path), SIZE)


def test_volume_test_reports_errors_of_the_guest_and_of_the_probe(standby: Standby, tmp_path: Path) -> None:
    standby.provide()
    standby.label(VolumeContent.GUEST, VolumeContent.GUEST, copy=Copy.CURRENT)
    test = partial(volumes.run_test, standby.records, tmp_path, UUID)
    assert test() == volumes.VolumeTest(works=True, has_io_error=False)
    with WriteLogClient(NbdServer(tmp_path, UUID, Mock(find=lambda _: {})), standby.info.disks) as client:
        client.write_log.mark_failed(1)
        assert test() == volumes.VolumeTest(works=True, has_io_error=True)
        client.write_log.clear_failed()
    assert not test().has_io_error
    os.truncate(standby.b, 0)
    assert test() == volumes.VolumeTest(works=False, has_io_error=False)
