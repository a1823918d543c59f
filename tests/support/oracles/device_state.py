"""Splits QEMU's saved device state into its sections, independently of the product's parser."""

from __future__ import annotations

import re

FILE_HEADER = b"QEVM\0\0\0\3"
# Its type, its ID, its name with the length, its instance and its version (save_section_header() in QEMU).
_HEADER = re.compile(rb"(?s)\x04\0\0\0.(.)([!-~]{2,})(?=\0\0..\0\0\0.)")


def sections(state: bytes) -> list[tuple[str, bytes]]:
    """Return the name of each section, without the device's address, and its bytes, with the header."""
    headers = [found for found in _HEADER.finditer(state) if found[1][0] == len(found[2])]
    ends = [*(found.start() for found in headers[1:]), len(state)]
    return [
        (found[2].decode().rpartition("/")[2], state[found.start() : end])
        for found, end in zip(headers, ends, strict=True)
    ]


def differing_sections(first: bytes, second: bytes) -> set[str]:
    return {ours[0] for ours, theirs in zip(sections(first), sections(second), strict=True) if ours != theirs}


def index_offset(state: bytes, descriptors: int, size: int) -> int:
    """Return the offset of last_avail_idx of the queue with this address and size (virtio_save() in QEMU)."""
    before = size.to_bytes(4) + descriptors.to_bytes(8)
    assert state.count(before) == 1
    return state.index(before) + len(before)
