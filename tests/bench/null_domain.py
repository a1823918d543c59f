"""A domain without a guest, to measure the native pause on (tests/bench/csrc/null_domain.h)."""

from __future__ import annotations

import os
from collections.abc import Iterable

from checkpointd.native import Bitmap
from checkpointd.util import syscalls
from tests.bench.baselines import NOISE
from tests.bench.engine import PAGE, BenchEngine, BenchError
from tests.bench.lib import ffi, lib


class NullDomain(BenchEngine):
    """A domain without a guest, and an engine that takes its epochs. Of its `nr_pfns` pages the first `memory_pages`
    have memory, all written once. Raises BenchError if the machine has too little.
    """

    def __init__(self, nr_pfns: int, *, memory_pages: int | None = None, arena_pages: int = 0) -> None:
        self.memory_pages = nr_pfns if memory_pages is None else memory_pages
        self._fd = syscalls.memfd_create("bench")
        os.ftruncate(self._fd, nr_pfns * PAGE)
        self._populate()
        populated = Bitmap(nr_pfns)
        populated.add(0, self.memory_pages)
        self._handle = lib.null_domain_new(self._fd, nr_pfns, ffi.from_buffer("uint64_t[]", bytes(populated)))
        if not self._handle:
            os.close(self._fd)
            raise BenchError(f"no domain of {nr_pfns} pages: {os.strerror(ffi.errno)}")
        self.memory = lib.null_domain_memory(self._handle)
        super().__init__(
            int(ffi.cast("uintptr_t", lib.null_domain_table(self._handle))), nr_pfns, arena_pages or self.memory_pages
        )

    def _populate(self) -> None:
        need = self.memory_pages * PAGE
        free = os.sysconf("SC_AVPHYS_PAGES") * PAGE
        if need > free:
            os.close(self._fd)
            raise BenchError(f"a guest of {need >> 20} MiB: only {free >> 20} MiB are free")
        for at in range(0, need, len(NOISE)):
            os.pwrite(self._fd, NOISE[: need - at], at)

    def dirty(self, pfns: Iterable[int]) -> None:
        """Mark pages as written in the dirty log, for the next epoch."""
        listed = ffi.new("uint64_t[]", list(pfns))
        lib.null_domain_dirty(self._handle, listed, len(listed))

    def write(self, pfns: Iterable[int], data: bytes) -> None:
        """Store `data` at the start of these pages, and mark them as written."""
        for pfn in pfns:
            ffi.memmove(self.memory + pfn * PAGE, data, len(data))
        self.dirty(pfns)

    def close(self) -> None:
        super().close()
        lib.null_domain_free(self._handle)
        os.close(self._fd)
