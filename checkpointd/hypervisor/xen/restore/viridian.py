"""Preserves the Viridian pages of a guest's vCPUs while Xen loads its context.

Xen clears each of these pages when it maps it, also at a restore (viridian_map_guest_page()). The guest would lose an
unread timer message, and Xen would take the cleared APIC assist flag for the end of an interrupt that is still in
service. The reference TSC page is not preserved: Xen rewrites it for the new host during the load.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from checkpointd.hypervisor.base import PAGE_SIZE
from checkpointd.hypervisor.xen.core.lib import check, ffi, lib
from checkpointd.hypervisor.xen.restore.paused_domain import DomainControl
from checkpointd.util.errors import HypervisorError
from checkpointd.wire.stream.records import RecordType, split_records


@contextmanager
def preserving_vcpu_pages(domains: DomainControl, domid: int, records: bytes) -> Iterator[None]:
    """Restore the content of the paused domain's Viridian vCPU pages after the block, which loads the `records` that
    end an epoch. Also after an error, because the next attempt uses the same frames. Raises StreamError.
    """
    context = bytearray(dict(split_records(records)).get(RecordType.HVM_CONTEXT, b""))
    pfns = ffi.new("uint64_t[]", lib.XEN_VIRIDIAN_PAGES)
    count = lib.xen_viridian_pages(ffi.from_buffer("uint8_t[]", context), len(context), lib.XEN_VCPU_PAGES, pfns)
    with ExitStack() as afterwards:
        for pfn in pfns[0:count]:
            with suppress(HypervisorError):  # a guest may name a pfn without memory, which Xen ignores too
                address = ffi.new("uintptr_t *")
                check(lib.xen_map_zeros(address, 1, lib.XEN_ZEROS_READ_ONLY), "Cannot map a page")
                afterwards.callback(lib.xen_unmap_range, address[0], 1)
                domains.map_pages(domid, range(pfn, pfn + 1), address[0])
                page = ffi.cast("char *", address[0])
                afterwards.callback(ffi.memmove, page, ffi.unpack(page, PAGE_SIZE), PAGE_SIZE)
        yield
