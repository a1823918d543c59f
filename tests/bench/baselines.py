"""Times plain copies of pages from cold memory: the baseline for pauses and commits."""

from __future__ import annotations

import mmap
import os
import random
from collections.abc import Sequence
from typing import Any, Protocol

from tests.bench.engine import PAGE
from tests.bench.lib import ffi, lib

NOISE = os.urandom(1 << 20)  # no page of it is all zero, and none compresses


class Pages(Protocol):
    """A guest's memory, mapped in this process from the address `memory` on."""

    @property
    def memory(self) -> Any: ...  # uint8_t *


class PlainCopies:
    """Copies a guest's pages to a buffer like an arena, and back, without anything else that an engine does."""

    def __init__(self, domain: Pages, pages: int) -> None:
        self._domain = domain
        self._memory = mmap.mmap(-1, pages * PAGE, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        self._memory.madvise(mmap.MADV_HUGEPAGE)  # as arenas are
        self._to = ffi.from_buffer("uint8_t[]", self._memory, require_writable=True)
        for at in range(0, pages * PAGE, len(NOISE)):
            self._memory[at : at + len(NOISE)] = NOISE[: pages * PAGE - at]

    def scattered(self, pfns: Sequence[int]) -> int:
        """Copy these pages one by one, and return how many ns that took."""
        listed = ffi.new("uint64_t[]", pfns)
        return int(lib.bench_copy_pages(self._to, self._domain.memory, listed, len(pfns)))

    def one(self, first: int, pages: int) -> int:
        """Copy `pages` neighbours in one piece, and return how many ns that took."""
        return int(lib.bench_copy(self._to, self._domain.memory + first * PAGE, pages * PAGE))

    def back(self, pfns: Sequence[int]) -> int:
        """Copy from the buffer back to these pages of the guest, and return how many ns that took."""
        listed = ffi.new("uint64_t[]", pfns)
        return int(lib.bench_put_pages(self._domain.memory, self._to, listed, len(pfns)))

    def content(self) -> bytes:
        """Return the buffer's content."""
        return self._memory[:]

    def close(self) -> None:
        ffi.release(self._to)
        self._memory.close()


class Evictor:
    """Flushes the CPU caches by writing a buffer that is larger than they are."""

    def __init__(self, nbytes: int) -> None:
        self._buffer = ffi.new("uint8_t[]", nbytes)

    def evict(self) -> None:
        lib.bench_evict(self._buffer, len(self._buffer))


def scattered(choose: random.Random, nr_pfns: int, count: int) -> list[int]:
    """Choose `count` pfns at random, in ascending order. No two are adjacent unless `count` requires it."""
    stride = nr_pfns // count
    return [i * stride + choose.randrange(max(1, stride - 1)) for i in range(count)]
