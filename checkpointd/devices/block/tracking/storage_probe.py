"""Tests that a volume could be read and written now. Neither its content nor its modification time changes."""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.devices.block import dm
from checkpointd.devices.block.tracking import write_evidence
from checkpointd.util.fs import open_fd
from checkpointd.util.problem import Problem

MIN_FREE: Final = 1 << 20  # bytes; a file system refuses allocations shortly before its last block
_DEVICES: Final = Path("/sys/dev/block")
_POOL_ERRORS: Final = {"out_of_data_space": errno.ENOSPC, "ro": errno.EROFS, "Fail": errno.EIO}  # by status field
# These errors concern this process, and are no evidence about the volume.
_INCONCLUSIVE: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EACCES, errno.EAGAIN)


def volume_problem(name: str, number: int) -> Problem:
    """Return the problem of a volume that fails with the errno `number`."""
    if number in (errno.ENOSPC, errno.EDQUOT):
        hint = "Free space in its file system (`df`), or extend its thin pool (`lvs`)."
        return Problem("volume-full", f"The storage of {name} is full, so writes to it fail.", hint)
    hint = "Check the kernel log (`dmesg`), and repair the storage."
    if number in (errno.EROFS, errno.EPERM):
        return Problem("volume-read-only", f"The storage of {name} is read-only, so writes to it fail.", hint)
    return Problem("volume-io-error", f"I/O to {name} has failed: {os.strerror(number)}.", hint)


class StorageProbe:
    """Tests one block device or raw file. One thread at a time may use it."""

    def __init__(self, name: str, source: Path) -> None:
        """Prepare to test the volume at the path `source`, without opening it yet. Messages call it `name`."""
        self.name = name
        self._source = source
        self._stamp: write_evidence.Stamp | None = None  # at the last test

    def test(self) -> Problem | None:
        """Probe the volume, and return why the guest's I/O to it would fail; None: the volume works.

        Blocks while the storage does. Raises OSError if the test cannot run.
        """
        try:
            status = self._source.stat()
            if stat.S_ISBLK(status.st_mode):
                self._test_device(status)
            else:
                self._test_file(status)
            # A cache may have served the read. A volume that is being written needs no flush, which would delay it.
            before, self._stamp = self._stamp, write_evidence.stamp(self._source)
            if before == self._stamp:
                write_evidence.flush(self._source)
        except OSError as error:
            if error.errno in _INCONCLUSIVE:
                raise
            return volume_problem(self.name, error.errno or errno.EIO)
        return None

    def _test_device(self, status: os.stat_result) -> None:
        device = _in_sysfs(status.st_rdev)
        if int((device / "ro").read_bytes()):
            raise _error(errno.EROFS)
        _test_thin_pools(device)
        self._read(0)

    def _test_file(self, status: os.stat_result) -> None:
        _test_thin_pools(_in_sysfs(status.st_dev))
        offset = 0
        with open_fd(self._source, os.O_RDONLY | os.O_NONBLOCK) as fd:
            try:
                with open_fd(self._source, os.O_WRONLY | os.O_NONBLOCK) as writable:
                    os.pwrite(writable, b"", 0)  # blocks on a frozen file system, and fails on one that has shut down
            except OSError as error:
                if error.errno != errno.EROFS or not _is_read_only_view(fd):
                    raise
            space = os.fstatvfs(fd)
            with suppress(OSError):  # the file has no data
                offset = os.lseek(fd, 0, os.SEEK_DATA)  # the read of a hole would not reach the disk
        is_sparse = status.st_blocks * dm.SECTOR < status.st_size
        if is_sparse and space.f_blocks and space.f_bavail * space.f_frsize < MIN_FREE:
            raise _error(errno.ENOSPC)
        self._read(offset)

    def _read(self, offset: int) -> None:
        if not write_evidence.sample(self._source, [(offset, dm.SECTOR)]):
            raise _error(errno.ENXIO)  # a device that was disconnected has the size 0


def _is_read_only_view(fd: int) -> bool:
    """Return whether a file is open through a read-only mount of a writable file system. The primary's systemd unit has
    such mounts, and they do not affect the guest. See proc(5) for the formats.
    """
    mount = Path(f"/proc/self/fdinfo/{fd}").read_bytes().partition(b"mnt_id:")[2].split()[0]
    mounts = map(bytes.split, Path("/proc/self/mountinfo").read_bytes().splitlines())
    return any(fields[0] == mount and fields[5].startswith(b"ro") and fields[-1].startswith(b"rw") for fields in mounts)


def _test_thin_pools(device: Path) -> None:
    """Raise OSError if a thin pool at or below a device in sysfs cannot allocate blocks."""
    fields = []
    with suppress(OSError):  # it is no device-mapper device, or this process may not query it
        name = (device / "dm/name").read_text(encoding="utf-8").rstrip("\n")
        if dm.kind(name) == "thin-pool":
            fields = dm.status(name)
    for field in _POOL_ERRORS.keys() & fields:
        raise _error(_POOL_ERRORS[field])
    for below in (device / "slaves").glob("dm-*"):
        _test_thin_pools(below)


def _in_sysfs(device: int) -> Path:
    return _DEVICES / f"{os.major(device)}:{os.minor(device)}"


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))
