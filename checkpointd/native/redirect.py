"""Loads the eBPF programs that bring a guest's frames to a tap and back (csrc/redirect.h).

Each function but the last returns the descriptor of a program, which the caller closes; a filter keeps its program.
Raises OSError if the kernel does not take the program, with the kernel's own words.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from checkpointd.native.library import ffi, lib

if TYPE_CHECKING:
    from collections.abc import Callable

_LOG_SIZE: Final = 4096  # bytes; the kernel says some 50 about each instruction, and our programs have a dozen


def to_tap_program(tap: int) -> int:
    """Load the program that sends a guest's frames to the interface with the index `tap`. 0: it drops them all."""
    return _load(lib.ck_redirect_to_tap, tap)


def pass_program() -> int:
    """Load the program that lets each frame of a guest go its way."""
    return _load(lib.ck_redirect_pass)


def return_program(guest: int) -> int:
    """Load the program that has the interface with the index `guest` receive what is written to a tap."""
    return _load(lib.ck_redirect_return, guest)


def tap_egress_program() -> int:
    """Load the program that keeps the host's own frames out of a tap."""
    return _load(lib.ck_redirect_tap_egress)


def count_tcx_programs(guest: int) -> int:
    """Return how many eBPF programs of others get a guest's frames before any filter does. `guest`: index of the
    guest's interface. Raises OSError.
    """
    found = lib.ck_redirect_count_tcx(guest)
    if found < 0:
        raise OSError(-found, os.strerror(-found))
    return found


def _load(load: Callable[..., int], *interface: int) -> int:
    fd = load(*interface, ffi.NULL, 0)
    if fd < 0:
        # Once more, for the kernel's words. Without this they would cost each load a page, and a log that is full
        # would make a good program fail.
        log = ffi.new("char[]", _LOG_SIZE)
        again = load(*interface, log, _LOG_SIZE)
        if again >= 0:
            return again
        words = " ".join(ffi.string(log).decode("ascii", "replace").split())
        raise OSError(-fd, f"the kernel takes no eBPF program: {os.strerror(-fd)}{words and f' ({words})'}")
    return fd
