"""Reads the input log of an embedded guest. checkpointd/hypervisor/embedded/inputlog.py describes the format."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID

from checkpointd.hypervisor.embedded.inputlog import HEADER, MAGIC, VERSION
from checkpointd.util.errors import StateError

_ENTRY = struct.Struct("<IHHQ16sIIII")
_ENTRY_MAGIC = 0x4E494B43
_HEAD_CRC_AT = 40  # offset in an entry of the CRC of its head, bytes
DATA_MAX = 1 << 20  # bytes; a datagram has 1472 and a balloon request 16 Ki


@dataclass(frozen=True, slots=True)
class InputEntry:
    step: int
    kind: int
    address: bytes
    port: int
    data: bytes


@dataclass(frozen=True, slots=True)
class InputLog:
    """The header of one input log. The entries stay in the file until entries() reads them."""

    path: Path
    uuid: str
    base_step: int
    nr_pfns: int
    program: str
    disk_blocks: int

    @property
    def guest(self) -> tuple[object, ...]:
        """The fields that all logs of one guest have in common."""
        return self.uuid, self.nr_pfns, self.program, self.disk_blocks

    def entries(self) -> Iterator[InputEntry]:
        """Yield the inputs in step order, ignoring a truncated last entry. Raises StateError for other damage."""
        with self.path.open("rb") as file:
            offset = file.seek(HEADER.size + len(self.program))
            while len(head := file.read(_ENTRY.size)) == _ENTRY.size:
                fields = _ENTRY.unpack(head)
                magic, kind, port, step, address, length, data_crc, head_crc, zero = fields
                sound = magic == _ENTRY_MAGIC and zlib.crc32(head[:_HEAD_CRC_AT]) == head_crc
                if not sound or zero:
                    raise StateError(
                        f"{self.path} is damaged: no entry at byte {offset}. It cannot be replayed beyond that point. "
                        "Use an intact copy of the log."
                    )
                if length > DATA_MAX:
                    raise StateError(
                        f"{self.path} is damaged: an entry of {length} bytes at byte {offset} is invalid. It cannot "
                        "be replayed beyond that point. Use an intact copy of the log."
                    )
                data = file.read(length)
                if len(data) < length:
                    return
                if zlib.crc32(data) != data_crc:
                    raise StateError(
                        f"{self.path} is damaged: wrong data at byte {offset}. It cannot be replayed beyond that "
                        "point. Use an intact copy of the log."
                    )
                yield InputEntry(step, kind, address, port, data)
                offset += _ENTRY.size + length


def read(path: Path) -> InputLog:
    """Read the header of an input log. Raises StateError if it is invalid."""
    try:
        with path.open("rb") as file:
            head = file.read(HEADER.size)
            if len(head) < HEADER.size or head[:8] != MAGIC:
                raise StateError(f"{path} is not an input log.")
            _, version, length, uuid, base, nr_pfns, crc, disk_blocks = HEADER.unpack(head)
            name = file.read(length) if length <= DATA_MAX else b""
    except OSError as error:
        raise StateError(f"{path} cannot be read: {error.strerror}. Check the path and its permissions.") from error
    zeroed = HEADER.pack(MAGIC, version, length, uuid, base, nr_pfns, 0, disk_blocks)
    if version != VERSION or zlib.crc32(zeroed + name) != crc:
        raise StateError(
            f"The header of the input log {path} is damaged or of another version. Replay it with the release that "
            "wrote it."
        )
    return InputLog(path, str(UUID(bytes=uuid)), base, nr_pfns, name.decode("ascii"), disk_blocks)
