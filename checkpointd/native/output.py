"""Closes an epoch of the output buffer or of the write log without a pause (csrc/output.h)."""

from __future__ import annotations

import os

from checkpointd.native.library import ffi
from checkpointd.util.errors import NativeError


def close_epoch(table: int) -> int:
    """End the open epoch of the `struct ck_output` at the address `table`, and return its number. Raises NativeError,
    and has then closed nothing.
    """
    output, closed = ffi.cast("struct ck_output *", table), ffi.new("uint64_t *")
    if status := output.close(output.self, closed):
        raise NativeError(f"Cannot close an epoch of the guest's output: {os.strerror(-status)}.")
    return int(closed[0])
