"""Creates, renames and removes volumes: logical volumes for the paths /dev/VG/LV and /dev/mapper/VG-LV, and raw files
for paths outside /dev. Each function raises VolumeError.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from checkpointd.devices.block import sparse
from checkpointd.devices.block.proof import LossProof
from checkpointd.util.atomic import fsync_directory
from checkpointd.util.errors import VolumeError

LVM_TIMEOUT: Final = 120.0  # s; a command takes about a second, but waits for udev and for other commands
_MAPPER: Final = re.compile(r"((?:[^-]|--)+)-((?:[^-]|--)+)")  # device-mapper doubles the hyphens within each name


def sibling(path: Path, name: str) -> Path:
    """Return the path of a volume called `name` in the directory or volume group of `path`."""
    lvm = logical_volume(path)
    return path.with_name(name) if lvm is None else Path("/dev", lvm[0], name)


def create(path: Path, size: int, *, thin: bool = False) -> None:
    """Create a volume of at least `size` bytes. Fails if it exists, and leaves nothing behind on failure.

    `thin`: create a sparse file, or a thin volume if the volume group has a suitable pool. Otherwise all space is
    allocated, and a logical volume may contain the data of deleted ones.
    """
    if lvm := logical_volume(path):
        if thin and (pool := _thin_pool(lvm[0])):
            layout = ["--thinpool", pool, "--virtualsize", f"{size}b"]
        else:
            layout = ["--zero", "y", "--wipesignatures", "y", "--size", f"{size}b"]
        _lvm("lvcreate", "--yes", *layout, "--name", lvm[1], lvm[0])
        return
    try:
        if not thin and (free := shutil.disk_usage(path.parent).free) < size:
            raise VolumeError(
                f"The volume needs {-(-size >> 20)} MiB in {path.parent}, and {free >> 20} MiB are free. Free space "
                "there, or choose another host."
            )
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            if thin:
                os.ftruncate(fd, size)
            else:
                os.posix_fallocate(fd, 0, size)
            os.fsync(fd)
        except OSError:
            path.unlink()
            raise
        finally:
            os.close(fd)
    except OSError as error:
        raise VolumeError(
            f"Cannot create a volume in {path.parent}: {error.strerror}. Check that the directory exists and has space."
        ) from error


def require_space(data: Mapping[Path, int]) -> None:
    """Raise VolumeError unless each file system or thin pool has space for the data of its new sparse volumes.

    `data`: the bytes to store, by volume. Nothing is reserved. A volume that is not empty is skipped, because it may
    already have all of its data.
    """
    needed: Counter[str] = Counter()
    for path, nbytes in data.items():
        try:
            if sparse.allocated_bytes(path):
                continue
            pool = sparse.pool_of(path)
        except OSError as error:
            raise VolumeError(f"Cannot find the free space for {path}: {error.strerror}. Check its storage.") from error
        needed[pool.device] += nbytes
        if needed[pool.device] > pool.free:
            raise VolumeError(
                f"The guest's data needs {-(-needed[pool.device] >> 20)} MiB in the storage of {path}, and "
                f"{pool.free >> 20} MiB are free. Free space there, extend its thin pool, or choose another host."
            )


def rename(old: Path, new: Path, proof: LossProof) -> None:
    """Rename a volume within its directory or volume group. Fails if `new` exists, or if `proof` does not permit the
    loss of the volume. Its identity does not change.
    """
    proof.require(old)
    source, target = logical_volume(old), logical_volume(new)
    if source and target:
        _lvm("lvrename", source[0], source[1], target[1])
        return
    try:
        os.link(old, new)  # unlike rename(), it never replaces a file
        old.unlink()
        fsync_directory(new.parent)
    except OSError as error:
        raise VolumeError(f"Cannot create {new}: {error.strerror}. Check its directory.") from error


def remove(path: Path, proof: LossProof) -> None:
    """Remove a volume and its data, if it exists. Fails if `proof` does not permit its loss, or if that would also
    remove its snapshots.
    """
    if not path.exists():
        return
    proof.require(path)
    if lvm := logical_volume(path):
        # The first attribute of an origin is `o`, or `O` during a merge. A thin snapshot outlives its origin.
        if _lvm("lvs", "--noheadings", "--options", "lv_attr", "/".join(lvm)).strip().startswith(("o", "O")):
            raise VolumeError(
                f"{path} has snapshots, which would be removed with it, so it was kept. List them with `lvs {lvm[0]}`, "
                "and remove them first."
            )
        _lvm("lvremove", "--yes", "/".join(lvm))
        return
    try:
        path.unlink()
    except OSError as error:
        raise VolumeError(f"Cannot remove {path}: {error.strerror}. Remove it manually.") from error


def logical_volume(path: Path) -> tuple[str, str] | None:
    """Return the volume group and the name of a logical volume; None: the path is that of a file."""
    match path.parts:
        case ("/", "dev", "mapper", name) if names := _MAPPER.fullmatch(name):
            return names[1].replace("--", "-"), names[2].replace("--", "-")
        case ("/", "dev", group, name) if group not in ("mapper", "shm", "md"):
            return group, name
        case ("/", "dev", first, *_) if first != "shm":
            raise VolumeError(
                f"{path} is neither a logical volume nor a file, so it must be created and removed manually. After "
                "creating it, run `checkpointd disk assign`."
            )
    return None


def _thin_pool(group: str) -> str | None:
    """Return the name of a volume group's largest thin pool that zeroes new blocks; None: there is none.

    Without zeroing, the parts of a block that the guest has not written would differ between the hosts.
    """
    selection = ("--select", "segtype=thin-pool && zero=1", "--sort", "-lv_size")
    return next(iter(_lvm("lvs", "--noheadings", "--options", "lv_name", *selection, group).split()), None)


def _lvm(*command: str) -> str:
    """Run a command of LVM, and return its output."""
    words = " ".join(command)
    try:
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=LVM_TIMEOUT, text=True, errors="replace"
        )
    except OSError as error:
        raise VolumeError(f"Cannot run {command[0]}: {error.strerror}. Install it (Debian: lvm2).") from error
    except subprocess.TimeoutExpired:
        raise VolumeError(f"`{words}` timed out after {LVM_TIMEOUT:g} s. Check `lvs` and the kernel log.") from None
    if done.returncode:
        cause = " ".join(done.stderr.split()).removesuffix(".") or f"exit code {done.returncode}"
        raise VolumeError(f"`{words}` failed: {cause}. Check the volume group with `vgs` and `lvs`.")
    return done.stdout
