"""Concurrent writes to a file or block device (csrc/async_write.h)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from checkpointd.native.library import ffi, lib

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

WRITES_MAX: Final = int(lib.CK_ASYNC_WRITES_MAX)  # in one call

# The AIO contexts that no call is using. They last as long as the process, because destroying one takes about 30 ms,
# and a failover closes the volumes before it starts the guest. There are as many as calls have run at the same time.
_idle: list[int] = []


def write_concurrently(fd: int, data: ReadableBuffer, offsets: list[int], lengths: list[int]) -> bool:
    """Write up to WRITES_MAX consecutive pieces of `data`, of `lengths` bytes, to these byte `offsets`, in any order.
    Blocks until no write is in flight. Thread-safe. Raises ValueError if the lists do not match `data`.

    Returns False if a write has failed or was short, or if the kernel provides no asynchronous I/O. Any of the pieces
    may have been written then.
    """
    with ffi.from_buffer("uint8_t[]", data) as view:
        if not len(offsets) == len(lengths) <= WRITES_MAX or sum(lengths) > len(view):
            raise ValueError(f"{len(offsets)} offsets and {len(lengths)} lengths for {len(view)} bytes")
        try:
            context = ffi.new("uint64_t *", _idle.pop())
        except IndexError:
            context = ffi.new("uint64_t *")
        status = lib.ck_async_write(context, fd, view, offsets, lengths, len(offsets))
    if context[0]:
        _idle.append(context[0])
    return status == 0
