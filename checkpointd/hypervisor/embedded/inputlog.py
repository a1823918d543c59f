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
from uuid import UUID

MAGIC = b"CKINPLOG"
VERSION = 1
HEADER = struct.Struct("<8sII16sQQII")


def header(uuid: str, base_step: int, nr_pfns: int, program: str, disk_blocks: int = 0) -> bytes:
    name = program.encode("ascii")
    fields = (MAGIC, VERSION, len(name), UUID(uuid).bytes, base_step, nr_pfns)
    crc = zlib.crc32(HEADER.pack(*fields, 0, disk_blocks) + name)
    return HEADER.pack(*fields, crc, disk_blocks) + name
