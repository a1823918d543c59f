"""Buffers a guest's outgoing frames until their epoch is released (csrc/netbuf.h)."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from checkpointd.native.library import ffi, lib
from checkpointd.util.errors import NativeError

if TYPE_CHECKING:
    from checkpointd._native import CData


class NetBuffer:
    """Buffers the outgoing frames of one guest's interfaces, with two native threads. Frames pass through until plug().

    Calls of add(), remove(), set_feed() and set_capture() must be serialised. Any thread may call the other methods,
    until close().
    """

    def __init__(self, limit_bytes: int) -> None:
        """Start the threads of a buffer of `limit_bytes`. Raises NativeError."""
        out = ffi.new("struct ck_netbuf **")
        if status := lib.ck_netbuf_new(limit_bytes, out):
            raise NativeError(
                f"Cannot create an output buffer of {limit_bytes >> 20} MiB: {os.strerror(-status)}. Reduce "
                "--output-buffer, or free memory on this host."
            )
        self._netbuf: CData = ffi.gc(out[0], lib.ck_netbuf_free)
        self._numbers: dict[str, int] = {}  # of the taps, by interface

    @property
    def table(self) -> int:
        """Address of the `struct ck_output` (csrc/output.h) with which a pause ends an epoch. Valid until close()."""
        return int(ffi.cast("uintptr_t", lib.ck_netbuf_output(self._netbuf)))

    @property
    def state(self) -> CData:
        """The `struct ck_packet_ring_state` (csrc/packet_ring.h), valid until close(). OutputStats.of() reads it."""
        return lib.ck_netbuf_state(self._netbuf)

    def add(self, name: str, tap: int, interface: int) -> None:
        """Buffer the frames that the kernel redirects to `tap`, and take ownership of it. `tap` is a descriptor of
        /dev/net/tun with IFF_TAP, IFF_NO_PI, IFF_VNET_HDR and 12-byte headers. `interface`: the guest's NIC number.

        Raises ValueError for a duplicate name, and NativeError for too many interfaces. The caller then keeps `tap`.
        """
        if name in self._numbers:
            raise ValueError(f"the output of {name} is already buffered")
        number = lib.ck_netbuf_add(self._netbuf, tap, interface)
        if number < 0:
            raise NativeError(
                f"Cannot buffer the output of {name}: {os.strerror(-number)}. The guest probably has too many network "
                "interfaces. Detach one."
            )
        self._numbers[name] = number

    def remove(self, name: str) -> None:
        """Close the tap of an interface, and drop its buffered frames. Raises KeyError."""
        lib.ck_netbuf_remove(self._netbuf, self._numbers.pop(name))

    def set_feed(self, fd: int | None) -> None:
        """Send the packet feed to the socket `fd`, and take ownership of it; None: stop. Closes the previous socket."""
        lib.ck_netbuf_set_feed(self._netbuf, -1 if fd is None else fd)

    def set_capture(self, name: str, fd: int | None) -> None:
        """Copy the guest's input on the interface `name` from the packet socket `fd` to the packet feed; None: stop.
        Takes ownership of `fd`, and closes the previous socket. Raises KeyError for an unknown interface.
        """
        lib.ck_netbuf_set_capture(self._netbuf, self._numbers[name], -1 if fd is None else fd)

    def plug(self) -> None:
        """Buffer all frames from now on."""
        lib.ck_packet_ring_plug(self.state)

    def release(self, closed: int) -> None:
        """Transmit the buffered frames of all epochs up to number `closed`, which a checkpoint's pause has returned."""
        lib.ck_netbuf_release(self._netbuf, closed)

    def release_frames(self, output_epoch: int, count: int) -> None:
        """Transmit the first `count` frames of the epoch `output_epoch`, which an output ack covers. Earlier epochs are
        not released. See OutputBuffer.release_frames() in devices/net/base.py.
        """
        lib.ck_netbuf_release_frames(self._netbuf, output_epoch, count)

    def unplug(self) -> None:
        """Transmit all buffered frames and stop buffering."""
        lib.ck_netbuf_unplug(self._netbuf)

    def fileno(self) -> int:
        """Return an eventfd that becomes readable when the guest sends its first frame of an epoch. Read 8 bytes to
        reset it, and do not close it.
        """
        return lib.ck_netbuf_pending_fd(self._netbuf)

    def quiet_ns(self) -> int | None:
        """Return the ns since the newest frame of the open epoch, or None if that epoch has no frame."""
        quiet_ns = lib.ck_packet_ring_quiet_ns(self.state)
        return None if quiet_ns < 0 else quiet_ns

    def dropped(self) -> dict[str, int]:
        """Return the total number of dropped frames of each interface."""
        return {name: lib.ck_netbuf_dropped(self._netbuf, number) for name, number in dict(self._numbers).items()}

    def flush(self, timeout: float) -> bool:
        """Wait up to `timeout` seconds until all released frames have been transmitted. If buffering is off, also wait
        for the frames that are queued in the taps. Returns False on timeout.
        """
        return lib.ck_netbuf_flush(self._netbuf, int(timeout * 1e9)) == 0

    def close(self) -> None:
        """Stop the threads and close all taps. Buffered frames are lost. Idempotent."""
        ffi.release(self._netbuf)
