"""A real file system that a test can fill."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.harness.prerequisites import failure_of, skip_if


@contextmanager
def small_file_system(path: Path, size: int) -> Iterator[None]:
    """Mount a tmpfs of `size` bytes during a `with` block."""
    path.mkdir(parents=True, exist_ok=True)
    skip_if(failure_of("mount", "-t", "tmpfs", "-o", f"size={size},mode=700", "small", path))
    try:
        yield
    finally:
        subprocess.run(("umount", "--lazy", path), check=True)


@contextmanager
def filled(path: Path) -> Iterator[None]:
    """Leave no free block in the small_file_system() at `path` during a `with` block."""
    assert path.is_mount()
    with pytest.raises(OSError, match="No space left"):  # the free space is not constant while a guest runs
        (path / "filler").write_bytes(bytes(shutil.disk_usage(path).total + 1))
    try:
        yield
    finally:
        (path / "filler").unlink()
