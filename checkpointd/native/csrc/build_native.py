"""Builds checkpointd._native; setup.py names it as a cffi module. Runs from the checkout's root."""

from __future__ import annotations

import runpy
from pathlib import Path

from cffi import FFI

HERE = Path(__file__).parent  # relative to the root, as setuptools wants the paths of sources
tools = runpy.run_path(str(HERE / "source_hash.py"))

declared = runpy.run_path(str(HERE / "declared.py"))

headers = [path for path in tools["sources"](HERE) if path.suffix == ".h" and path.name != "strict.h"]

ffi = FFI()
ffi.cdef("static char *const CK_SOURCE_HASH;\n" + declared["everything"](headers))
ffi.set_source(
    "checkpointd._native",
    f'#define CK_SOURCE_HASH "{tools["source_hash"](HERE)}"\n'
    + "".join(f'#include "{path.name}"\n' for path in headers),
    sources=[str(path) for path in tools["sources"](HERE) if path.suffix == ".c"],
    # Listed so that they are included in an sdist, and so that a change triggers a rebuild.
    depends=[
        *(str(path) for path in tools["sources"](HERE) if path.suffix != ".c"),
        *(str(HERE / name) for name in ("declared.py", "source_hash.py")),
    ],
    include_dirs=[str(HERE)],
    # strict.h enables further warnings for the hand-written files only.
    extra_compile_args=["-O3", "-std=gnu11", "-Wall", "-Wextra"],
)
