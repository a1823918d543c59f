"""Writes small files atomically and durably."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol, cast

from checkpointd.util import reserve

_TEMPORARY = ".new"


class FileSystem(Protocol):
    """The functions of `os` with which state files are read and written. Tests substitute a disk that crashes."""

    def open(self, path: str, flags: int, mode: int = 0o777) -> int: ...
    def read(self, fd: int, length: int, /) -> bytes: ...
    def write(self, fd: int, data: bytes, /) -> int: ...
    def fsync(self, fd: int) -> None: ...
    def close(self, fd: int) -> None: ...
    def replace(self, src: str, dst: str) -> None: ...


REAL: Final = cast("FileSystem", os)


def put(directory: Path, name: str, data: bytes | Callable[[int], bytes], *, files: FileSystem = REAL) -> None:
    """Replace a file atomically and durably. `data` is the content, or a function that computes it from the new file's
    descriptor. Raises OSError.

    The steps are: write a temporary file, fsync it, rename it over the file, fsync the directory. On a full file
    system, a preallocated spare file (reserve.py) serves as the temporary file, if there is one.
    """
    path = str(directory / name)
    truncate = True
    spares = reserve.supply(Path(path + _TEMPORARY))
    while True:
        try:
            _write(path + _TEMPORARY, data, files, truncate=truncate)
            break
        except OSError as error:
            if error.errno not in reserve.FULL or next(spares, None) is None:
                raise
            truncate = False
    files.replace(path + _TEMPORARY, path)
    fsync_directory(directory, files)


def put_volatile(path: Path, data: bytes) -> None:
    """Replace a file below the run directory atomically. Raises OSError.

    Missing directories are created, but not synced. On a full file system, spare files (reserve.py) supply the space.
    """
    if not path.parent.is_dir():
        reserve.make_directory(path.parent)
    put(path.parent, path.name, data)


def _write(path: str, data: bytes | Callable[[int], bytes], files: FileSystem, *, truncate: bool) -> None:
    """Write and sync a file. Without `truncate`, overwrite it in place, so that it needs no new blocks."""
    fd = files.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | (os.O_TRUNC if truncate else 0), 0o600)
    try:
        view = content = data(fd) if callable(data) else data
        while view:
            view = view[files.write(fd, view) :]
        if not truncate:
            os.ftruncate(fd, len(content))
        files.fsync(fd)
    finally:
        files.close(fd)


def remove(directory: Path, name: str) -> None:
    """Durably remove the file, if it exists. Raises OSError."""
    (directory / name).unlink(missing_ok=True)
    fsync_directory(directory)


def make_directory(directory: Path) -> None:
    """Create a directory like `mkdir -p` with mode 0700, and sync it, so that a crash cannot lose the files in it."""
    missing = []
    while not directory.is_dir():
        missing.append(directory)
        directory = directory.parent
    for path in reversed(missing):
        path.mkdir(mode=0o700, exist_ok=True)
        fsync_directory(path.parent)


def fsync_directory(path: Path | str, files: FileSystem = REAL) -> None:
    """Flush the entries of a directory to stable storage. Raises OSError."""
    fd = files.open(str(path), os.O_RDONLY | os.O_CLOEXEC | os.O_DIRECTORY)
    try:
        files.fsync(fd)
    finally:
        files.close(fd)
