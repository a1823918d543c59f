"""Keeps guest memory mapped from epoch to epoch, because mapping it costs far more than copying it."""

from __future__ import annotations

import errno
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.native.library import MAX_PFNS, PAGE_SIZE, ffi, lib
from checkpointd.util.errors import REINSTALL_HINT, DirtyLogLostError, HostLostError, HypervisorError

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from checkpointd._native import CData

EXTENT_BYTES = 512 * PAGE_SIZE  # CK_EXTENT_PAGES


@dataclass(frozen=True, slots=True)
class MappingStats:
    hits: int  # extents that were needed and mapped already, in total
    misses: int  # extents that were needed and had to be mapped, in total
    evicted: int  # extents that were unmapped to make room for others, in total
    invalidated: int  # extents that were unmapped because a page in them got another frame, in total
    mapped_extents: int  # at present
    mapped_bytes: int  # at present


class Mappings:
    """The memory of one domain, as far as it is mapped into this process. It is mapped in extents of 2 MiB, when they
    are first needed, and stays mapped (csrc/mappings.h).

    Invariant 8: a page is never read through a mapping that no longer shows that page. Each pause and live round first
    asks the hypervisor which pages have other frames now, and unmaps their extents. Then it asks for the pages' types,
    and only then it reads them.
    """

    def __init__(self, table: int, nr_pfns: int, budget_bytes: int) -> None:
        """`table` is Domain.table. Call close() before the domain's close(). `budget_bytes`: so much is mapped at a
        time at most; one extent of 2 MiB is the least. Raises HypervisorError if the table is of another version of the
        port, ValueError, MemoryError.
        """
        if not 0 < nr_pfns <= MAX_PFNS:
            raise ValueError(f"{nr_pfns} pfns: must be 1 to {MAX_PFNS}")
        if budget_bytes < EXTENT_BYTES:
            raise ValueError(f"a mapping budget of {budget_bytes} bytes: one extent takes {EXTENT_BYTES}")
        self.table = table
        self.nr_pfns = nr_pfns
        out = ffi.new("struct ck_mappings **")
        budget = min(budget_bytes // EXTENT_BYTES, (1 << 32) - 1)
        status = lib.ck_mappings_new(ffi.cast("void *", table), nr_pfns, budget, out)
        if status == -errno.EPROTONOSUPPORT:
            raise HypervisorError(
                f"the hypervisor adapter was compiled against another version of csrc/hypervisor.h: {REINSTALL_HINT}"
            )
        if status:
            raise MemoryError(f"mapping cache for {nr_pfns} pfns: {os.strerror(-status)}")
        # Without close() the memory is freed but nothing unmapped: the table may be gone by then.
        self._handle: CData | None = ffi.gc(out[0], lib.ck_mappings_free)

    @property
    def handle(self) -> CData:
        if self._handle is None:
            raise ValueError("these Mappings are closed")
        return self._handle

    def refresh(self) -> int:
        """Unmap the extents in which a page has another frame now, or none, so that the hypervisor gets back the frames
        that the guest has given up. Call this now and then, outside of a pause. Returns how many pages have changed.
        The next pause or live round treats them as dirty. Raises HypervisorError.
        """
        changes = lib.ck_mappings_refresh(self.handle)
        _raise_failure("asking which frames changed, or unmapping them,", changes)
        return changes

    def set_replica_pages(self, digests: ReadableBuffer | None) -> None:
        """Note which pages the replica has: those whose digest in `digests` (16 bytes for each pfn) is not zero. None:
        it has no page. An epoch tells the secondary that a page is gone only if the replica may have that page. Until
        the first call it may have any.
        """
        if digests is None:
            lib.ck_mappings_set_replica(self.handle, ffi.NULL)
            return
        view = ffi.from_buffer("uint8_t[]", digests)
        if len(view) != self.nr_pfns * lib.CK_DIGEST_SIZE:
            raise ValueError(f"{len(view)} bytes of digests for {self.nr_pfns} pfns")
        lib.ck_mappings_set_replica(self.handle, view)

    def reset_replica_pages(self) -> None:
        """Note that another replica has begun, which may have any page."""
        lib.ck_mappings_reset_replica(self.handle)

    def invalidate_all(self) -> None:
        _raise_failure("unmapping", lib.ck_mappings_invalidate_all(self.handle))

    def stats(self) -> MappingStats:
        stats = self.handle.stats
        return MappingStats(
            stats.hits,
            stats.misses,
            stats.evicted,
            stats.invalidated,
            stats.mapped_extents,
            stats.mapped_pages * PAGE_SIZE,
        )

    def close(self) -> None:
        """Unmap everything. Idempotent. A failure is not raised, because the hypervisor drops all mappings that are
        left when the domain is closed.
        """
        if self._handle is not None:
            lib.ck_mappings_invalidate_all(self._handle)
            ffi.release(self._handle)
            self._handle = None


def _raise_failure(what: str, status: int) -> None:
    if status == -errno.EHOSTDOWN:
        raise HostLostError(f"{what} failed: the guest's host is gone")
    if status == -errno.ENOTRECOVERABLE:
        raise DirtyLogLostError(f"{what} failed for good: ending, for the next engine begins anew")
    if status < 0:
        raise HypervisorError(f"{what} failed: {os.strerror(-status)}")
