"""Checks that the kernel has the modules that disk replication needs."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

MODULES: Final = ("dm-mirror", "nbd")


def missing_modules(root: Path = Path("/")) -> tuple[str, ...]:
    """Return the modules that are neither loaded nor installed. `root` contains sys and lib."""
    installed = root / "lib/modules" / os.uname().release
    known = "".join(_read(installed / name) for name in ("modules.dep", "modules.builtin"))
    return tuple(
        name
        for name in MODULES
        if not (root / "sys/module" / name.replace("-", "_")).exists() and f"/{name}.ko" not in known
    )


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return ""
