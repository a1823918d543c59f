"""Searches the directory of a running daemon."""

from __future__ import annotations

import fnmatch
import os
from pathlib import Path


def find_files(directory: Path, pattern: str = "*") -> list[Path]:
    """Return the sorted files at any depth whose names match a shell pattern. Unlike Path.rglob(), this does not fail
    if a subdirectory is removed meanwhile.
    """
    return sorted(Path(top, name) for top, _, names in os.walk(directory) for name in fnmatch.filter(names, pattern))
