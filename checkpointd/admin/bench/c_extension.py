"""Loads the compiled baselines (csrc/). Raises NativeError if they are missing or stale."""

from __future__ import annotations

from pathlib import Path

from checkpointd.native import check_up_to_date
from checkpointd.util.errors import REINSTALL_HINT, NativeError

try:
    from checkpointd._bench import ffi, lib
except ImportError as error:
    raise NativeError(f"The compiled benchmark module cannot be loaded ({error}). {REINSTALL_HINT}") from error

__all__ = ["ffi", "lib"]

_SOURCES = Path(__file__).parent / "csrc"
check_up_to_date(
    "checkpointd._bench",
    ffi.string(lib.CK_SOURCE_HASH).decode(),
    _SOURCES,
    _SOURCES.parents[2] / "native" / "csrc" / "hypervisor.h",  # whose struct it fills
    _SOURCES.parents[2] / "native" / "csrc" / "bitmap.h",
)
