"""Detects that a state file was rolled back, by keeping its highest sequence number in a second file."""

from __future__ import annotations

import os
import zlib
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from checkpointd.util.fs import open_fd


class HighWaterMark(NamedTuple):
    """A file with the highest sequence number that a state file has reached. A state file with a lower number was
    rolled back.

    The mark is written after the state file is durable. It need not be synced, because a mark that is too low or
    damaged never invalidates the state file.
    """

    path: Path

    def read(self, name: str) -> int:
        """Return the number stored for the sequence `name`; 0: the file is missing, damaged or for another name."""
        stored, number = self.last()
        return number if stored == name else 0

    def last(self) -> tuple[str, int]:
        """Return the stored sequence name and its highest number; ("", 0): the file is missing or damaged."""
        with suppress(OSError, ValueError):
            line = self.path.read_bytes().partition(b"\n")[0] + b"\n"
            number, _, name = line.rpartition(b" ")[0].decode().partition(" ")
            if line == _line(name, int(number)):
                return name, int(number)
        return "", 0

    def write(self, name: str, number: int, *, durable: bool = False) -> bool:
        """Store `number` for the sequence `name`, and sync it if `durable`. Return False after an I/O error.

        The file is overwritten in place, so that it can also serve as a lock.
        """
        with suppress(OSError), open_fd(self.path, os.O_WRONLY | os.O_CREAT) as fd:
            os.write(fd, _line(name, number))
            if durable:
                os.fdatasync(fd)
            return True
        return False


def _line(name: str, number: int) -> bytes:
    body = f"{number:020} {name}".encode()
    return b"%s %08x\n" % (body, zlib.crc32(body))
