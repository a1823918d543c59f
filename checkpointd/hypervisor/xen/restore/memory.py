"""Maps a paused domain's memory at a fixed address, so that epochs are committed directly into it.

Memory is allocated and mapped in entire extents of 2 MiB. The guest then gets superpages, and a mapping never has to be
split, which privcmd does not support. trim() frees the excess before the guest runs.

A mapping holds a reference to its frames. They keep their content when the domain is destroyed, and Xen frees them when
they are unmapped. So the pages can move to another domain without needing memory twice.
"""

from __future__ import annotations

import re
import threading
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Final

from checkpointd.hypervisor.base import EXTENT_PAGES, PAGE_SIZE, ReplicaMemory
from checkpointd.hypervisor.xen.core.lib import check, ffi, lib
from checkpointd.hypervisor.xen.restore.paused_domain import DomainControl
from checkpointd.native import Bitmap
from checkpointd.util.errors import HypervisorError

DOM0: Final = 0  # for attach(): this process's own memory
# On Intel CPUs, Xen puts its APIC access page here when a domain is first unpaused. It must not be replaced or freed.
APIC_PFN: Final = 0xFEE00
INTERIM_EXTENTS: Final = 64  # 128 MiB of dom0's memory by which a replica may grow while its domain is replaced
MAX_MAP_COUNT: Final = Path("/proc/sys/vm/max_map_count")
SPARE_MAPPINGS: Final = 8192  # left for the process's libraries, thread stacks and buffers

# All objects that map guest memory. They share the process's limit of mappings.
_instances: weakref.WeakSet[MappedMemory | RetainedFrames] = weakref.WeakSet()
_instances_lock = threading.Lock()


