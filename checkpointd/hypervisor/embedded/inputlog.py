"""The input log records each input of an embedded guest with its step, so that replay can recompute the guest's RAM.

A file consists of a header and entries, in little endian. Each entry is written before the guest receives the input.

header:
    off  size
      0     8  "CKINPLOG"
      8     4  version 1
     12     4  bytes of the program's name, P
     16    16  uuid of the guest
     32     8  base step: the step at which the guest was promoted here; 0 for a new guest
     40     8  nr_pfns
     48     4  CRC-32 of the header with this field 0, and of the name
     52     4  blocks of the disk, 4 KiB each; 0: the guest has none
     56     P  program, ASCII

entry (struct input_entry in csrc/inputlog.h):
      0     4  "CKIN"
      4     2  kind: 1 datagram, 2 balloon out, 3 balloon in (u32 pfns), 4 a block of the disk, read at boot, 5 a write
               to the disk is done (u32 slot of the request)
      6     2  port of the sender, 0 if there is none
      8     8  the step that consumes it; grows from entry to entry
     16    16  address of the sender, IPv6 or v4-mapped
     32     4  bytes of data, D, at most 1 MiB
     36     4  CRC-32 of the data
     40     4  CRC-32 of bytes 0 to 39
     44     4  reserved, 0
     48     D  data

At boot each block of the disk that is not all zero is an entry (u64 block, 4 KiB of data). One more entry, with the
disk's number of blocks alone, marks the end.

A host that dies during a write leaves a truncated entry. The guest never received that input, so the reader stops
before it. Any other damage is an error. After a failover at step B the log continues in a second file with base step B,
and entries after step B in the first file are void.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID

from checkpointd.util.errors import StateError

MAGIC = b"CKINPLOG"
VERSION = 1
_HEADER = struct.Struct("<8sII16sQQII")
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
            offset = file.seek(_HEADER.size + len(self.program))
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


def header(uuid: str, base_step: int, nr_pfns: int, program: str, disk_blocks: int = 0) -> bytes:
    name = program.encode("ascii")
    fields = (MAGIC, VERSION, len(name), UUID(uuid).bytes, base_step, nr_pfns)
    crc = zlib.crc32(_HEADER.pack(*fields, 0, disk_blocks) + name)
    return _HEADER.pack(*fields, crc, disk_blocks) + name


def read(path: Path) -> InputLog:
    """Read the header of an input log. Raises StateError if it is invalid."""
    try:
        with path.open("rb") as file:
            head = file.read(_HEADER.size)
            if len(head) < _HEADER.size or head[:8] != MAGIC:
                raise StateError(f"{path} is not an input log. Pass the guest's input logs to --replay.")
            _, version, length, uuid, base, nr_pfns, crc, disk_blocks = _HEADER.unpack(head)
            name = file.read(length) if length <= DATA_MAX else b""
    except OSError as error:
        raise StateError(f"{path} cannot be read: {error.strerror}. Check the path and its permissions.") from error
    zeroed = _HEADER.pack(MAGIC, version, length, uuid, base, nr_pfns, 0, disk_blocks)
    if version != VERSION or zlib.crc32(zeroed + name) != crc:
        raise StateError(
            f"The header of the input log {path} is damaged or of another version. Replay it with the release that "
            "wrote it."
        )
    return InputLog(path, str(UUID(bytes=uuid)), base, nr_pfns, name.decode("ascii"), disk_blocks)
