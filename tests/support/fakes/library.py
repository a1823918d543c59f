"""Compiles the C fakes of Xen and its libraries, together with product sources."""

from __future__ import annotations

import fcntl
import hashlib
import os
import runpy
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path

from tests.support import ROOT

_PACKAGE = ROOT / "checkpointd"
COMPILED = _PACKAGE.parent / ".state" / "fakes"
CSRC = _PACKAGE / "native" / "csrc"
XEN = _PACKAGE / "hypervisor" / "xen" / "csrc"
declared = runpy.run_path(str(CSRC / "declared.py"))
# struct ck_hypervisor and the types that it uses, as cffi declarations.
TABLE: str = declared["table"]()
FLAGS = ["-shared", "-fPIC", "-O2", "-g", "-std=gnu11", "-D_GNU_SOURCE", "-Wall", "-Wextra", "-Werror", "-pthread"]


def compile_library(library: Path, sources: Iterable[Path], *includes: Path) -> Path:
    """Build `library` from these C sources, with headers from `includes` and from the product.

    The result is cached by the content of the sources, across processes and test runs.
    """
    sources, places = list(sources), (*includes, CSRC, XEN)
    compiler = os.environ.get("CC", "cc").split()  # the one that built Python may exist only on its build machine
    flags = [*FLAGS, *os.environ.get("CFLAGS", "").split()]
    command = [*compiler, *flags, *(f"-I{place}" for place in places), *map(str, sources)]
    digest = hashlib.sha256("\0".join(command).encode())
    for path in sorted({*sources, *(found for place in places for found in place.glob("*.[ch]"))}):
        digest.update(path.read_bytes())
    COMPILED.mkdir(parents=True, exist_ok=True)
    kept = COMPILED / f"{library.stem}-{digest.hexdigest()}.so"
    with (COMPILED / f"{library.stem}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not kept.exists():
            fresh = kept.with_suffix(".new")
            subprocess.run([*command, "-o", fresh], check=True)
            fresh.rename(kept)
    shutil.copy(kept, library)
    return library