class MappedMemory:
    """A guest's memory, mapped into this process: pfn p is at `address` + p * PAGE_SIZE. It is allocated (*reserved*)
    in extents of 2 MiB from a paused domain. Extents that are not reserved read as zeros.

    If several threads use it, every method and every access to a page needs `lock`. Methods raise HypervisorError
    unless noted otherwise.
    """

    def __init__(self, domains: DomainControl, nr_pfns: int) -> None:
        self.lock = threading.RLock()
        self.lost_pages = False  # move() has lost an extent, because dom0 had no memory
        self._domains = domains
        self._nr_pfns = nr_pfns
        self._domid: int | None = None
        self._private: list[int] = []  # pfns that never get a frame of the domain
        self._extents: dict[int, int] = {}  # the reserved extents, each with the domid of its frames
        self._elsewhere: dict[int, None] = {}  # the extents that move() has yet to move, in reverse order
        self._interim: set[int] = set()  # the extents that were reserved without a domain
        self._used = Bitmap(nr_pfns)  # the pfns at which the attached domain may have frames
        self._saved = ffi.new("char[]", EXTENT_PAGES * PAGE_SIZE)  # the extent that is being moved
        self.address = _map_zeros(0, nr_pfns, lib.XEN_ZEROS_READ_ONLY)
        with _instances_lock:
            _instances.add(self)

    @property
    def nr_extents(self) -> int:
        """The number of reserved extents. Needs no lock."""
        return len(self._extents)

    @property
    def size_in_xen(self) -> int:
        """Bytes of the guest's memory that are allocated from a Xen domain, and not from dom0. Needs no lock."""
        return sum(domid != DOM0 for domid in list(self._extents.values())) * EXTENT_PAGES * PAGE_SIZE

    def attach(self, domid: int, rings: Collection[int] = ()) -> None:
        """Allocate further pages of the replica in the paused domain `domid`, or in this process if `domid` is DOM0.
        Existing pages stay where they are until move().

        `rings`: the pfns of a shell's xenstore and console rings. The shell's other pages are freed, and this process
        uses private memory for the rings' pfns. Without `rings`, the domain must have no memory.
        """
        self.detach()
        self._private = sorted({*rings, APIC_PFN})
        self._used.clear()
        if rings:
            self._free(domid, range(self._domains.nr_pfns(domid)))
        self._domid = domid

    def detach(self) -> None:
        """Stop using the attached domain, whose domid may be reused. The pages stay mapped, and reserve() allocates
        from dom0's memory until the next attach().
        """
        self._domid = None
        self._elsewhere = dict.fromkeys(sorted(self._extents, reverse=True))

    def reserve(self, extent: int) -> None:
        """Allocate and map the 2 MiB extent with this index, filled with zeros. While no domain is attached, at most
        INTERIM_EXTENTS are taken from dom0's memory; a further one raises HypervisorError.
        """
        assert extent not in self._extents, "its pages would be lost"
        _require_mapping()
        if self._domid is None:
            if len(self._interim) >= INTERIM_EXTENTS:
                raise HypervisorError(
                    "The replica cannot grow while it has no domain. A new domain is created automatically. If this "
                    "persists, check `checkpointd status` on the secondary."
                )
            self._interim.add(extent)
        span = self._span(extent)
        try:
            self._allocate(extent)
        except HypervisorError:
            with suppress(HypervisorError):
                self.release(extent)
            raise
        lib.xen_copy_differing(self._address(span), 0, len(span))  # Xen does not clear every frame

    def release(self, extent: int) -> None:
        """Free one reserved 2 MiB extent, which then reads as zeros. See ReplicaMemory."""
        span = self._span(extent)
        self._extents.pop(extent, None)
        self._elsewhere.pop(extent, None)
        self._interim.discard(extent)
        _map_zeros(self._address(span), len(span), lib.XEN_ZEROS_READ_ONLY)
        if self._domid:
            self._free(self._domid, span)

    def write(self, pfns: Sequence[int], data: bytes) -> None:
        """Copy `data`, which has PAGE_SIZE bytes for each of `pfns`, to those pages. Reserves missing extents."""
        assert len(data) == len(pfns) * PAGE_SIZE, "a page for each pfn"
        assert max(pfns, default=0) < self._nr_pfns, "they are the guest's"
        source = int(ffi.cast("uintptr_t", ffi.from_buffer(data)))
        for extent in sorted({pfn // EXTENT_PAGES for pfn in pfns}):
            if extent not in self._extents:
                self.reserve(extent)
        # One call for each run of consecutive pages, because a call releases the interpreter lock.
        for _, run in groupby(enumerate(pfns), lambda page: page[1] - page[0]):
            (index, first), *rest = run
            lib.xen_copy_differing(self.address + first * PAGE_SIZE, source + index * PAGE_SIZE, 1 + len(rest))

    def move(self) -> bool:
        """Move one 2 MiB extent from a previous domain or from dom0 to the domain of the last attach(). Returns False
        if none is left to move. After an error the extent is in this process's memory, and the next call retries it.
        """
        if not self._elsewhere:
            return False
        extent = next(reversed(self._elsewhere))
        span = self._span(extent)
        address, size = self._address(span), len(span) * PAGE_SIZE
        ffi.memmove(self._saved, ffi.cast("char *", address), size)
        saved = int(ffi.cast("uintptr_t", self._saved))
        try:
            self._allocate(extent)
        except BaseException:
            try:
                _map_zeros(address, len(span), lib.XEN_ZEROS_ALLOCATED)
            except HypervisorError:
                self.lost_pages = True
                raise
            self._extents[extent] = DOM0
            lib.xen_copy_differing(address, saved, len(span))
            raise
        lib.xen_copy_differing(address, saved, len(span))
        self._elsewhere.popitem()
        self._interim.discard(extent)
        return True

    def trim(self, populated: Bitmap) -> None:
        """Remove the pages that are not in `populated` from the domain: holes for devices, and ballooned pages. Xen
        frees them when they are unmapped. Also detaches from the domain.
        """
        domid = self._domid
        assert domid, "a domain is attached"
        assert not self._elsewhere, "it has all pages"
        self.detach()
        self._domains.free_pages(domid, self._used - populated)

    def close(self) -> None:
        """Unmap the memory. The domain keeps its pages. Idempotent. Never raises."""
        if not self.address:
            return
        # In steps, because each blocks the page faults of all other threads.
        for extent in range(-(-self._nr_pfns // EXTENT_PAGES)):
            span = self._span(extent)
            lib.xen_unmap_range(self._address(span), len(span))
        self.address = 0
        self._extents.clear()
        self.detach()

    def _allocate(self, extent: int) -> None:
        """Back one 2 MiB extent with new memory of unknown content, from the attached domain or else from dom0. Its old
        memory is freed first.
        """
        span = self._span(extent)
        if not self._domid:
            _map_zeros(self._address(span), len(span), lib.XEN_ZEROS_ALLOCATED)
        else:
            _map_zeros(self._address(span), len(span), lib.XEN_ZEROS_ON_DEMAND)
            for run in self._runs(span):
                self._used.add(run.start, len(run))
                self._domains.populate(self._domid, run)
                self._domains.map_pages(self._domid, run, self._address(run))
        self._extents[extent] = self._domid or DOM0

    def _free(self, domid: int, span: range) -> None:
        pfns = Bitmap(span.stop)
        for run in self._runs(span):
            pfns.add(run.start, len(run))
        self._domains.free_pages(domid, pfns)

    def _runs(self, span: range) -> Iterator[range]:
        """Split the pfns in `span` into ranges that omit the xenstore ring, the console ring and the APIC page."""
        first = span.start
        for end in (*(pfn for pfn in self._private if pfn in span), span.stop):
            if first < end:
                yield range(first, end)
            first = end + 1

    def _span(self, extent: int) -> range:
        return range(extent * EXTENT_PAGES, min((extent + 1) * EXTENT_PAGES, self._nr_pfns))

    def _address(self, pfns: range) -> int:
        assert self.address, "not closed"
        return self.address + pfns.start * PAGE_SIZE


class RetainedFrames:
    """Keeps a domain's pages allocated after its destruction, by mapping them read-only. Implements RetainedMemory. Xen
    cannot give frames to another domain, so move_to() copies them.
    """

    def __init__(self, domains: DomainControl, domid: int, nr_pfns: int | None, cancelled: Callable[[], bool]) -> None:
        """Map the first `nr_pfns` pages of the domain; None: its entire address space. Stops early, with the pages so
        far, once `cancelled` returns True. Raises HypervisorError.
        """
        self._extents: deque[tuple[int, int, bytes]] = deque()  # the first pfn, and the result of map_present()
        with _instances_lock:
            _instances.add(self)
        try:
            nr_pfns = domains.nr_pfns(domid) if nr_pfns is None else nr_pfns
            for first in range(0, nr_pfns, EXTENT_PAGES):
                if cancelled():
                    break
                if mapping := domains.map_present(domid, range(first, min(first + EXTENT_PAGES, nr_pfns))):
                    self._extents.append((first, *mapping))
                    _require_mapping()
        except BaseException:
            self.close()
            raise
        self.size = sum(present.count(1) for _, _, present in self._extents) * PAGE_SIZE

    @property
    def nr_extents(self) -> int:
        """The number of mapped extents. Thread-safe."""
        return len(self._extents)

    def move_to(self, memory: ReplicaMemory, nr_pfns: int) -> Iterator[list[range]]:
        """Copy the pages into `memory`, and unmap them. Each step moves one extent, and yields the pfns that it has
        filled. Pages from `nr_pfns` on are dropped: two domains of a guest may differ in size. See RetainedMemory.
        """
        while self._extents:
            first, address, present = self._extents[0]
            found = re.finditer(b"\1+", present[: max(0, nr_pfns - first)])
            if runs := [range(first + each.start(), first + each.end()) for each in found]:
                with memory.lock:
                    memory.reserve(first // EXTENT_PAGES)
                    for run in runs:
                        source = address + (run.start - first) * PAGE_SIZE
                        lib.xen_copy_differing(memory.address + run.start * PAGE_SIZE, source, len(run))
            self._unmap_first()
            yield runs

    def is_destroyed(self) -> bool:
        return False

    def leave(self) -> None:
        """Do nothing: these pages cannot be left for the next secondary, because Xen frees them once unmapped."""

    def close(self) -> None:
        while self._extents:
            self._unmap_first()

    def _unmap_first(self) -> None:
        _, address, present = self._extents.popleft()
        lib.xen_unmap_range(address, len(present))


def _require_mapping() -> None:
    """Raise HypervisorError if this process is close to vm.max_map_count. At that limit every allocation would fail,
    also during a failover.
    """
    with _instances_lock:
        needed = sum(memory.nr_extents for memory in _instances) + SPARE_MAPPINGS
    with suppress(OSError):  # out of descriptors: the next call checks again
        if needed >= (limit := int(MAX_MAP_COUNT.read_text(encoding="ascii"))):
            raise HypervisorError(
                f"The secondary needs more than {limit} memory mappings, one for each 2 MiB of its replicas. Run "
                f"`sysctl vm.max_map_count={max(2 * needed, 1 << 20)}` on its host, and add that to /etc/sysctl.d."
            )


def _map_zeros(address: int, pages: int, mode: int) -> int:
    result = ffi.new("uintptr_t *", address)
    check(lib.xen_map_zeros(result, pages, mode), f"Cannot map {pages} pages for a replica")
    return int(result[0])
