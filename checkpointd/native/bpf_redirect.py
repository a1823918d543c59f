"""Loads the eBPF programs that redirect a guest's frames to a tap and back (csrc/redirect.h).

The *_program() functions return a descriptor that the caller closes; a filter keeps its own reference. They raise
OSError, with the verifier's log, if the kernel rejects the program.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Final

from checkpointd.native.library import ffi, lib

MARK: Final = lib.CK_REDIRECT_MARK  # the packet mark that tap_egress_program() requires
_LOG_SIZE: Final = 4096  # bytes; the verifier logs about 50 per instruction, and a program has about a dozen


def to_tap_program(tap: int) -> int:
    """Load the program that sends a guest's frames to the interface with the index `tap`. 0: it drops them all."""
    return _load(lib.ck_redirect_to_tap, tap)


def pass_program() -> int:
    """Load the eBPF program that lets all frames of a guest through unchanged, and return its descriptor."""
    return _load(lib.ck_redirect_pass)


def return_program(guest: int) -> int:
    """Load the eBPF program that returns released frames from a tap to the ingress of the guest's interface. `guest` is
    that interface's index. Returns the program's descriptor.
    """
    return _load(lib.ck_redirect_return, guest)


def tap_egress_program() -> int:
    """Load the program that keeps the host's own frames out of a tap or an isolated vif."""
    return _load(lib.ck_redirect_tap_egress)


def to_host_program() -> int:
    """Load the program that delivers frames for any MAC address to the local IP stack."""
    return _load(lib.ck_redirect_to_host)


def count_tcx_programs(guest: int) -> int:
    """Return how many eBPF programs on the tcx hook precede the tc filters of interface `guest`. Raises OSError."""
    found = lib.ck_redirect_count_tcx(guest)
    if found < 0:
        raise OSError(-found, os.strerror(-found))
    return found


def _load(load: Callable[..., int], *interface: int) -> int:
    fd = load(*interface, ffi.NULL, 0)
    if fd < 0:
        # Retry with a log. The first attempt has none, because it costs a page and a full log fails a valid program.
        log = ffi.new("char[]", _LOG_SIZE)
        again = load(*interface, log, _LOG_SIZE)
        if again >= 0:
            return again
        detail = " ".join(ffi.string(log).decode("ascii", "replace").split())
        raise OSError(-fd, f"the kernel rejected an eBPF program: {os.strerror(-fd)}{detail and f' ({detail})'}")
    return fd
