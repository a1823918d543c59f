"""The file in the run directory through which a host's primaries share --max-overhead.

Each primary writes its recent use into one slot, and reads the others. It owns the slot by a lock, which the kernel
releases when it exits. No process waits for a lock, and the entry of a killed or stopped one expires. The content is
only advice: at worst a guest gets an equal part of the budget, or all of it.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import struct
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from checkpointd.util.closing import Closing

log = logging.getLogger(__name__)

NAME: Final = "overhead"
SLOT: Final = struct.Struct("=qd")  # when it was written, in ns of CLOCK_MONOTONIC; the share of a CPU in use
MAX_SLOTS: Final = 1024  # more guests than a host can protect
PERIOD: Final = 0.5  # s between two exchanges; it covers at least five checkpoints of a busy guest
EXPIRY_NS: Final = 2_000_000_000  # of an entry; four periods, because threads are late on a busy host
CLOSE_TIMEOUT: Final = 0.2  # s after which close() abandons a thread that hangs in the file system
_FLOCK: Final = struct.Struct("hhqqi4x")  # struct flock: type, whence, start, length, pid


class OverheadTable(Closing):
    """One primary's access to the file."""

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / NAME
        self._fd = -1
        self._slot = 0

    def exchange(self, used: float, now: int) -> tuple[float, ...]:
        """Publish this guest's share of a CPU, and return those of the other guests that use any. `now`: ns of
        CLOCK_MONOTONIC. Creates the file if it is missing. Raises OSError.
        """
        try:
            if self._fd < 0 or not os.fstat(self._fd).st_nlink:
                self._claim_slot()
            os.pwrite(self._fd, SLOT.pack(now, used), self._slot * SLOT.size)
            content = os.pread(self._fd, MAX_SLOTS * SLOT.size, 0)
        except OSError:
            self.close()
            raise
        entries = enumerate(SLOT.iter_unpack(content[: len(content) - len(content) % SLOT.size]))
        return tuple(
            share for slot, (at, share) in entries if slot != self._slot and abs(now - at) < EXPIRY_NS and share > 0
        )

    def close(self) -> None:
        """Release the slot. Idempotent."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    def _claim_slot(self) -> None:
        self.close()
        self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        for slot in range(MAX_SLOTS):
            with suppress(BlockingIOError):
                fcntl.fcntl(
                    self._fd, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, slot * SLOT.size, SLOT.size, 0)
                )
                self._slot = slot
                return
        raise OSError(errno.ENOLCK, "All slots are locked")


class OverheadThread:
    """Exchanges the overhead periodically, so that the epoch loop does no I/O for it. Any thread may read it."""

    def __init__(self, run_dir: Path, spent_ns: Callable[[], int]) -> None:
        """`spent_ns` returns the guest's total cost. It is called on the thread."""
        self.used = 0.0  # this guest's share of a CPU in the last period
        self.neighbours: tuple[float, ...] = ()  # the same for the other guests
        self._run_dir = run_dir
        self._spent_ns = spent_ns
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="overhead", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_TIMEOUT)

    def _run(self) -> None:
        then, spent_then, failing = time.monotonic_ns(), self._spent_ns(), False
        with OverheadTable(self._run_dir) as table:
            while not self._closed.wait(PERIOD):
                now, spent = time.monotonic_ns(), self._spent_ns()
                self.used = (spent - spent_then) / (now - then)
                then, spent_then = now, spent
                try:
                    self.neighbours, failing = table.exchange(self.used, now), False
                except OSError as error:
                    if not failing:
                        log.warning(
                            "Cannot use %s: %s. This guest does not share --max-overhead with the others. Check the "
                            "permissions and the free space of that directory.",
                            self._run_dir / NAME,
                            error.strerror,
                        )
                    self.neighbours, failing = (), True
