"""Writes small files that are never half written, and that no crash loses once they are written."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final, Protocol, cast

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

_TEMPORARY = ".new"


class FileSystem(Protocol):
    """The calls of module `os` that read and write files here. Tests replace them by a disk that crashes."""

    def open(self, path: str, flags: int, mode: int = 0o777) -> int: ...
    def read(self, fd: int, length: int, /) -> bytes: ...
    def write(self, fd: int, data: bytes, /) -> int: ...
    def fsync(self, fd: int) -> None: ...
    def close(self, fd: int) -> None: ...
    def replace(self, src: str, dst: str) -> None: ...


REAL: Final = cast("FileSystem", os)


def put(directory: Path, name: str, data: bytes | Callable[[int], bytes], *, files: FileSystem = REAL) -> None:
    """Write a file, which replaces the old one whole or not at all. Once this returns, no crash brings the old one
    back. `data` may be a function of the new file's descriptor. Raises OSError.

    The order of steps makes that sure: write a temporary file, fsync it, rename it over the file, fsync the directory.
    """
    path = str(directory / name)
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
    fd = files.open(path + _TEMPORARY, flags, 0o600)
    try:
        view = data(fd) if callable(data) else data
        while view:
            view = view[files.write(fd, view) :]
        files.fsync(fd)
    finally:
        files.close(fd)
    files.replace(path + _TEMPORARY, path)
    fsync_directory(directory, files)


def remove(directory: Path, name: str) -> None:
    """Remove the file, if there is one, so that no crash brings it back. Raises OSError."""
    (directory / name).unlink(missing_ok=True)
    fsync_directory(directory)


def make_directory(directory: Path) -> None:
    """Make the directory like `mkdir -p` with mode 0700, and put it on stable storage: a crash that took the directory
    away would take its records, too.
    """
    missing = []
    while not directory.is_dir():
        missing.append(directory)
        directory = directory.parent
    for path in reversed(missing):
        path.mkdir(mode=0o700, exist_ok=True)
        fsync_directory(path.parent)


def fsync_directory(path: Path | str, files: FileSystem = REAL) -> None:
    """Put the names in a directory on stable storage. Raises OSError."""
    fd = files.open(str(path), os.O_RDONLY | os.O_CLOEXEC | os.O_DIRECTORY)
    try:
        files.fsync(fd)
    finally:
        files.close(fd)
