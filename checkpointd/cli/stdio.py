"""Prepares the standard streams: reopens closed ones on /dev/null, and names standard output in write errors."""

from __future__ import annotations

import io
import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from typing_extensions import Buffer

STDOUT = "standard output"  # the file name in its write errors


class _NamedStdout(io.FileIO):
    """A file object for standard output that sets the `filename` of a write's OSError to "standard output"."""

    def write(self, data: Buffer, /) -> int:
        try:
            return super().write(data)
        except OSError as error:
            error.filename = STDOUT
            raise


def prepare() -> None:
    """Open /dev/null for each standard stream that the caller has closed (`>&-`). Otherwise the next file opened would
    get that descriptor, and logs could be written into it.

    A closed standard input then reads as empty, and a closed standard error discards its data. Writing to a closed
    standard output fails.
    """
    for descriptor in range(3):
        try:
            os.fstat(descriptor)
        except OSError:  # so this is the lowest free descriptor
            os.open(os.devnull, os.O_RDONLY if descriptor == 1 else os.O_RDWR)
            os.set_inheritable(descriptor, True)
    sys.stdin = sys.stdin or io.TextIOWrapper(io.FileIO(0, closefd=False))
    sys.stderr = sys.stderr or io.TextIOWrapper(io.FileIO(2, "w", closefd=False))
    before = sys.stdout or sys.stderr
    if isinstance(before, io.TextIOWrapper) and sys.stdout is sys.__stdout__:  # otherwise it is captured, as in tests
        sys.stdout = io.TextIOWrapper(
            io.BufferedWriter(_NamedStdout(1, "w", closefd=False)),
            before.encoding,
            # A guest's name may contain characters that the terminal's encoding cannot represent.
            "backslashreplace" if before.errors == "strict" else before.errors,
            line_buffering=before.line_buffering or before.write_through,  # a terminal, or PYTHONUNBUFFERED
        )


def discard(descriptor: int = 1) -> None:
    """Redirect standard output (1) or standard error (2) to /dev/null, so that Python's flush at exit cannot fail."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)


def print_error(text: str) -> None:
    """Write a message to standard error, ignoring write errors."""
    try:
        print(f"checkpointd: {text}", file=sys.stderr)
    except OSError:
        discard(2)


def printable(text: str) -> str:
    """Replace non-printable characters with `?`. Names come from guests and peers, and may contain anything."""
    return "".join(c if c.isprintable() else "?" for c in text)
