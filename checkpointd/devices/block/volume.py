"""Inspects a volume without changing its data: its identity and label, and whether it is blank or in use."""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.devices.block.statx import file_id
from checkpointd.util.fs import open_fd, text_or_empty

_CHUNK: Final = 1 << 20  # bytes in one read; larger reads are no faster
# Files in a block device's sysfs directory that name it across reboots, best first (Documentation/ABI/*/sysfs-block).
_NAMES: Final = ("dm/uuid", "md/uuid", "wwid", "device/wwid", "serial", "device/serial", "dm/name")
_LABEL: Final = "user.checkpointd.guest"  # an extended attribute
ROOT: Final = Path("/")


def identity(path: Path, root: Path = ROOT) -> str:
    """Return a name of the volume at `path` that survives renames, resizing and reboots, and that a replacement does
    not have. `root` contains sys. Raises OSError.

    A block device for which the kernel has no persistent name is identified by its device name.
    """
    with open_fd(path, os.O_PATH) as fd:
        status = os.fstat(fd)
        if not stat.S_ISBLK(status.st_mode):
            return file_id(fd)
    device = (root / f"sys/dev/block/{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}").resolve()
    if start := text_or_empty(device / "start"):
        return f"{_device_name(device.parent, root)} at sector {start}"
    return _device_name(device, root)


def _device_name(device: Path, root: Path) -> str:
    if backing_file := text_or_empty(device / "loop/backing_file"):
        with suppress(OSError):  # the file was deleted, and the loop device keeps it open
            return f"loop over {identity(Path(backing_file), root)}"
    return next(filter(None, (text_or_empty(device / name) for name in _NAMES)), device.name)


def label_of(path: Path) -> str:
    """Return the UUID of the guest that last used a raw file; "": none, or the volume cannot have a label."""
    try:
        return os.getxattr(path, _LABEL).decode("ascii", "replace")
    except OSError:
        return ""


def set_label(path: Path, uuid: str) -> None:
    """Store a guest's UUID with a raw file, where it outlasts the loss of the state directory. Does nothing for a block
    device, or on a file system without extended attributes.
    """
    if label_of(path) != uuid:  # otherwise the file's change time would advance
        with suppress(OSError):
            os.setxattr(path, _LABEL, uuid.encode())


def is_blank(path: Path) -> bool:
    """Return whether a volume contains only zeros. This reads all of it up to the first other byte, except the holes
    of a file, and so can take hours. Raises OSError.
    """
    with open_fd(path, os.O_RDONLY) as fd:
        size = os.lseek(fd, 0, os.SEEK_END)
        extents = data_extents(fd)
        if stat.S_ISBLK(os.fstat(fd).st_mode):
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)  # a guest's writes bypass this cache
            extents = iter([(0, size)])
        chunks = (os.pread(fd, min(_CHUNK, end - at), at) for start, end in extents for at in range(start, end, _CHUNK))
        return all(chunk == bytes(len(chunk)) for chunk in chunks)


def data_extents(fd: int) -> Iterator[tuple[int, int]]:
    """Yield start and end, in bytes, of each part of a file that is not a hole."""
    end = 0
    while True:
        try:
            start = os.lseek(fd, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            raise
        end = os.lseek(fd, start, os.SEEK_HOLE)
        yield start, end


def user_of(path: Path, root: Path = ROOT) -> str | None:
    """Return a description of what may be writing to a volume, such as "process 812"; None: nothing is. `root` contains
    sys and proc. Raises OSError.

    An exclusive open alone is not enough: xen-blkback, QEMU and loop devices open volumes without claiming them.
    """
    status = path.stat()
    return (
        _writing_process(path, status, root)
        or _xen_backend(status, root)
        or ((loop := loop_of(path, root / "sys/block")) and f"/dev/{loop}")
        or _claim(path, status)
    )


def _writing_process(path: Path, status: os.stat_result, root: Path) -> str | None:
    # A file is compared by name: stat() on every open file of this host would hang with any dead NFS server.
    name, is_device = os.path.realpath(path), stat.S_ISBLK(status.st_mode)
    for process in (root / "proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has exited
            for fd in list(os.scandir(f"{process}/fd")):  # a failover waits for this, and Path objects are slow
                with suppress(OSError):  # the descriptor was closed
                    target = os.readlink(fd)
                    same = target == name or (is_device and target.startswith("/dev/") and _is_device(fd, status))
                    if same and os.lstat(fd).st_mode & stat.S_IWUSR:  # proc(5): the link has the open mode
                        return f"process {process.name} ({text_or_empty(process / 'comm')})"
    return None


def _is_device(fd: os.DirEntry[str], device: os.stat_result) -> bool:
    status = fd.stat()
    return stat.S_ISBLK(status.st_mode) and status.st_rdev == device.st_rdev


def _xen_backend(status: os.stat_result, root: Path) -> str | None:
    number = f"{os.major(status.st_rdev):x}:{os.minor(status.st_rdev):x}"
    for backend in (root / "sys/bus/xen-backend/devices").glob("vbd-*"):  # named vbd-DOMID-DEVICE
        if stat.S_ISBLK(status.st_mode) and text_or_empty(backend / "physical_device") == number:
            return f"Xen domain {backend.name.split('-')[1]}"
    return None


def _claim(path: Path, status: os.stat_result) -> str | None:
    is_device = stat.S_ISBLK(status.st_mode)
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | (os.O_EXCL if is_device else 0))
    except OSError as error:
        if error.errno == errno.EBUSY:
            return "a mounted file system or another block device"
        raise
    try:
        if not is_device:  # udev takes a shared lock on block devices while it probes them
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return "a process that has locked it"
    finally:
        os.close(fd)
    return None


def loop_of(file: Path, loops: Path = ROOT / "sys/block") -> str | None:
    """Return the name of the loop device over a file, such as loop3; None: there is none. `loops`: /sys/block."""
    for loop in loops.glob("loop*/loop/backing_file"):
        with suppress(OSError):  # the device was detached, or its file deleted
            if file.samefile(loop.read_text(encoding="utf-8").rstrip("\n")):
                return loop.parts[-3]
    return None
