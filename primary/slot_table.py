"""A file in the run directory through which a host's primaries exchange one entry each.

Each primary writes one slot, and reads the others. It owns the slot by a lock, which the kernel releases when it exits.
No process waits for a lock, and the entry of a killed or stopped one expires.
"""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import struct
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from checkpointd.util.closing import Closing

log = logging.getLogger(__name__)

MAX_SLOTS: Final = 1024  # more guests than a host can protect
_FLOCK: Final = struct.Struct("hhqqi4x")  # struct flock: type, whence, start, length, pid


class SlotTable(Closing):
    """One primary's slot in a file that the host's primaries share. It writes its entry, and reads the others."""

    def __init__(self, path: Path, layout: struct.Struct, expiry_ns: int, option: str) -> None:
        """Prepare to share the file `path` with the host's other primaries. Each has one entry in the format `layout`,
        which starts with a timestamp and expires after `expiry_ns`.

        `option` names the limit that the primaries share through this file, for the log.
        """
        self._path = path
        self._layout = layout
        self._expiry_ns = expiry_ns
        self._option = option
        self._fd = -1
        self._slot = 0
        self.is_failing = False  # the last publish() could not use the file

    def publish(self, now: int, *fields: object) -> list[list[Any]]:
        """Write `fields` as this guest's entry in the shared file, and return the other guests' unexpired entries.

        `now`: ns of CLOCK_MONOTONIC. A missing file is created. An unusable one is logged once, and has no entries.
        """
        size = self._layout.size
        try:
            if self._fd < 0 or not os.fstat(self._fd).st_nlink:
                self._claim_slot()
            os.pwrite(self._fd, self._layout.pack(now, *fields), self._slot * size)
            content = os.pread(self._fd, MAX_SLOTS * size, 0)
        except OSError as error:
            self.close()
            if not self.is_failing:
                log.warning(
                    "Cannot use %s: %s. This guest does not share %s with the others. Check the permissions and the "
                    "free space of that directory.",
                    self._path,
                    error.strerror,
                    self._option,
                )
            self.is_failing = True
            return []
        self.is_failing = False
        entries = enumerate(self._layout.iter_unpack(content[: len(content) - len(content) % size]))
        return [entry for slot, (at, *entry) in entries if slot != self._slot and abs(now - at) < self._expiry_ns]

    def close(self) -> None:
        """Release this primary's slot in the shared file, so that another primary can take it. Idempotent."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    def _claim_slot(self) -> None:
        self.close()
        self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        size = self._layout.size
        for slot in range(MAX_SLOTS):
            with suppress(BlockingIOError):
                fcntl.fcntl(self._fd, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, slot * size, size, 0))
                self._slot = slot
                return
        raise OSError(errno.ENOLCK, "All slots are locked")
