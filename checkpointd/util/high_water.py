"""Detects that a state file was rolled back, by keeping its highest sequence number in a second file."""

from __future__ import annotations

import os
import zlib
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from checkpointd.util.fs import open_fd


class HighWaterMark(NamedTuple):
    """A lower bound of a state file's sequence number. It is written after that file is durable, and is not synced: a
    mark that is too low or damaged never invalidates the file.
    """

    path: Path

    def read(self, name: str) -> int:
        """Return the mark of the sequence with this name; 0: there is none."""
        try:
            line = self.path.read_bytes().partition(b"\n")[0] + b"\n"
            number = int(line.partition(b" ")[0])
        except (OSError, ValueError):
            return 0
        return number if line == _line(name, number) else 0

    def write(self, name: str, number: int) -> None:
        """Replace the mark in place, so that its file can also serve as a lock. Ignores I/O errors."""
        with suppress(OSError), open_fd(self.path, os.O_WRONLY | os.O_CREAT) as fd:
            os.write(fd, _line(name, number))


def _line(name: str, number: int) -> bytes:
    body = f"{number:020} {name}".encode()
    return b"%s %08x\n" % (body, zlib.crc32(body))
