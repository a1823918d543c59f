"""Holds what a guest sends to its network until it is released (csrc/netbuf.h)."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from checkpointd.native.library import ffi, lib
from checkpointd.util.errors import NativeError

if TYPE_CHECKING:
    from checkpointd._native import CData


class NetBuffer:
    """Holds the frames of one guest's network interfaces. Two threads of C carry them, and need no Python for it. The
    gate is open at first: frames pass at once.

    One thread at a time may add and remove interfaces. Any thread may call the other methods, until close().
    """

    def __init__(self, limit_bytes: int) -> None:
        """Start the threads of a gate that holds up to `limit_bytes`. Raises NativeError."""
        out = ffi.new("struct ck_netbuf **")
        if status := lib.ck_netbuf_new(limit_bytes, out):
            raise NativeError(f"cannot hold {limit_bytes >> 20} MiB of output: {os.strerror(-status)}")
        self._gate: CData = ffi.gc(out[0], lib.ck_netbuf_free)
        self._numbers: dict[str, int] = {}  # of the taps, by interface

    @property
    def table(self) -> int:
        """Address of the `struct ck_output` (csrc/output.h), valid until close()."""
        return int(ffi.cast("uintptr_t", lib.ck_netbuf_output(self._gate)))

    @property
    def state(self) -> CData:
        """The `struct ck_packet_ring_state` (csrc/packet_ring.h), valid until close(). OutputStats.of() reads it."""
        return lib.ck_netbuf_state(self._gate)

    def add(self, name: str, tap: int) -> None:
        """Take in the frames of one more interface, which the kernel redirects to `tap`: a descriptor of /dev/net/tun
        with IFF_TAP, IFF_NO_PI, IFF_VNET_HDR and headers of 12 bytes. The gate owns the descriptor from now on.

        Raises ValueError if there is an interface of that name, and NativeError if there are too many. The descriptor
        is then still the caller's.
        """
        if name in self._numbers:
            raise ValueError(f"the output of {name} is held already")
        number = lib.ck_netbuf_add(self._gate, tap)
        if number < 0:
            raise NativeError(f"the output of {name} cannot be held: {os.strerror(-number)}")
        self._numbers[name] = number

    def remove(self, name: str) -> None:
        """Close the tap of an interface. Frames of it that are still held are dropped. Raises KeyError."""
        lib.ck_netbuf_remove(self._gate, self._numbers.pop(name))

    def plug(self) -> None:
        """Hold every frame from now on."""
        lib.ck_packet_ring_plug(self.state)

    def release(self, closed: int) -> None:
        """Let out the frames of all epochs up to `closed`, a number that a pause has given."""
        lib.ck_netbuf_release(self._gate, closed)

    def unplug(self) -> None:
        """Let out all that is held, and hold nothing from now on."""
        lib.ck_netbuf_unplug(self._gate)

    def fileno(self) -> int:
        """See OutputBuffer.fileno() in net/base.py."""
        return lib.ck_netbuf_pending_fd(self._gate)

    def dropped(self) -> dict[str, int]:
        """Return how many frames of each interface were dropped in total."""
        return {name: lib.ck_netbuf_dropped(self._gate, number) for name, number in dict(self._numbers).items()}

    def flush(self, timeout: float) -> bool:
        """Wait until everything has left that may leave, `timeout` seconds at most. With an open gate this includes
        what the kernel has queued at the taps. Return whether it has.
        """
        return lib.ck_netbuf_flush(self._gate, int(timeout * 1e9)) == 0

    def close(self) -> None:
        """End the threads and close all taps. Frames that are held are lost. Idempotent."""
        ffi.release(self._gate)
