"""The disk of an embedded guest: a raw file in its namespace's directory, named after its UUID. The file outlives the
guest, so a guest with the same UUID boots from it.

UUID.disk     the disk's content. The guest's host locks it (flock)
UUID.running  the write log (csrc/write_log.h) while a host serves the disk

The change log (devices/block/tracking/change_log.py) is in the state directory, as it is for a Xen guest.
"""

from __future__ import annotations

import fcntl
import logging
import os
from pathlib import Path

from checkpointd.devices.block import geometry, open_volume
from checkpointd.devices.block.geometry import REGION_BYTES
from checkpointd.devices.block.tracking.change_log import ChangeLog
from checkpointd.devices.block.tracking.era_map import EraMapFormat
from checkpointd.ha import start_gate
from checkpointd.ha.store import OwnershipStore
from checkpointd.hypervisor.embedded.lib import check, ffi, lib
from checkpointd.util.errors import DomainBusyError, HypervisorError
from checkpointd.util.fs import lock_failed

log = logging.getLogger(__name__)

NAME = "disk"  # of the one disk that an embedded guest may have, in DomainInfo.disks
BLOCK: int = lib.DISK_BLOCK  # bytes; a guest reads and writes whole blocks


def path_of(namespace: Path, uuid: str) -> Path:
    """Return the path of a guest's disk file in the directory `namespace`."""
    return namespace / f"{uuid}.disk"


def size_of(namespace: Path, uuid: str) -> int:
    """Return the size in bytes of a guest's disk file in the directory `namespace`; 0 if the file does not exist."""
    path = path_of(namespace, uuid)
    return geometry.measure(path).size if path.exists() else 0


def make(namespace: Path, uuid: str, size: int) -> Path:
    """Create the disk of a guest, all zero, unless it exists, and return its path. Raises HypervisorError."""
    path = path_of(namespace, uuid)
    fd = _open(path, os.O_CREAT)
    try:
        if os.fstat(fd).st_size == 0:
            os.truncate(fd, size)
    finally:
        os.close(fd)
    return path


def prepare_boot(namespace: Path, uuid: str, size: int, data: int = 0) -> None:
    """Create a guest's disk file with `size` bytes, or grow it to that size. A new file gets `data` bytes of test data.
    Raises HypervisorError if the file is larger, and DomainBusyError if it would have to grow while it is in use.
    """
    if data and not path_of(namespace, uuid).exists():
        _create_with_data(path_of(namespace, uuid), size, data)
    path = make(namespace, uuid, size)
    there = geometry.measure(path).size
    if there > size:
        raise HypervisorError(
            f"The guest's disk {path} has {there} bytes, not {size}, and disks do not shrink. Start the guest with "
            f"--disk {there >> 10}KiB."
        )
    if there < size:
        with path.open("r+b") as file:
            _lock(file.fileno(), path)
            file.truncate(size)


def _create_with_data(path: Path, size: int, data: int) -> None:
    """Create a sparse file with `data` bytes of test data, in whole regions spread evenly over `size` bytes."""
    count, content = data // REGION_BYTES, bytearray(REGION_BYTES)
    fd = _open(path, os.O_CREAT | os.O_EXCL)
    try:
        with open(fd, "wb") as file:
            for index in range(count):
                at = file.seek(size // REGION_BYTES * index // count * REGION_BYTES)
                lib.guest_disk_fill(at // BLOCK, REGION_BYTES // BLOCK, ffi.from_buffer("uint8_t[]", content))
                file.write(content)
    except OSError as error:
        path.unlink()
        raise HypervisorError(
            f"Cannot fill the guest's disk {path}: {error.strerror}. The guest was not started. Free space there, or "
            "use a smaller --disk-data."
        ) from error


def _open(path: Path, flags: int = 0) -> int:
    try:
        return os.open(path, os.O_RDWR | os.O_CLOEXEC | flags, 0o600)
    except OSError as error:
        raise HypervisorError(
            f"Cannot open the guest's disk {path} for writing: {error.strerror}. The guest cannot run on this host. "
            "Check the file's permissions and its file system, then retry."
        ) from error


def _lock(fd: int, path: Path) -> None:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError as error:
        raise DomainBusyError(f"Another guest is using the disk {path}. Stop that guest first.") from error
    except OSError as error:
        raise lock_failed(path, error) from error


class EmbeddedVolume:
    """A guest's disk, which this process serves until close() or until the process dies."""

    def __init__(self, namespace: Path, uuid: str, size: int, state_dir: Path) -> None:
        """Open and lock the guest's disk file, create its write log, and start its change log. Raises HypervisorError
        if the file is missing or has less than `size` bytes, DomainBusyError if another process serves it, and
        VolumeError if it is not the volume in the ownership record.
        """
        path = path_of(namespace, uuid)
        self._running = path.with_suffix(".running")
        records = OwnershipStore(state_dir, namespace.name)
        self._change_log = ChangeLog(records.host_dir, uuid, NAME)
        if not path.exists():
            raise HypervisorError(
                f"The guest's disk {path} does not exist. The guest was not started. Restore the file, or create a "
                "new guest with `checkpointd guest --disk SIZE`."
            )
        if (there := geometry.measure(path).size) < size:
            raise HypervisorError(
                f"The guest's disk {path} has {there} bytes, not {size}. The guest was not started. Restore the "
                "complete file, or use the size that the disk was created with."
            )
        self._fds = [_open(path)]
        try:
            _lock(self._fds[0], path)
            self._opened = open_volume.of_descriptor(self._fds[0], path)
            start_gate.require_recorded(records.load(uuid), self._opened)
            self._fds.append(self._make_memory(size))
            self.era_file = self._change_log.start(path, size, EraMapFormat.FLAT)
            self._fds.append(os.open(self.era_file, os.O_RDWR | os.O_CLOEXEC))
        except OSError as error:
            self.close()
            raise HypervisorError(
                f"Cannot track writes to {path}: {error}. The guest was not started. Check the free space and "
                "permissions of the state directory, then retry."
            ) from error
        except BaseException:
            self.close()
            raise

    def _make_memory(self, size: int) -> int:
        """Create the write log for a disk of `size` bytes, and return its descriptor. It is always a new file, because
        the engine of the guest's previous run may still read the old one.
        """
        self._running.unlink(missing_ok=True)
        memory = os.open(self._running, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            check(lib.disk_format_log(memory, size), "Cannot create the write log of the guest's disk")
        except BaseException:
            os.close(memory)
            raise
        return memory

    def hand_over(self) -> list[int]:
        """Return the descriptors of the disk, the write log and the era map. The caller has to close them."""
        fds, self._fds = self._fds, []
        return fds

    def stop(self) -> None:
        """Record a clean stop in the change log. The disk must still be open, and not be written after this call."""
        try:
            self._change_log.stop(self.era_file, self._opened.source)
        except OSError as error:
            log.warning(
                "Cannot store the checksums of the guest's disk: %s. The next resync may compare the entire disk. "
                "No action is needed.",
                error,
            )

    def close(self) -> None:
        """Close the disk, the write log and the era map, unless hand_over() has passed them on. Idempotent."""
        for fd in self.hand_over():
            os.close(fd)
