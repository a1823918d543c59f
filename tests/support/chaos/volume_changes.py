"""The ways in which a path stops naming its volume."""

from __future__ import annotations

import shutil
from pathlib import Path


def replaced(path: Path) -> None:
    shutil.copy2(path, path.with_suffix(".copy"))
    path.with_suffix(".copy").replace(path)


def renamed(path: Path) -> None:
    path.rename(path.with_suffix(".original"))


def linked_to_copy(path: Path) -> None:
    shutil.copy2(path, path.with_suffix(".copy"))
    renamed(path)
    path.symlink_to(path.with_suffix(".copy"))


def removed(path: Path) -> None:
    path.unlink()


CHANGES = (replaced, renamed, linked_to_copy, removed)
