"""Builds checkpointd._bench: setup.py names it as a cffi module, and it runs from the checkout's root."""

from __future__ import annotations

import runpy
from pathlib import Path

from cffi import FFI

HERE = Path(__file__).parent  # relative to the root, as setuptools wants the paths of sources
PORT = HERE.parents[2] / "native" / "csrc"  # hypervisor.h and the hash of sources
tools = runpy.run_path(str(PORT / "source_hash.py"))
declared = runpy.run_path(str(PORT / "declared.py"))

ffi = FFI()
ffi.cdef("static char *const CK_SOURCE_HASH;\n" + declared["table"]() + declared["everything"](HERE.glob("*.h")))
ffi.set_source(
    "checkpointd._bench",
    f"""
    #define CK_SOURCE_HASH "{tools["source_hash"](HERE, PORT / "hypervisor.h", PORT / "bitmap.h")}"
    #include "baselines.h"
    #include "hypervisor.h"
    """,
    sources=[str(path) for path in tools["sources"](HERE) if path.suffix == ".c"],
    depends=[
        str(path)
        for path in (*tools["sources"](HERE), PORT / "hypervisor.h", PORT / "bitmap.h", PORT / "strict.h")
        if path.suffix != ".c"
    ],
    include_dirs=[str(HERE), str(PORT)],
    extra_compile_args=["-O3", "-std=gnu11", "-Wall", "-Wextra", "-fvisibility=hidden"],
)
