"""Makes the memory of a paused domain equal to a replica's image, by copying only what can differ.

While the domain runs, its memory limit is 0. It can then balloon out, which shows in its page count, but cannot get a
new frame, which the dirty log would miss. No page stays mapped, because a mapped frame would stay in that count.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

from checkpointd.hypervisor.xen.colo.interruptible_wait import Waiter
from checkpointd.hypervisor.xen.core.lib import check, ffi, lib
from checkpointd.hypervisor.xen.shell.loader import PAGE_KIB
from checkpointd.hypervisor.xen.toolstack.adjust_config import SLACK
from checkpointd.native import Bitmap

AUDIT_PAGES = 128  # compared in each rollback; a fraction of the pages that a rollback copies


class DomainMemory:
    """Resets the memory of one paused shell to a replica's image. The methods raise HypervisorError."""

    def __init__(self, libs: Any, domid: int, rings: Collection[int], waiter: Waiter) -> None:
        """Prepare to reset the memory of domain `domid`, without changing it yet. `rings`: the pfns of its xenstore and
        console rings, which are never freed, written or compared.
        """
        self._libs = libs
        self._domid = domid
        self._rings = rings
        self._waiter = waiter
        self._held: Bitmap | None = None  # the pfns that restore() has populated, without the rings; None: none yet
        self._outside = Bitmap(1)  # all other pfns of the domain, without the rings
        self._overhead = 0  # pages that Xen counts beyond those held
        self._reset = False  # a soft reset may have added a page
        self._audit_from = 0

    @property
    def pages(self) -> int:
        """The number of pages that Xen charges to the domain."""
        info = ffi.new("struct xen_dominfo *")
        check(lib.xen_domain_state(self._libs, self._domid, info), f"Cannot query domain {self._domid}")
        return int(info.tot_pages)

    def before_soft_reset(self) -> None:
        """Raise the domain's memory limit for the page that a soft reset allocates. restore() frees that page."""
        self._limit(self.pages)
        self._reset = True

    def restore(self, image: int, populated: Bitmap, changed: Bitmap) -> None:
        """Make the domain's memory equal to the replica at the address `image`. `populated`: the pfns that must have
        memory; others are freed. `changed`: the replica's pages that have changed since the last call. Backends must
        have unmapped their grants, because their writes enter the dirty log only then.
        """
        if self._held is None:
            check(lib.xen_log_enable(self._libs, self._domid), f"Cannot enable the dirty log of domain {self._domid}")
        wanted = populated - self._ring_pages(populated.nr_bits)
        # Xen 4.17 logs no write to a page that was populated after the last CLEAN, so the order matters.
        stale = self._populate(wanted)
        stale.update(self._take_dirty(wanted.nr_bits))
        stale.update(changed)
        for pfns in self._batches(stale & wanted):
            check(
                lib.xen_write_pages(self._libs, self._domid, image, pfns, len(pfns)),
                f"Cannot write the memory of domain {self._domid}",
            )

    def audit(self, image: int) -> list[int]:
        """Compare a sample of the pages with those at the address `image`, and return the pfns that differ. Successive
        samples cover all memory.
        """
        assert self._held is not None, "follows restore()"
        for first in (self._audit_from, 0):
            for pfns in self._held.batches(AUDIT_PAGES, first):
                self._audit_from = pfns[len(pfns) - 1] + 1
                differing = check(
                    lib.xen_compare_pages(self._libs, self._domid, image, pfns, len(pfns)),
                    f"Cannot read the memory of domain {self._domid}",
                )
                return list(pfns[0:differing])
        return []

    def forbid_allocations(self) -> None:
        """Set the memory limit to 0, so that the domain gets no frames that the dirty log would miss. Call this before
        the domain runs.
        """
        check(lib.xen_limit_memory(self._libs, self._domid, 0), f"Cannot limit the memory of domain {self._domid}")

    def _populate(self, wanted: Bitmap) -> Bitmap:
        """Allocate and free memory until the domain has the pfns in `wanted`. Returns the pfns with unknown content."""
        held, count = self._held, wanted.count()
        if held != wanted:
            self._outside = self._complement(wanted)
        self._free_outside(None if held is None else (held - wanted).count() + self._reset)
        self._limit(count)
        if held is None:
            self._populate_missing(wanted)
            self._overhead = self.pages - count
            unknown = Bitmap.from_bytes(wanted.nr_bits, bytes(wanted))
        else:
            unknown = self._populate_missing(wanted - held)
            if self.pages != count + self._overhead:  # the domain has ballooned out
                unknown.update(self._populate_missing(wanted))
        self._held, self._reset = wanted, False
        return unknown

    def _free_outside(self, most: int | None) -> None:
        """Free the domain's pages that the replica does not have. Stops after `most` pages; None: no limit."""
        freed = 0
        for pfns in self._batches(self._outside):
            if most is not None and freed >= most:
                return
            freed += check(
                lib.xen_free_present(self._libs, self._domid, pfns, len(pfns)),
                f"Cannot free memory of domain {self._domid}",
            )

    def _populate_missing(self, candidates: Bitmap) -> Bitmap:
        """Allocate memory for each pfn in `candidates` that has none, and return those pfns."""
        added = Bitmap(candidates.nr_bits)
        for pfns in self._batches(candidates):
            found = check(
                lib.xen_populate_missing(self._libs, self._domid, pfns, len(pfns)),
                f"Cannot allocate memory for domain {self._domid}",
            )
            for pfn in pfns[0:found]:
                added.add(pfn)
        return added

    def _take_dirty(self, nr_pfns: int) -> Bitmap:
        dirty = Bitmap(nr_pfns)
        check(
            lib.xen_take_dirty(self._libs, self._domid, ffi.cast("void *", dirty.address)),
            f"Cannot read the dirty log of domain {self._domid}",
        )
        return dirty

    def _complement(self, wanted: Bitmap) -> Bitmap:
        """Return the domain's pfns that are neither in `wanted` nor ring pages. The result may be a longer bitmap than
        `wanted`, because a new shell may have memory at higher pfns.
        """
        end = ffi.new("uint64_t *")
        check(lib.xen_nr_pfns(self._libs, self._domid, end), f"Cannot query domain {self._domid}")
        everything = Bitmap(max(end[0], wanted.nr_bits))
        everything.fill()
        size = everything.nr_bits
        extended = Bitmap.from_bytes(size, bytes(wanted).ljust(len(bytes(everything)), b"\0"))
        return everything - extended - self._ring_pages(size)

    def _ring_pages(self, nr_pfns: int) -> Bitmap:
        rings = Bitmap(nr_pfns)
        for pfn in self._rings:
            if pfn < nr_pfns:
                rings.add(pfn)
        return rings

    def _limit(self, pages: int) -> None:
        check(
            lib.xen_limit_memory(self._libs, self._domid, pages * PAGE_KIB + SLACK),
            f"Cannot set the memory limit of domain {self._domid}",
        )

    def _batches(self, pfns: Bitmap) -> Iterator[Any]:
        for batch in pfns.batches(lib.XEN_BATCH):
            self._waiter.check()
            yield batch
