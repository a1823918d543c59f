"""Fills arenas without a guest, and reads the pages of PAGE_DATA records."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from typing import Any

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.native import Arena, library
from checkpointd.wire.frames import BytesLike
from checkpointd.wire.stream.bodies import words_of


def arena_of(pages: Mapping[int, bytes]) -> Arena:
    """Return an arena with these pages, by pfn, as a pause leaves it."""
    lib: Any = library.lib  # only C calls these functions, so the stub file omits them
    arena = Arena(max(1, len(pages)), library.MAX_PFNS, context_bytes=8)
    for index, (pfn, page) in enumerate(pages.items()):
        lib.ck_arena_put(arena.handle, index, pfn, page)
    arena.handle.pages = len(pages)
    lib.ck_arena_seal(arena.handle)
    return arena


def pages_of(records: Iterable[BytesLike]) -> dict[int, bytes]:
    """Return the pages of these records, by pfn."""
    pages = {}
    for record in records:
        pfns = [pfn for (pfn,) in struct.iter_unpack("<Q", words_of(record))]
        data = record[-len(pfns) * PAGE_SIZE :]
        for index, pfn in enumerate(pfns):
            assert pfn not in pages, "a part has each pfn at most once"
            pages[pfn] = bytes(data[index * PAGE_SIZE : (index + 1) * PAGE_SIZE])
    return pages
