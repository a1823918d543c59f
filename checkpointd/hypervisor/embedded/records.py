"""Builds the headers of an embedded guest's libxc stream, and parses the tail records of its epochs."""

from __future__ import annotations

import struct
from dataclasses import dataclass
from uuid import UUID

from checkpointd.util.errors import HypervisorError

# Image header: marker, "XENF", version 3, options (little endian), reserved; big endian as the format requires.
_IMAGE_HEADER = struct.pack(">QIIHHI", 0xFFFFFFFFFFFFFFFF, 0x58454E46, 3, 0, 0, 0)
# Domain header: type 2 (HVM and PVH), page shift 12, reserved, the Xen version whose stream this is.
_DOMAIN_HEADER = struct.pack("<IHHII", 2, 12, 0, 4, 17)
_STATIC_DATA_END = struct.pack("<II", 0x10, 0)

_RECORD = struct.Struct("<II")
_REC_HVM_CONTEXT = 0x09
# struct tail in csrc/guest.c: magic, version, reserved, step, nr_pfns, uuid, program.
_CONTEXT = struct.Struct("<8sIIQQ16s64s")


def static_records() -> bytes:
    """Return the first 48 bytes of an embedded guest's libxc stream: image and domain header, and STATIC_DATA_END."""
    return _IMAGE_HEADER + _DOMAIN_HEADER + _STATIC_DATA_END


@dataclass(frozen=True, slots=True)
class GuestContext:
    """An embedded guest's executed step count, size, UUID and program, as stored in an epoch's CPU context."""

    step: int
    nr_pfns: int
    uuid: str
    program: str

    @classmethod
    def parse(cls, tail: bytes) -> GuestContext:
        """Read the tail records of an epoch. Raises HypervisorError if they are not those of an embedded guest."""
        offset, found = 0, b""
        while offset + _RECORD.size <= len(tail):
            kind, length = _RECORD.unpack_from(tail, offset)
            offset += _RECORD.size
            if kind == _REC_HVM_CONTEXT:
                found = tail[offset : offset + length]
            offset += (length + 7) // 8 * 8
        if offset != len(tail) or len(found) != _CONTEXT.size:
            raise HypervisorError(
                "The saved CPU context is not that of an embedded guest: wrong records or lengths. The guest cannot "
                "be restored. Use an image that was saved from an embedded guest."
            )
        magic, version, _, step, nr_pfns, uuid, program = _CONTEXT.unpack(found)
        if magic != b"CKEMBCTX" or version != 1:
            raise HypervisorError(
                "The saved CPU context is not that of an embedded guest of this version. Use the release that saved it."
            )
        return cls(step, nr_pfns, str(UUID(bytes=uuid)), program.rstrip(b"\0").decode("ascii", "replace"))
