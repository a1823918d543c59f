"""Makes directories private and their names durable, reaches Unix sockets by short names, and refuses directories that
do not suit images.
"""

from __future__ import annotations

import os
import socket
import subprocess
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from checkpointd.util.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

# File systems that write changed data to another place, so that even overwriting a part of a file may need new room.
_COPY_ON_WRITE: Final = ("btrfs", "zfs", "bcachefs")


def make_private_directory(directory: Path) -> None:
    """Make a directory, and those of its parents that are missing, with mode 0700. Raises OSError.

    mkdir's own parents=True leaves the parents to the umask, and one of them may be the next that has to be private.
    """
    for each in (*reversed(directory.parents), directory):
        each.mkdir(mode=0o700, exist_ok=True)


@contextmanager
def short_socket_path(path: Path) -> Iterator[str]:
    """Give a short name of `path` for a `with` block, because the name of a Unix socket may have 107 bytes at most.
    Raises OSError.
    """
    directory = os.open(path.parent, os.O_PATH | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)


def is_listening(path: Path) -> bool:
    """Return whether a living process has the Unix socket at `path` open.

    The kernel tells, by how it answers an attempt to connect. It finds the socket by its file, so it says the same in
    every container that sees this file, where a pid or a start time would mislead. The process is not disturbed,
    because a socket of another type is turned away.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as asking:
        try:
            with short_socket_path(path) as short:
                asking.connect(short)
        except (FileNotFoundError, ConnectionRefusedError):
            return False
        except OSError:
            pass  # EPROTOTYPE: somebody has it, and it is no socket for datagrams. Or we may not even ask.
    return True


def refuse_copy_on_write(directory: Path) -> None:
    """Raise UsageError if `directory` is on a copy-on-write file system. Images are mapped, and on a full disk there a
    write to one would end the process (SIGBUS).
    """
    asked = ("stat", "--file-system", "--format=%T", str(directory))
    found = subprocess.run(asked, capture_output=True, text=True, check=False).stdout.strip()
    if found in _COPY_ON_WRITE:
        raise UsageError(
            f"{directory} is on {found}, which keeps no room for what is written a second time, so that a full disk "
            "would end this process in the middle of an epoch: choose a directory on ext4 or XFS"
        )
