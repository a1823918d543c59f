"""A fake Xen with one guest: libraries with the names and prototypes of Xen's (xenlibs/).

dom0.py loads them with dlopen(), as the backend does. pause.py and p2m.py link parts of the backend into them.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from cffi import FFI

from tests.support.fakes.library import XEN, compile_library

LIBRARIES = Path(__file__).with_name("xenlibs")
DOMID = 4
NODE = f"/local/domain/{DOMID}/control/shutdown"
STOPS, ANSWERS_ONLY, IGNORES, STOPS_UNANSWERED, FREEZES, REFUSES = range(6)  # enum manner
TYPES, MAP = range(2)  # enum call


def compile_fake_xen(library: Path, beside: Sequence[Path] = (), cdef: str = "") -> Any:
    """Build `library` from the fake and the sources `beside`. Return (ffi, lib) for guest.h and `cdef`.

    `lib.guest` is `struct guest`: the state that tests inspect and modify.
    """
    compile_library(library, [*sorted(LIBRARIES.glob("*.c")), *beside], LIBRARIES)
    ffi = FFI()
    ffi.cdef((LIBRARIES / "guest.h").read_text(encoding="ascii") + cdef)
    return ffi, ffi.dlopen(str(library))


def backend_sources(*names: str) -> list[Path]:
    return [XEN / f"{name}.c" for name in names]
