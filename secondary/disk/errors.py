"""The errors of a guest's disks on the secondary."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from checkpointd.util.errors import StateError

if TYPE_CHECKING:
    from checkpointd.secondary.disk.files import File


class JournalFullError(StateError):
    """A part cannot be admitted, because too many writes wait for the volumes. Retry once a sync has made progress."""


class TooLargeError(StateError):
    """One epoch's disk writes exceed the journal. They have to go to the spool file, or into a direct resync."""


class DiskError(StateError):
    """The volumes are in the wrong state, or cannot store the received writes."""


class DiskFailedError(DiskError):
    """A volume or the journal could not be read or written."""


class DiskFullError(DiskFailedError):
    """A volume or the journal has no space left."""


@contextmanager
def errors_of(file: File) -> Iterator[None]:
    """Convert an OSError on `file` to a DiskFailedError."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFullError(f"{file.name} has no space left. Free space on its storage.") from error
        raise DiskFailedError(
            f"I/O to {file.name} failed: {error.strerror}. Check the kernel log (`dmesg`), and replace the device."
        ) from error
