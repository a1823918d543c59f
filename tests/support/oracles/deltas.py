"""The DELTAS payload in plain Python, written from docs/reference/wire-protocol.md, as a reference for the C code."""

from __future__ import annotations

import io
import struct
from collections.abc import Iterable, Mapping

from checkpointd.native import DigestKey

HEAD = struct.Struct("<QIQ")  # pfn, base sum, mask of lines


def base_sum(page: bytes, indexes: Iterable[int], key: DigestKey) -> int:
    total = 0
    for i in indexes:
        low, high = struct.unpack_from("<II", page, 8 * i)
        total += (low + key.key.words[2 * i]) % 2**32 * ((high + key.key.words[2 * i + 1]) % 2**32)
    return (total ^ total >> 32) % 2**32


def entry(pfn: int, old: bytes, new: bytes, key: DigestKey) -> bytes:
    """Return the entry that turns the page `old` into `new`, or b"" if they are equal."""
    changed = [i for i in range(512) if old[8 * i : 8 * i + 8] != new[8 * i : 8 * i + 8]]
    lines = sorted({i // 8 for i in changed})
    encoded = HEAD.pack(pfn, base_sum(old, changed, key), sum(1 << line for line in lines))
    for line in lines:
        here = [i for i in changed if i // 8 == line]
        encoded += bytes([sum(1 << i % 8 for i in here)]) + b"".join(new[8 * i : 8 * i + 8] for i in here)
    return encoded if changed else b""


def encode(old: Mapping[int, bytes], new: Mapping[int, bytes], key: DigestKey) -> bytes:
    """Return the payload for the pages of `new`, by pfn."""
    return b"".join(entry(pfn, old[pfn], page, key) for pfn, page in new.items())


def decode(payload: bytes) -> list[tuple[int, int, dict[int, bytes]]]:
    """Return the pfn, the base sum and the new words by index of each entry. Raises ValueError if it is malformed."""
    stream, entries = io.BytesIO(payload), []

    def read(size: int) -> bytes:
        if len(data := stream.read(size)) < size:
            raise ValueError("truncated")
        return data

    def bits(mask: int) -> list[int]:
        if not mask:
            raise ValueError("empty mask")
        return [bit for bit in range(64) if mask >> bit & 1]

    while stream.tell() < len(payload):
        pfn, total, lines = HEAD.unpack(read(HEAD.size))
        entries.append((pfn, total, {8 * line + word: read(8) for line in bits(lines) for word in bits(read(1)[0])}))
    return entries


def with_words(page: bytes, words: Mapping[int, bytes]) -> bytes:
    """Return the page with these 8-byte words replaced, by index."""
    result = bytearray(page)
    for i, word in words.items():
        result[8 * i : 8 * i + 8] = word
    return bytes(result)


def apply(pages: dict[int, bytes], payload: bytes, key: DigestKey) -> None:
    """Patch `pages`, and assert that each has the base sum."""
    for pfn, total, words in decode(payload):
        assert base_sum(pages[pfn], words, key) == total, f"the base of pfn {pfn:#x}"
        pages[pfn] = with_words(pages[pfn], words)
