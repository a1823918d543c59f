"""Decides whether a path from etcd or from another host is among this host's storage-paths.

An entry is a directory, a volume group as /dev/VG, ALL_GROUPS, or a single file or device. A path that equals an entry
is always allowed. For any other, both the path and the target of its links must be listed, and the target must be a
regular file, or a logical volume that this host does not use itself.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

from checkpointd.daemon.paths import ALL_GROUPS
from checkpointd.devices.block.allocation import logical_volume
from checkpointd.devices.block.volume import ROOT
from checkpointd.util.errors import VolumeError
from checkpointd.util.fs import text_or_empty

# Neither .., an option or a hidden file, nor what a hotplug script splits into a second path: TYPE:PATH, "A /B".
_NAME: Final = re.compile(r"\w[\w .+@=~()-]*(?<! )")
_PUBLIC_VOLUME: Final = re.compile(r"LVM-[^-]{64}")  # the UUIDs of pools and other internal devices have a suffix


def is_listed(path: Path, entries: Iterable[str]) -> bool:
    """Return whether one of the storage-paths `entries` covers the absolute `path`, without resolving links. No I/O."""
    try:
        lvm = logical_volume(path)
    except VolumeError:  # another kind of device
        return path in map(Path, entries)

    def covers(entry: Path) -> bool:
        if lvm:
            return entry in (Path(ALL_GROUPS), Path("/dev", lvm[0])) and all(map(_NAME.fullmatch, lvm))
        return path.is_relative_to(entry) and all(map(_NAME.fullmatch, path.relative_to(entry).parts))

    return any(entry == path or covers(entry) for entry in map(Path, entries))


def check_target(path: Path, entries: Sequence[str], root: Path = ROOT) -> str | None:
    """Check what a `path` that has passed is_listed() resolves to. Returns why it is not allowed, such as "leads to
    /etc/shadow", or None. The path need not exist, and is not opened. Blocks if its file system hangs. `root` contains
    etc, proc and sys. Raises OSError.
    """
    if path in map(Path, entries):
        return None
    target = Path(os.path.realpath(path))
    try:
        status = os.stat(target)
    except OSError:  # whatever uses the volume creates it, or reports the error
        status = None
    if status and (logical_volume(path) or not stat.S_ISREG(status.st_mode)):  # /dev/fd/3 looks like /dev/VG/LV
        device = root / "sys/dev/block" / _number(status)
        if not (stat.S_ISBLK(status.st_mode) and _PUBLIC_VOLUME.fullmatch(text_or_empty(device / "dm/uuid"))):
            return "is neither a regular file nor a logical volume"
        if _has_foreign_holder(device) or device.name in _system_devices(root):
            return "is in use by the host"
        target = Path("/dev/mapper", text_or_empty(device / "dm/name"))
    # Lazily, so that a hung file system of another entry does not block this path.
    resolved = (os.path.realpath(entry) for entry in entries if entry != ALL_GROUPS)
    return None if is_listed(target, chain(entries, resolved)) else f"leads to {target}"


def _number(status: os.stat_result) -> str:
    return f"{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"


def _has_foreign_holder(device: Path) -> bool:
    """Return whether a device that checkpointd has not created, such as dm-crypt, is stacked on the block device with
    the sysfs directory `device`. Ignores a device-mapper device that is being removed, whose name is unreadable.
    """
    names = (text_or_empty(each / "dm/name") if each.match("dm-*") else each.name for each in device.glob("holders/*"))
    return any(name and not name.startswith("ckpt-") for name in names)


def _system_devices(root: Path) -> set[str]:
    """Return MAJOR:MINOR of each device that holds a file system or swap of this host. An exclusive open would also
    detect such a device, but could make a concurrent promotion fail.
    """
    found = {line.split()[2].decode() for line in (root / "proc/self/mountinfo").read_bytes().splitlines()}
    found.update(map(text_or_empty, root.glob("sys/fs/btrfs/*/devices/*/dev")))  # mountinfo has an anonymous number
    for table in ("proc/swaps", "etc/fstab"):
        # A guest chooses the label and the UUID of its volume, so such a link may lead there.
        for source in re.findall(r"(?m)^\s*(/dev/(?!disk/by-label|disk/by-uuid)\S+)", text_or_empty(root / table)):
            with suppress(OSError):
                found.add(_number(os.stat(source)))
    return found
