"""Attaches to a running guest of this host, and takes checkpoints of it for a benchmark."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from checkpointd.admin.bench.c_extension import ffi
from checkpointd.admin.bench.engine import PAGE, SUSPEND_TIMEOUT_NS, BenchEngine, BenchError
from checkpointd.daemon.signals import exit_on_signal
from checkpointd.hypervisor.base import EXTENT_PAGES, Domain, EndReason, UnsafeOptions
from checkpointd.hypervisor.factory import choose_hypervisor
from checkpointd.hypervisor.lookup import locate

MAX_PFN = 1 << 16  # only lower pfns are measured; 256 MiB are representative of a larger guest
TYPES_AT_ONCE = 1024  # pfns in one hypercall, at most


@dataclass(frozen=True, slots=True)
class Target:
    """The guest to measure."""

    guest: str  # name, domain ID or UUID
    run_dir: Path


class MeasuredGuest:
    """The user's guest while it is measured."""

    def __init__(self, target: Target) -> None:
        """Find the guest. Raises NoSuchDomainError, HypervisorError."""
        # Nothing is replicated, so disks and networks need no support.
        allow = UnsafeOptions(disk=True, output=True, untested=False)
        self.hypervisor = choose_hypervisor("auto", target.run_dir, "primary", allow)
        domid, uuid = locate(target.guest, self.hypervisor.domains)
        self.info = self.hypervisor.find(domid=domid, uuid=uuid)
        self.run_dir = target.run_dir
        self.ended: EndReason | None = None

    @contextmanager
    def attached(self) -> Iterator[Domain]:
        """Attach to the guest for a `with` block. The guest keeps running even if this process is killed."""
        domain = self.hypervisor.attach(self.info.domid)
        try:
            yield domain
        finally:
            domain.close()
            self.ended = domain.ended()


@contextmanager
def measured(target: Target) -> Iterator[MeasuredGuest]:
    """Find a guest for a `with` block that measures it. If the guest shuts down meanwhile, destroy or restart it as its
    toolstack would. Otherwise warn that xl no longer does that.
    """
    guest = MeasuredGuest(target)
    with exit_on_signal():
        try:
            yield guest
        finally:
            guest.hypervisor.handle_shutdown(guest.info, guest.ended)


class HypervisorCalls:
    """Makes single calls of a domain's table (csrc/hypervisor.h). They raise BenchError if they fail."""

    def __init__(self, table: int) -> None:
        self._table = ffi.cast("struct ck_hypervisor *", table)

    def suspend_and_resume(self) -> int:
        """Suspend and resume the guest with nothing in between, and return how many ns that took."""
        started = time.monotonic_ns()
        _check("suspend", self._table.suspend(self._table.domain, SUSPEND_TIMEOUT_NS))
        _check("resume", self._table.resume(self._table.domain))
        return time.monotonic_ns() - started

    def types(self, pfns: list[int]) -> list[int]:
        """Ask the hypervisor for the type of each page. Return one word for each, which holds type and pfn as in a
        PAGE_DATA record.
        """
        words = ffi.new("uint64_t[]", pfns)
        _check("types", self._table.types(self._table.domain, words, len(pfns)))
        return list(words)

    def map(self, first: int, pages: int) -> int:
        """Map these pages, and return their address."""
        base = ffi.new("void **")
        _check("map", self._table.map(self._table.domain, first, pages, base))
        return int(ffi.cast("uintptr_t", base[0]))

    def unmap(self, base: int, pages: int) -> None:
        _check("unmap", self._table.unmap(self._table.domain, ffi.cast("void *", base), pages))


def _check(what: str, status: int) -> None:
    if status:
        raise BenchError(
            f"The hypervisor operation `{what}` failed: {os.strerror(-status)}. The benchmark was aborted. Check that "
            "the guest is running, then retry."
        )


class GuestEngine(BenchEngine):
    """Takes checkpoints of a running guest. Each also contains the pages that the guest itself has dirtied."""

    def __init__(self, domain: Domain, arena_pages: int) -> None:
        domain.enable_dirty_log()
        info = domain.info
        super().__init__(
            domain.table, info.nr_pfns, min(arena_pages, info.nr_pfns), mapping_budget=domain.mapping_limit(None)
        )
        self.calls = HypervisorCalls(domain.table)
        self._bases: dict[int, int] = {}  # addresses of the extents that map_again() has mapped, by their first pfn
        self.map_all()
        self.pfns = self._populated()  # pages that have memory, ascending

    def dirty(self, pfns: list[int]) -> None:
        """Mark pages as written, for the next epoch."""
        for pfn in pfns:
            self.pending.add(pfn, 1)

    def map_again(self) -> None:
        """Map the guest a second time, for plain copies from `memory`; close() unmaps it. From now on `pfns` leaves out
        pages of zeros, because an epoch hardly copies them.
        """
        for first in sorted({pfn - pfn % EXTENT_PAGES for pfn in self.pfns}):
            self._bases[first] = self.calls.map(first, self._pages_from(first))
        self.memory = ffi.cast("uint8_t *", min(self._bases.values()))
        zeros = bytes(PAGE)
        self.pfns = [
            pfn
            for pfn, at in zip(self.pfns, self.places(self.pfns), strict=True)
            if ffi.buffer(self.memory + at * PAGE, PAGE) != zeros
        ]

    def places(self, pfns: list[int]) -> list[int]:
        """Return where each of these pages is in `memory`, as a number of pages. Call map_again() before."""
        lowest = min(self._bases.values())
        return [(self._bases[pfn - pfn % EXTENT_PAGES] - lowest) // PAGE + pfn % EXTENT_PAGES for pfn in pfns]

    def mapping(self, at_once: int) -> float:
        """Map and unmap one extent, `at_once` pages with each call, and return the ns a page."""
        first = self.pfns[0] - self.pfns[0] % EXTENT_PAGES
        started = time.monotonic_ns()
        for pfn in range(first, first + EXTENT_PAGES, at_once):
            self.calls.unmap(self.calls.map(pfn, at_once), at_once)
        return (time.monotonic_ns() - started) / EXTENT_PAGES

    def type_query(self, at_once: int) -> float:
        """Ask for the types of TYPES_AT_ONCE pages, `at_once` with each call, and return the ns a page."""
        asked = self.pfns[:TYPES_AT_ONCE]
        started = time.monotonic_ns()
        for at in range(0, len(asked), at_once):
            self.calls.types(asked[at : at + at_once])
        return (time.monotonic_ns() - started) / len(asked)

    def close(self) -> None:
        while self._bases:
            first, base = self._bases.popitem()
            self.calls.unmap(base, self._pages_from(first))
        super().close()

    def _pages_from(self, first: int) -> int:
        return min(EXTENT_PAGES, self.nr_pfns - first)

    def _populated(self) -> list[int]:
        candidates = range(min(self.nr_pfns, MAX_PFN))
        return [
            word
            for at in range(0, len(candidates), TYPES_AT_ONCE)
            for word in self.calls.types(list(candidates[at : at + TYPES_AT_ONCE]))
            if word in candidates  # NOTAB, an ordinary page, is 0; any other type stands above the pfn
        ]
