"""Attaches and inspects loop devices. The constants and layouts are those of <linux/loop.h>."""

from __future__ import annotations

import errno
import fcntl
import os
import struct
from pathlib import Path
from typing import Final

from checkpointd.util.fs import open_fd

_LOOP_CTL_GET_FREE, _LOOP_CONFIGURE, _LOOP_SET_CAPACITY, _LOOP_GET_STATUS64 = 0x4C82, 0x4C0A, 0x4C07, 0x4C05
_INFO: Final = struct.Struct("=Q Q 216x")  # struct loop_info64: lo_device, lo_inode
# struct loop_config: fd, block_size, then struct loop_info64, whose flags are its 52nd byte, and 8 reserved words
_CONFIG: Final = struct.Struct("=I I 52x I 176x 64x")
_AUTOCLEAR: Final = 4  # LO_FLAGS_AUTOCLEAR: the last close detaches the device


def attach(file: int) -> int:
    """Attach a file to a free loop device, and return a descriptor of the device. The last close detaches it."""
    with open_fd("/dev/loop-control", os.O_RDWR) as control:
        while True:
            loop = os.open(f"/dev/loop{fcntl.ioctl(control, _LOOP_CTL_GET_FREE)}", os.O_RDWR | os.O_CLOEXEC)
            try:
                fcntl.ioctl(loop, _LOOP_CONFIGURE, _CONFIG.pack(file, 0, _AUTOCLEAR))
            except OSError as error:
                os.close(loop)
                if error.errno != errno.EBUSY:  # EBUSY: another process has taken the device
                    raise
            else:
                return loop


def backing_inode(device: tuple[int, int]) -> tuple[int, int] | None:
    """Return st_dev and st_ino of the file of the loop device with this number; None: it is no loop device. Raises
    OSError.
    """
    directory = Path("/sys/dev/block/{}:{}".format(*device)).resolve()
    if not (directory / "loop").exists():
        return None
    with open(f"/dev/{directory.name}", "rb", buffering=0) as loop:
        file_system, inode = _INFO.unpack(fcntl.ioctl(loop, _LOOP_GET_STATUS64, bytes(_INFO.size)))
    return file_system, inode


def backing_file(device: tuple[int, int]) -> Path | None:
    """Return the current path of the file of the loop device with this number. None: it is no loop device, or its file
    was deleted or is hidden by a mount. Raises OSError.
    """
    try:
        name = Path("/sys/dev/block/{}:{}/loop/backing_file".format(*device)).read_text(encoding="utf-8")
        status = (file := Path(name.rstrip("\n"))).stat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    return file if (status.st_dev, status.st_ino) == backing_inode(device) else None


def offset(device: tuple[int, int]) -> int:
    """Return the byte of its file at which the loop device with this number starts. Raises OSError."""
    return int(Path("/sys/dev/block/{}:{}/loop/offset".format(*device)).read_text(encoding="ascii"))


def refresh_size(path: str) -> None:
    """Make the loop device at `path` adopt the current size of its file. Raises OSError."""
    with open_fd(path, os.O_RDWR) as fd:
        fcntl.ioctl(fd, _LOOP_SET_CAPACITY, 0)
