"""Lets the threads and processes of this host share one use of a fence device, through a file in the run directory.

Sharing is never a precondition. If the file is unusable, or the holder of its lock hangs, the caller uses the device
itself.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from checkpointd.ha.fencing.fence_agent import Deadline
from checkpointd.util import codec
from checkpointd.util.fs import make_private_directory
from checkpointd.util.problem import Problem
from checkpointd.util.program import POLL_INTERVAL


@codec.serializable
@dataclass(frozen=True, slots=True)
class DeviceResult:
    """The result of one use of a fence device: powering a host off, or testing the device."""

    boot_id: str  # of the target host
    # By time.monotonic_ns(). For a power-off that has succeeded, a time before the status was read. Otherwise the end.
    time_ns: int
    problem: Problem | None  # None: success
    proof: str = ""  # of a power-off


def share(
    run_dir: Path,
    name: str,
    usable: Callable[[DeviceResult], bool],
    produce: Callable[[], DeviceResult],
    deadline: Deadline,
) -> DeviceResult:
    """Return the result of using a fence device, from the file `name` if another caller has stored a `usable` one.

    Otherwise call `produce`, and store its result, except a failure after a cancellation. While another caller is
    producing a result, wait for it until the `deadline`.
    """
    with contextlib.ExitStack() as stack:
        try:
            path = _directory(run_dir) / name
            lock = stack.enter_context(path.with_name(f"{name}.lock").open("ab"))
        except OSError:
            return produce()
        while True:
            locked = _try_lock(lock)
            if (stored := codec.load_if_valid(DeviceResult, path)) is not None and usable(stored):
                return stored
            if locked or deadline.left <= 0:
                break
            time.sleep(POLL_INTERVAL)
        result = produce()
        if result.problem is None or not deadline.cancelled():
            with contextlib.suppress(OSError):
                path.write_bytes(codec.dumps(result))  # a reader ignores a partial file, which is not valid JSON
        return result


def _directory(run_dir: Path) -> Path:
    """Create and return the directory for shared fence results. Raises OSError, also if others could write to it."""
    directory = run_dir / "fence"
    make_private_directory(directory)
    for status in (run_dir.stat(), directory.lstat()):
        if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            raise PermissionError(directory)
    return directory


def _try_lock(file: BinaryIO) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True
