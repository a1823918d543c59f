"""Compiles and loads the C helpers of the benchmarks (csrc/)."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from cffi import FFI

from tests.support.fakes.library import TABLE, compile_library, declared

_SOURCES = Path(__file__).with_name("csrc")

ffi = FFI()
ffi.cdef(TABLE + "".join(declared["functions"](path.read_text(encoding="utf-8")) for path in _SOURCES.glob("*.h")))
with tempfile.TemporaryDirectory() as _directory:
    lib: Any = ffi.dlopen(str(compile_library(Path(_directory) / "bench.so", sorted(_SOURCES.glob("*.c")), _SOURCES)))
