"""Frees the disks of guests whose leg is dead, and that no engine looks after.

The kernel holds what such a guest writes. Once the volume alone is behind a disk, the guest goes on. Nobody sees then
what it writes, so the next engine has all of the disk copied.
"""

from __future__ import annotations

import fcntl
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from checkpointd.block import dm
from checkpointd.block.mirror_machine import HEALTHY
from checkpointd.native.write_log import WriteLog
from checkpointd.util.errors import HypervisorError, NativeError

if TYPE_CHECKING:
    from pathlib import Path

# Files in the directory of a guest's leg (block/nbd_server.py): locked while the leg lives · what the recorder shares
LOCK: Final = "lock"
MEMORY: Final = "memory"
# s; an engine that lives frees a disk in less, and then knows better what to copy.
ENGINE_TIMEOUT: Final = 2.0


def free_all(run_dir: Path) -> list[str]:
    """Free the disks of all guests of this host whose leg is dead, and return what was done, for a person. Raises
    HypervisorError.
    """
    return [word for directory in sorted((run_dir / "xen" / "legs").glob("*")) for word in _free_if_dead(directory)]


def _free_if_dead(directory: Path) -> list[str]:
    """Free the disks of one guest if its leg is dead. A living leg has the lock of its directory."""
    try:
        lock = os.open(directory / LOCK, os.O_RDWR | os.O_CLOEXEC)
    except FileNotFoundError:
        return []
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return free(directory)
    except BlockingIOError:
        return []
    finally:
        os.close(lock)


def free_if_held(directory: Path) -> list[str]:
    """Free the disks of one guest if the kernel holds what it writes, and no engine ends that. Returns what was done.
    Raises HypervisorError and OSError.
    """
    if not is_held(directory):
        return []
    time.sleep(ENGINE_TIMEOUT)
    return free(directory) if is_held(directory) else []


def is_held(directory: Path) -> bool:
    """Return whether a mirror of the guest's disks has had an error, so that the kernel holds writes."""
    mirrors = map(dm.mirror, dm.names(dm.device_name(directory.name, "")))
    return any(mirror is not None and mirror.devices != HEALTHY for mirror in mirrors)


def free(directory: Path) -> list[str]:
    """Put the volumes alone behind the disks of one guest, and return what was done. `directory`: that of its leg.
    Raises HypervisorError.
    """
    uuid, failed = directory.name, None
    mirrors = [name for name in dm.names(dm.device_name(uuid, "")) if dm.kind(name) == "mirror"]
    if not mirrors:
        return []
    _give_up(directory)  # first: an engine may live after all, and must not trust the recorder any more
    for name in mirrors:
        try:
            table = dm.read(name)
            if table is not None:
                dm.exchange(name, dm.linear(table.sectors * dm.SECTOR, dm.volume_of(table)))
        except OSError as error:
            failed = error  # the guest's other disks need not wait
    _give_up(directory)  # again: an engine may have begun a session meanwhile
    if failed:
        raise HypervisorError(f"guest {uuid} waits for its disk: {failed}") from failed
    return [f"freed {name} from a dead leg" for name in mirrors]


def _give_up(directory: Path) -> None:
    """Note in the recorder's memory that writes pass unseen from now on."""
    with suppress(FileNotFoundError, NativeError):  # no engine can have memory that is not whole
        memory = os.open(directory / MEMORY, os.O_RDWR | os.O_CLOEXEC)
        try:
            recorder = WriteLog(memory)
            recorder.mark_lost()
            recorder.close()
        finally:
            os.close(memory)
