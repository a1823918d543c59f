"""Loads the compiled hot path, refuses it if it was compiled from other sources, and chooses the kernel."""

from __future__ import annotations

import mmap
import os
import runpy
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.util.errors import REINSTALL_HINT, CheckpointdError, NativeError

try:
    from checkpointd._native import ffi, lib
except ImportError as error:
    raise NativeError(f"the compiled hot path cannot be loaded ({error}): {REINSTALL_HINT}") from error

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

__all__ = [
    "MAX_PFNS",
    "PAGE_SIZE",
    "address_of",
    "check_up_to_date",
    "ffi",
    "lib",
    "select_simd",
    "simd_implementations",
    "simd_name",
]

PAGE_SIZE = 4096  # bytes, CK_PAGE_SIZE
MAX_PFNS = 1 << 40  # in 2^52 bytes, the most physical memory that x86 can address; more is a mistake
SIMD_ENVIRONMENT = "CHECKPOINTD_SIMD"
SOURCES = Path(__file__).parent.with_name("csrc")  # absent from an installed wheel


def check_up_to_date(module: str, compiled: str, *paths: Path) -> None:
    """Raise NativeError if `module` was compiled from other sources than those in `paths` now.

    `compiled` is the hash of `paths` that the module carries (csrc/source_hash.py). An installed wheel has no sources,
    so nothing is compared there.
    """
    helper = SOURCES / "source_hash.py"
    if not helper.exists() or not any(paths[0].glob("*.c")):
        return
    if runpy.run_path(str(helper))["source_hash"](*paths) != compiled:
        raise NativeError(f"{module} was compiled from other C sources than those in {paths[0]}: {REINSTALL_HINT}")


def simd_implementations() -> dict[str, int]:
    """Return the names of all kernels of this build with their indices, the one in plain C first."""
    names: dict[str, int] = {}
    while name := lib.ck_simd_name(len(names)):
        names[ffi.string(name).decode()] = len(names)
    return names


def select_simd(demanded: str | None) -> str:
    """Use the kernel `demanded`, or with None the best that this CPU runs, and return its name.

    Raises NativeError if this CPU does not run the kernel. If another one were taken silently, measurements and tests
    would be of a kernel that nobody has asked for.
    """
    known = simd_implementations()
    running = [name for name, index in known.items() if lib.ck_simd_supported(index)]
    chosen = running[-1] if demanded is None else demanded
    if chosen not in running:
        why = "this CPU does not run it" if chosen in known else "there is none of that name"
        raise NativeError(
            f"{SIMD_ENVIRONMENT}={demanded}: {why}; here run: {', '.join(running)}. Unset it to use the best."
        )
    lib.ck_simd_select(known[chosen])
    return chosen


check_up_to_date("checkpointd._native", ffi.string(lib.CK_SOURCE_HASH).decode(), SOURCES)
_kernel = select_simd(os.environ.get(SIMD_ENVIRONMENT))


def simd_name() -> str:
    """Return the name of the kernel in use: "avx2" or "scalar"."""
    return _kernel


def address_of(buffer: ReadableBuffer) -> int:
    """Return the address of a contiguous buffer (bytes, mmap, memoryview), which the caller keeps alive."""
    return int(ffi.cast("uintptr_t", ffi.from_buffer(buffer)))


# -------------------------------------------------------------------- memory
# Reserves private memory for this process. The kernel provides each page only when it is first touched.


def reserve(nbytes: int, option: str) -> mmap.mmap:
    """Reserve `nbytes` bytes of memory. Raises CheckpointdError if the kernel refuses; the message tells the user to
    make `option` smaller.
    """
    try:
        return mmap.mmap(-1, nbytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    except OSError as error:
        raise CheckpointdError(
            f"no {nbytes >> 20} MiB of memory to be had ({error.strerror}): make {option} smaller, or end what else "
            "takes memory here"
        ) from error
