"""Calls statx(2), which Python does not expose. The layout and the constants are those of <linux/stat.h>."""

from __future__ import annotations

import ctypes
import os
import struct
from typing import Final

_AT_EMPTY_PATH: Final = 0x1000
_STATX_INO, _STATX_BTIME, _STATX_DIOALIGN = 0x100, 0x800, 0x2000
_SIZE: Final = 256  # bytes of struct statx
_MASK: Final = struct.Struct("=I")  # stx_mask: the fields that the file system has filled in
_INODE: Final = struct.Struct("=32xQ")  # stx_ino
_BIRTH: Final = struct.Struct("=80xqI")  # stx_btime: seconds, nanoseconds
_DIO_ALIGN: Final = struct.Struct("=156xI")  # stx_dio_offset_align

_libc = ctypes.CDLL(None, use_errno=True)


def statx(fd: int, mask: int) -> bytes:
    """Return the `struct statx` of an open file. `mask`: the STATX_* fields to request. Raises OSError."""
    result = ctypes.create_string_buffer(_SIZE)
    if _libc.statx(fd, b"", _AT_EMPTY_PATH, mask, result):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result.raw


def file_id(fd: int) -> str:
    """Return an identifier of an open file that survives renames and reboots, and that no copy of the file has.

    File systems reuse inode numbers, so the birth time is part of it where they store one. Raises OSError.
    """
    result = statx(fd, _STATX_INO | _STATX_BTIME)
    (inode,) = _INODE.unpack_from(result)
    if not _MASK.unpack_from(result)[0] & _STATX_BTIME:
        return inode_id(inode)
    seconds, nanoseconds = _BIRTH.unpack_from(result)
    return f"{inode_id(inode)} born {seconds}.{nanoseconds:09}"


def inode_id(inode: int) -> str:
    """Return the file_id() of a file whose birth time is not known."""
    return f"inode {inode}"


def direct_io_alignment(fd: int) -> int | None:
    """Return the alignment in bytes that O_DIRECT requires of offsets and lengths in an open file. 0: the file does not
    support O_DIRECT. None: the kernel or the file system does not report it. Raises OSError.
    """
    result = statx(fd, _STATX_DIOALIGN)
    return int(_DIO_ALIGN.unpack_from(result)[0]) if _MASK.unpack_from(result)[0] & _STATX_DIOALIGN else None
