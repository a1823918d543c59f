"""Loads the compiled module, checks it against its sources, selects the SIMD implementation, and reserves memory."""

from __future__ import annotations

import mmap
import os
import runpy
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from checkpointd.util.errors import REINSTALL_HINT, CheckpointdError, NativeError

try:
    from checkpointd._native import ffi, lib
except ImportError as error:
    raise NativeError(f"Cannot load the compiled module checkpointd._native: {error}. {REINSTALL_HINT}") from error

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

__all__ = [
    "MAX_PFNS",
    "PAGE_SIZE",
    "address_of",
    "check_up_to_date",
    "ffi",
    "lib",
    "reserve",
    "select_simd",
    "simd_implementations",
    "simd_name",
]

PAGE_SIZE = 4096  # bytes, CK_PAGE_SIZE
MAX_PFNS = 1 << 40  # 2^52 bytes, the physical address limit of x86
SIMD_ENVIRONMENT = "CHECKPOINTD_SIMD"
SOURCES = Path(__file__).with_name("csrc")  # absent from an installed wheel


def check_up_to_date(module: str, compiled: str, *paths: Path) -> None:
    """Raise NativeError if the sources in `paths` have changed since `module` was compiled.

    `compiled` is the hash of `paths` that the module carries (csrc/source_hash.py). An installed wheel has no sources,
    so nothing is compared there.
    """
    helper = SOURCES / "source_hash.py"
    if not helper.exists() or not any(paths[0].glob("*.c")):
        return
    if runpy.run_path(str(helper))["source_hash"](*paths) != compiled:
        raise NativeError(f"{module} is out of date: the C sources in {paths[0]} have changed. {REINSTALL_HINT}")


def simd_implementations() -> dict[str, int]:
    """Return the index of each SIMD implementation in this build by name, the scalar one first."""
    names: dict[str, int] = {}
    while name := lib.ck_simd_name(len(names)):
        names[ffi.string(name).decode()] = len(names)
    return names


def select_simd(requested: str | None) -> str:
    """Select the `requested` SIMD implementation, or the fastest supported one if None. Returns its name.

    Raises NativeError if it is unsupported, because a silent fallback would invalidate measurements and tests.
    """
    known = simd_implementations()
    supported = [name for name, index in known.items() if lib.ck_simd_supported(index)]
    selected = supported[-1] if requested is None else requested
    if selected not in supported:
        cause = "this CPU does not support it" if selected in known else "no such SIMD implementation"
        raise NativeError(
            f"Cannot use {SIMD_ENVIRONMENT}={requested}: {cause}. Supported: {', '.join(supported)}. "
            f"Unset {SIMD_ENVIRONMENT} to use the fastest."
        )
    lib.ck_simd_select(known[selected])
    return selected


check_up_to_date("checkpointd._native", ffi.string(lib.CK_SOURCE_HASH).decode(), SOURCES)
_simd = select_simd(os.environ.get(SIMD_ENVIRONMENT))


def simd_name() -> str:
    """Return the name of the SIMD implementation in use: "avx2", "sse2" or "scalar"."""
    return _simd


def address_of(buffer: ReadableBuffer) -> int:
    """Return the address of a contiguous buffer (bytes, mmap, memoryview), which the caller keeps alive."""
    return int(ffi.cast("uintptr_t", ffi.from_buffer(buffer)))


def reserve(nbytes: int, *, huge_pages: bool = False) -> mmap.mmap:
    """Map `nbytes` of private memory, which is allocated on first use. `huge_pages`: use huge pages if possible, for
    fewer page faults and TLB misses. Raises CheckpointdError.
    """
    try:
        memory = mmap.mmap(-1, nbytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    except OSError as error:
        raise CheckpointdError(
            f"Cannot allocate {nbytes >> 20} MiB for a buffer: {error.strerror}. Free memory on this host, or reduce "
            "--buffer-memory of the primary, or --checkpoint-buffer of `save`."
        ) from error
    if huge_pages:
        with suppress(OSError):  # a kernel without them
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory
