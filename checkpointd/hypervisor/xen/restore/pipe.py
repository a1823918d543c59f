"""Writes to a pipe so that its reader gets all of it or nothing, whatever kills this process."""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress
from typing import TYPE_CHECKING

from checkpointd.util.errors import HypervisorError

if TYPE_CHECKING:
    from checkpointd.stream.records import Octets

PIPE_SIZE = 1 << 20  # bytes: the most that an unprivileged process may have


def enlarge(pipe: int) -> None:
    """Let the pipe hold PIPE_SIZE bytes. If the system refuses that, it stays at 64 KiB, which is slower and works."""
    with suppress(OSError):
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, PIPE_SIZE)


def write_whole(pipe: int, data: Octets) -> None:
    """Write `data` to an empty pipe in one step. Raises HypervisorError if the pipe is too small, and BrokenPipeError
    if nobody reads it any more; it gets nothing then.

    A write of more than PIPE_BUF bytes may end early, because of a signal or for want of memory. So the data goes into
    a pipe of our own first. From there splice() moves it, page by page, under the locks of both pipes. As long as there
    is room, the kernel allocates nothing meanwhile, and looks at no signal.
    """
    source, sink = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        enlarge(sink)
        room = min(fcntl.fcntl(end, fcntl.F_GETPIPE_SZ) for end in (sink, pipe))
        if len(data) > room:
            raise HypervisorError(
                f"the end of an epoch has {len(data)} bytes, with the state of the guest's device model, and a pipe "
                f"holds {room}: run the secondary as root, or raise the system's limit fs.pipe-user-pages-soft"
            )
        if os.write(sink, data) < len(data):
            raise HypervisorError(f"the kernel has no memory for the {len(data)} bytes that end an epoch")
        moved = os.splice(source, pipe, len(data))
        assert moved == len(data), "there was room"
    finally:
        os.close(source)
        os.close(sink)
