"""Tests that the directories which a failover or switchover writes to are usable, and refills their reserved space.

A protected guest needs no new file for hours, so a failed directory would otherwise be noticed only during a recovery.
"""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from checkpointd.daemon.fitness_monitor import Probe
from checkpointd.devices.block.statx import file_id
from checkpointd.ha.store import OwnershipStore
from checkpointd.util import reserve
from checkpointd.util.atomic import make_directory
from checkpointd.util.fitness import OK, Condition, Evidence
from checkpointd.util.fs import open_fd
from checkpointd.util.problem import Problem

INTERVAL: Final = 2.0  # s; each test costs one flush of the disk
SPARES_PER_GUEST: Final = 16  # the loss of a standby and the change to the next take about half as many writes
MIN_SPARES: Final = 4  # with fewer, an owner might not be able to unblock its guest's output
RUN_BYTES: Final = 64 << 10  # for each guest; a takeover writes up to six files of one page to the run directory
INODES: Final = 16  # for each guest, in each directory; twice the files, sockets and locks that a start creates in one
_BLOCK: Final = b"\xff" * 4096  # too large to be stored in the inode
_PROCESS_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)  # no evidence about the directory


def state_directory_probe(
    records: OwnershipStore, run_dir: Path, others: Mapping[Path, int], clock: Callable[[], int], *, full: Condition
) -> Probe:
    """Return a probe, not started yet, that periodically tests whether the state and run directories can be written.

    `others`: further directories to test, each with the bytes that a guest's start needs there. `full`: the condition
    to report if the state directory has only its reserved space left, or another directory is unusable.
    """
    hint = f"Check its file system, and those of {', '.join(map(str, (run_dir, *others)))}, with `dmesg`."
    hung = _failed(records.state_dir, "does not complete a write", hint)
    test = StateDirectoryTest(records, run_dir, others, full)
    return Probe("state-directory", test, clock, interval=INTERVAL, hung=hung)


class StateDirectoryTest:
    """A callable that tests whether the state directory, and each directory that a guest's start needs, can be written.

    A call blocks while one of their file systems hangs.
    """

    def __init__(self, records: OwnershipStore, run_dir: Path, others: Mapping[Path, int], full: Condition) -> None:
        """`others`: further directories to test, each with the bytes that a guest's start needs there. `full`: the
        condition to report if the state directory has only its reserved space left, or another directory is unusable. A
        host can then keep running a guest, but cannot receive one.
        """
        self._run_dir = run_dir
        self._others = {run_dir: RUN_BYTES, **others}
        self._records = records
        self._root = records.state_dir
        self._full = full
        self._identity: tuple[int, str] | None = None  # of the state directory, at the first test
        self._directory = self._root  # that of the records, once it has existed

    def __call__(self) -> Evidence:
        try:
            if self._is_replaced():
                hint = "Mount the original file system again, or restart checkpointd's daemons on that host."
                return _failed(self._root, "was unmounted or replaced", hint)
            guests = self._write()
        except OSError as error:
            if error.errno in _PROCESS_ERRORS:
                raise
            if error.errno in reserve.FULL:
                return self._when_full()
            return _failed(self._directory, f"cannot be written ({error.strerror})")
        return Evidence.worst([self._test_other(path, size, guests) for path, size in self._others.items()])

    def _is_replaced(self) -> bool:
        if self._identity is None:
            make_directory(self._root)
        with open_fd(self._root, os.O_RDONLY | os.O_DIRECTORY) as fd:
            identity = os.fstat(fd).st_dev, file_id(fd)
        self._identity = self._identity or identity
        return identity != self._identity

    def _write(self) -> int:
        """Refill the reserved space, and write and sync a test file. Return for how many guests space is reserved."""
        if self._records.directory.exists():
            self._directory = self._records.directory
        guests = max(2, sum(name.endswith(".json") for name in os.listdir(self._directory)))
        reserve.refill(self._root, SPARES_PER_GUEST * guests)
        with tempfile.TemporaryFile(dir=self._directory) as file:
            file.write(_BLOCK)
            file.flush()
            os.fsync(file.fileno())
        return guests

    def _test_other(self, directory: Path, size: int, guests: int) -> Evidence:
        """Test that all guests could be taken over at once, each with `size` bytes of files in `directory`."""
        try:
            found = os.statvfs(directory)
            blocks = found.f_bavail if os.geteuid() else found.f_bfree
            if found.f_blocks and blocks * found.f_frsize < size * guests:
                return self._unusable(directory, f"has less than {size * guests >> 10} KiB of free space")
            if found.f_files and found.f_favail < INODES * guests:  # some file systems have no limit, and report 0
                return self._unusable(directory, f"has fewer than {INODES * guests} free inodes")
            with tempfile.TemporaryFile(dir=directory) as file:
                file.write(_BLOCK[:size])
            if directory == self._run_dir:
                reserve.refill(directory, SPARES_PER_GUEST * guests)
        except FileNotFoundError:
            pass  # this host does not use it, or creates it with the first replica
        except OSError as error:
            if error.errno in _PROCESS_ERRORS:
                raise
            return self._unusable(directory, f"cannot be written ({error.strerror})")
        return OK

    def _unusable(self, directory: Path, cause: str) -> Evidence:
        message = f"The directory {directory} {cause}, so a failover or a switchover may fail."
        hint = f"Free some space there, or make it writable. See `df {directory}`, `df -i {directory}` and `dmesg`."
        return Evidence(self._full, Problem("directory-unusable", message, hint))

    def _when_full(self) -> Evidence:
        usable = len(reserve.spares(self._root)) >= MIN_SPARES
        problem = Problem(
            "state-directory-full",
            f"The file system of the state directory {self._root} has no free space or no free inodes. "
            + ("Only the space that is reserved for records is left." if usable else "Its reserved space is used up."),
            f"Free some space there. See `df {self._root}` and `df -i {self._root}`.",
        )
        return Evidence(self._full if usable else Condition.FAILED, problem)


def _failed(directory: Path, cause: str, hint: str = "Check its file system with `findmnt` and `dmesg`.") -> Evidence:
    message = f"The state directory {directory} {cause}, so its host cannot record a change of ownership."
    return Evidence.of(Problem("state-directory-failed", message, hint))
