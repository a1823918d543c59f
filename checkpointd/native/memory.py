"""Reserves private memory for this process. The kernel provides each page only when it is first touched."""

from __future__ import annotations

import mmap

from checkpointd.util.errors import CheckpointdError


def reserve(octets: int, option: str) -> mmap.mmap:
    """Reserve `octets` bytes of memory. Raises CheckpointdError if the kernel refuses; the message tells the user to
    make `option` smaller.
    """
    try:
        return mmap.mmap(-1, octets, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    except OSError as error:
        raise CheckpointdError(
            f"no {octets >> 20} MiB of memory to be had ({error.strerror}): make {option} smaller, or end what else "
            "takes memory here"
        ) from error
