"""Keeps guests' data and keys out of core dumps, swap and other users' reach, also without the systemd units."""

from __future__ import annotations

import ctypes
import os
import resource
from contextlib import suppress
from pathlib import Path

MCL_CURRENT, MCL_FUTURE, MCL_ONFAULT = 1, 2, 4  # mlockall(2), of <sys/mman.h> on x86 and Arm


def harden_process() -> None:
    """Set a private umask and disable core dumps, which children inherit. If memory can be swapped, try to lock it."""
    os.umask(0o077)
    # Both are needed: the kernel ignores the limit if it pipes the dump, and a filtered dump still has the registers.
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    with suppress(OSError):  # the kernel has no core dumps
        Path("/proc/self/coredump_filter").write_bytes(b"0")
    if can_swap():
        # With a limit of 0, this succeeds only for a process that is exempt. Another's allocations would fail later.
        limits = resource.getrlimit(resource.RLIMIT_MEMLOCK)
        resource.setrlimit(resource.RLIMIT_MEMLOCK, (0, limits[1]))
        ctypes.CDLL(None).mlockall(MCL_CURRENT | MCL_FUTURE | MCL_ONFAULT)
        resource.setrlimit(resource.RLIMIT_MEMLOCK, limits)


def can_swap(root: Path = Path("/")) -> bool:
    """Return whether the host has swap, and this process's control group is not known to be excluded from it."""
    has_swap = False
    with suppress(OSError):
        has_swap = len((root / "proc/swaps").read_bytes().splitlines()) > 1
        group = os.fsdecode((root / "proc/self/cgroup").read_bytes()).partition("0::/")[2].strip()
        return has_swap and (root / "sys/fs/cgroup" / group / "memory.swap.max").read_bytes() != b"0\n"
    return has_swap
