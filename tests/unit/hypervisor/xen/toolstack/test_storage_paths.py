"""storage-paths allows the usual places of guests' disks, and none of the host's own files and volumes."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from types import SimpleNamespace

import pytest

from checkpointd.daemon.paths import STORAGE_PATHS
from checkpointd.hypervisor.xen.toolstack import storage_paths
from checkpointd.hypervisor.xen.toolstack.storage_paths import check_target, is_listed

DEVICE = "sys/dev/block/253:7"
IN_USE, NO_VOLUME = "is in use by the host", "is neither a regular file nor a logical volume"


@pytest.mark.parametrize("path", ["/dev/vg/web", "/dev/mapper/my--vg-web", "/srv/xen/iso/Debian 13.iso"])
def test_usual_path_is_listed_by_default(path: str) -> None:
    assert is_listed(Path(path), STORAGE_PATHS)


@pytest.mark.parametrize(
    "path",
    [
        *("/etc/profile.d/a.sh", "/srv/xen2/a", "/srv/xen/../a", "/srv/xen/a:/etc/shadow", "/srv/xen/a\n"),
        *("/srv/xen/.ssh/authorized_keys", "/proc/self/root/srv/xen/a", "/dev/sda", "/dev/mem", "/dev/shm/a"),
        *("/dev/md/0", "/dev/block/8:0", "/dev/disk/by-id/a", "/dev/../swapfile", "/dev/--config=a/b", "/dev/vg/-f"),
        *("/dev/mapper/sda3_crypt", "/dev/mapper/vg-root-real", "/dev/mapper/--f-a"),
        "/srv/xen/a /etc/shadow",  # a hotplug script may split its target into words
    ],
)
def test_other_path_needs_its_own_entry(path: str) -> None:
    assert not is_listed(Path(path), STORAGE_PATHS)
    assert is_listed(Path(path), [path])


def test_volume_group_covers_both_names_of_only_its_volumes() -> None:
    paths = ("/dev/a-b/web", "/dev/mapper/a--b-web", "/dev/a/web", "/dev/mapper/a-b")
    assert [is_listed(Path(each), ["/dev/a-b"]) for each in paths] == [True, True, False, False]


def test_links_are_resolved_in_paths_and_entries(tmp_path: Path) -> None:
    (tmp_path / "mounted").mkdir()
    (images := tmp_path / "images").symlink_to("mounted")
    for name, target in {"inner": "web", "outer": "../missing", "directory": "..", "null": "/dev/null"}.items():
        (images / name).symlink_to(target)
    names = ("web", "inner", "outer", "directory/missing", "null")
    outside = f"leads to {tmp_path.resolve()}/missing"
    assert [check_target(images / name, [str(images)]) for name in names] == [None, None, outside, outside, NO_VOLUME]
    assert check_target(Path("/dev/fd/999999"), STORAGE_PATHS)


@pytest.mark.parametrize(
    ("file", "text", "cause"),
    [
        ("etc/fstab", "#/dev/vg/a /mnt", None),
        ("etc/fstab", "/dev/disk/by-label/backup /mnt\n/dev/disk/by-uuid/1 /boot", None),  # the guest has copied them
        ("etc/fstab", "/dev/disk/by-id/dm-name-vg-a /mnt", IN_USE),
        (f"{DEVICE}/holders/dm-9/dev", "253:9", None),  # it is being removed
        (f"{DEVICE}/holders/dm-9/dm/name", "ckpt-era-UUID-xvda", None),
        (f"{DEVICE}/holders/dm-9/dm/name", "root_crypt", IN_USE),
        (f"{DEVICE}/holders/md0/dev", "9:0", IN_USE),
        ("proc/self/mountinfo", "1 0 253:7 / / rw - ext4 /dev/root rw", IN_USE),
        ("sys/fs/btrfs/UUID/devices/dm-7/dev", "253:7", IN_USE),
        ("proc/swaps", "Filename\n/dev/dm-7 partition", IN_USE),
        ("etc/fstab", "/dev/vg/a /backup ext4 noauto", IN_USE),
        (f"{DEVICE}/dm/uuid", f"LVM-{'a' * 64}-pool", NO_VOLUME),
        (f"{DEVICE}/dm/uuid", "CRYPT-LUKS2-a", NO_VOLUME),
        (f"{DEVICE}/dm/name", "system-a", "leads to /dev/mapper/system-a"),
    ],
)
def test_logical_volume_is_allowed_unless_the_host_uses_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file: str, text: str, cause: str | None
) -> None:
    usual = {f"{DEVICE}/dm/uuid": f"LVM-{'a' * 64}", f"{DEVICE}/dm/name": "vg-a", "proc/self/mountinfo": "1 0 8:1 / /"}
    for name, content in {**usual, file: text}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(content)
    status = SimpleNamespace(st_mode=stat.S_IFBLK, st_rdev=os.makedev(253, 7))
    monkeypatch.setattr(storage_paths, "os", SimpleNamespace(**{**vars(os), "stat": lambda _: status}))
    assert check_target(Path("/dev/vg/a"), ["/dev/vg"], tmp_path) == cause
    assert check_target(Path("/dev/vg/a"), ["/dev/vg/a"], tmp_path) is None


@pytest.mark.parametrize(("path", "target"), [("/dev/hugepages/a", "/dev/hugepages/a"), ("/dev/fd/7", "/srv/xen/a")])
def test_file_is_no_logical_volume(monkeypatch: pytest.MonkeyPatch, path: str, target: str) -> None:
    status, paths = SimpleNamespace(st_mode=stat.S_IFREG, st_rdev=0), SimpleNamespace(realpath=lambda _: target)
    monkeypatch.setattr(storage_paths, "os", SimpleNamespace(**{**vars(os), "stat": lambda _: status, "path": paths}))
    assert check_target(Path(path), STORAGE_PATHS)
