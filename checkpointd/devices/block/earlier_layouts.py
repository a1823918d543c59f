"""Converts a journal's superblock in the earlier layouts of state version 1 (util/state_file.py). Pure."""

from __future__ import annotations

import struct
from typing import Any, Final

from checkpointd.util import codec

SAMPLE: Final = struct.Struct("<QI")  # the offset and the CRC-32 of a sector; zeros: no sample


def superblock(members: dict[str, Any]) -> dict[str, Any]:
    """Convert a superblock. If its batches are not chained, `replay` gets no link (secondary/disk/journal.py)."""
    if "replay" not in members:
        samples = codec.encode(extent_samples(codec.decode(bytes, members["samples"])))
        members |= {"samples": samples, "replay": {"area": 0, "offset": 0, "link": ""}, "last_batch": 0}
    return {"before_images": ""} | members


def extent_samples(packed: bytes) -> bytes:
    """Convert packed samples of single sectors. Today's have their number of sectors added to their offset."""
    converted = bytearray(packed)
    for at in range(0, len(packed) - SAMPLE.size + 1, SAMPLE.size):
        offset, crc = SAMPLE.unpack_from(packed, at)
        if offset or crc:
            SAMPLE.pack_into(converted, at, offset + 1, crc)
    return bytes(converted)
