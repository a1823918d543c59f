"""Keeps guest memory mapped from epoch to epoch, because mapping it costs far more than copying it."""

from __future__ import annotations

import errno
import os
from dataclasses import dataclass
from typing import TYPE_CHECKING

from checkpointd.native.library import MAX_PFNS, PAGE_SIZE, ffi, lib
from checkpointd.util.errors import REINSTALL_HINT, HostLostError, HypervisorError

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from checkpointd._native import CData

EXTENT_BYTES = 512 * PAGE_SIZE  # CK_EXTENT_PAGES


class DirtyLogLostError(HypervisorError):
    """Dirty page logging for the guest has stopped. A restarted primary enables it again."""


@dataclass(frozen=True, slots=True)
class MappingStats:
    hits: int  # total lookups of extents that were already mapped
    misses: int  # total lookups of extents that had to be mapped
    evicted: int  # total extents unmapped to stay within the budget
    invalidated: int  # total extents unmapped because a frame changed
    mapped_extents: int  # at present
    mapped_bytes: int  # at present


class Mappings:
    """Keeps a guest's memory mapped in this process. Each 2 MiB extent is mapped on first use (csrc/mappings.h).

    Invariant 8: a page is never read through a mapping that no longer shows that page. Each pause and pre-copy
    iteration first unmaps the extents whose frames have changed, then queries the page types, and only then reads the
    pages.
    """

    def __init__(self, table: int, nr_pfns: int, budget_bytes: int) -> None:
        """Prepare to keep up to `budget_bytes` (2 MiB or more) of a guest's memory mapped. `table`: its Domain.table;
        call close() before closing the domain. Raises HypervisorError (ABI mismatch), ValueError, MemoryError.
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
                f"The hypervisor backend was compiled against another version of csrc/hypervisor.h. {REINSTALL_HINT}"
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
        """Unmap the extents whose frames have changed, so that the hypervisor can reclaim frames that the guest has
        released. Call this periodically, outside a pause. Returns the number of changed pages, which the next pause or
        pre-copy iteration treats as dirty. Raises HypervisorError.
        """
        changes = lib.ck_mappings_refresh(self.handle)
        _raise_failure("refresh the mappings of guest memory", changes)
        return changes

    def set_replica_pages(self, digests: ReadableBuffer | None) -> None:
        """Record which pages the replica has: those with a non-zero entry in `digests` (16 bytes per pfn), or none if
        `digests` is None. A capture then lists a pfn as unpopulated only if the replica may have that page. Before this
        call, the replica may have any page.
        """
        if digests is None:
            lib.ck_mappings_set_replica(self.handle, ffi.NULL)
            return
        view = ffi.from_buffer("uint8_t[]", digests)
        if len(view) != self.nr_pfns * lib.CK_DIGEST_SIZE:
            raise ValueError(f"{len(view)} bytes of digests for {self.nr_pfns} pfns")
        lib.ck_mappings_set_replica(self.handle, view)

    def reset_replica_pages(self) -> None:
        """Discard the list of the replica's pages from set_replica_pages(), because the replica may now have any
        page.
        """
        lib.ck_mappings_reset_replica(self.handle)

    def invalidate_all(self) -> None:
        _raise_failure("unmap guest memory", lib.ck_mappings_invalidate_all(self.handle))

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
        """Unmap everything. Idempotent. Errors are ignored: closing the domain drops any remaining mappings."""
        if self._handle is not None:
            lib.ck_mappings_invalidate_all(self._handle)
            ffi.release(self._handle)
            self._handle = None


def _raise_failure(what: str, status: int) -> None:
    if status == -errno.EHOSTDOWN:
        raise HostLostError(
            f"Cannot {what}: the guest's host is gone. Check with `checkpointd status` whether the guest has failed "
            "over before you start it again."
        )
    if status == -errno.ENOTRECOVERABLE:
        raise DirtyLogLostError(
            f"Cannot {what}: p2m tracking is lost. Restart `checkpointd primary` for the guest to enable it again."
        )
    if status < 0:
        raise HypervisorError(
            f"Cannot {what}: {os.strerror(-status)}. If this recurs, check the kernel log and this host's free memory."
        )
