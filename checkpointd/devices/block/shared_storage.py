"""Names the networked storage behind a volume, so that two hosts can detect that they share it.

A local disk gets no name, because hosts that were cloned from one another have the same serial numbers and UUIDs.
"""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path
from typing import Final

from checkpointd.util.fs import text_or_empty

# File systems that several hosts can mount at the same time.
_NETWORKED: Final = ("nfs", "nfs4", "ceph", "cifs", "smb3", "ocfs2", "gfs2", "fuse.glusterfs", "fuse.ceph")
# Matches the sysfs path of a SCSI disk that is attached by iSCSI or Fibre Channel.
_REMOTE_DISK: Final = re.compile(r"/(session\d+|rport-[\d:-]+)/")


def network_name(path: Path, root: Path = Path("/")) -> str:
    """Return a name of the networked storage behind `path`, the same on every host that uses it; "": it is local.
    Raises OSError if there is no such volume. `root` contains sys and proc.
    """
    found = path.stat()
    if stat.S_ISBLK(found.st_mode):
        return _of_device(f"{os.major(found.st_rdev)}:{os.minor(found.st_rdev)}", root)
    return _of_file(path.resolve(), f"{os.major(found.st_dev)}:{os.minor(found.st_dev)}", root)


def physical_devices(path: Path, root: Path = Path("/")) -> frozenset[str]:
    """Return the names of the physical disks below a block device or a file. Volumes that share a name compete for that
    disk. Raises OSError if there is no such volume. `root` contains sys.
    """
    found = path.stat()
    device = found.st_rdev if stat.S_ISBLK(found.st_mode) else found.st_dev
    return frozenset(_disks_below(f"{os.major(device)}:{os.minor(device)}", root))


def _disks_below(number: str, root: Path) -> list[str]:
    device = (root / "sys/dev/block" / number).resolve()  # it does not exist for a file system such as NFS
    disk = device.parent if text_or_empty(device / "partition") else device
    below = (text_or_empty(each / "dev") for each in (disk / "slaves").glob("*"))
    return [name for each in below for name in _disks_below(each, root)] or [disk.name]


def _of_device(number: str, root: Path) -> str:
    """Return a name for the networked storage at or below the block device `number` (MAJOR:MINOR); "": it is local."""
    device = (root / "sys/dev/block" / number).resolve()
    slaves = device / "slaves"
    if slaves.is_dir() and (below := sorted(os.listdir(slaves))):
        names = filter(None, (_of_device(text_or_empty(slaves / each / "dev"), root) for each in below))
        found = ", ".join(names)
        return f"{found} {text_or_empty(device / 'dm/uuid')}".strip() if found else ""
    partition = text_or_empty(device / "partition")
    disk = device.parent if partition else device
    if _REMOTE_DISK.search(f"{disk}/"):
        name = f"SCSI disk {text_or_empty(disk / 'device/wwid')}"
    elif disk.name.startswith("rbd"):
        image = root / "sys/bus/rbd/devices" / disk.name.removeprefix("rbd")
        name = f"RBD {'/'.join(text_or_empty(image / each) for each in ('cluster_fsid', 'pool', 'name'))}"
    elif disk.name.startswith("drbd"):
        name = f"DRBD {disk.name}"
    else:
        return ""
    return f"{name} partition {partition}" if partition else name


def _of_file(path: Path, number: str, root: Path) -> str:
    """Return a name for a file on the networked file system with the device `number` (MAJOR:MINOR); "": it is local."""
    for line in (root / "proc/self/mountinfo").read_text(encoding="utf-8", errors="replace").splitlines():
        fields, _, rest = line.partition(" - ")
        _, _, device, inner, mounted, *_ = fields.split()
        kind, source, *_ = rest.split()
        if device == number and kind in _NETWORKED and path.is_relative_to(mounted):
            return f"{kind} {source}{inner.rstrip('/')}/{path.relative_to(mounted)}"
    return ""
