"""Linux system calls that some builds of Python omit.

Python has a function only if the C library and the kernel headers of its build machine had it. Portable builds, such as
conda-forge's, are made with old ones. Section 2 of the manual describes each function. They raise OSError, and each
new descriptor is closed on exec.
"""

from __future__ import annotations

import ctypes
import errno
import os
from typing import BinaryIO

_LIBC = ctypes.CDLL(None, use_errno=True)
_MFD_CLOEXEC = 1  # <linux/memfd.h>
# <asm-generic/unistd.h>; the same on x86 and Arm. glibc has functions for these only from 2.36 on.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434


def memory_file(name: str) -> BinaryIO:
    """Return a temporary file that needs no file system, so that a full /tmp does not matter. Raises OSError."""
    return open(memfd_create(name), "w+b")


def memfd_create(name: str) -> int:
    """Return the descriptor of a new, empty file in memory. /proc shows `name`."""
    return _checked(_LIBC.memfd_create(os.fsencode(name), _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Return a descriptor of process `pid`, which becomes readable when that has exited."""
    return _syscall(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send the signal `number` to the process of `pidfd`."""
    _syscall(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def _syscall(*arguments: int) -> int:
    # The kernel would truncate a larger number, such as the pid in a damaged file, to that of another process.
    if any(ctypes.c_int(each).value != each for each in arguments):
        raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    return _checked(_LIBC.syscall(*map(ctypes.c_long, arguments)))


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
