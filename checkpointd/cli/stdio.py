"""Prepares the standard streams: no other file takes the place of a closed one, and errors name standard output."""

from __future__ import annotations

import io
import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from typing_extensions import Buffer


class _Output(io.FileIO):
    """Standard output, with write errors that say so: their file name is "standard output"."""

    def write(self, data: Buffer, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            error.filename = "standard output"
            raise


def prepare() -> None:
    """Open /dev/null in place of each standard stream that our caller has closed (`>&-`). Otherwise the next file that
    is opened would get its number, and a log might be written into that file.

    Reading from a closed standard input then finds nothing, and what is written to a closed standard error vanishes.
    Writing to a closed standard output fails.
    """
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:  # so this is the lowest number that is free
            os.open(os.devnull, os.O_RDONLY if descriptor == 1 else os.O_RDWR)
            os.set_inheritable(descriptor, True)
    sys.stdin = sys.stdin or io.TextIOWrapper(io.FileIO(0, closefd=False))
    sys.stderr = sys.stderr or io.TextIOWrapper(io.FileIO(2, "w", closefd=False))
    before = sys.stdout or sys.stderr
    if isinstance(before, io.TextIOWrapper) and sys.stdout is sys.__stdout__:  # else somebody catches it, as tests do
        sys.stdout = io.TextIOWrapper(
            io.BufferedWriter(_Output(1, "w", closefd=False)),
            before.encoding,
            # A guest's name may have letters that the terminal has not.
            "backslashreplace" if before.errors == "strict" else before.errors,
            line_buffering=before.line_buffering or before.write_through,  # a terminal, or PYTHONUNBUFFERED
        )


def silence(descriptor: int = 1) -> None:
    """Send the rest of standard output (1) or standard error (2) to /dev/null, because Python would try to write it
    once more at exit.
    """
    os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)


def complain(text: str) -> None:
    """Write a message to standard error, if anybody still reads it."""
    try:
        print(f"checkpointd: {text}", file=sys.stderr)
    except OSError:
        silence(2)
