/*
 * The system calls and hypercalls that back a fixed address range with a domain's frames. restore/memory.py determines
 * their order. Counts are in pages. Functions with a result return 0 or a negative errno.
 */
#ifndef CHECKPOINTD_XEN_FLAT_MEMORY_H
#define CHECKPOINTD_XEN_FLAT_MEMORY_H

#include "libs.h"

/* Modes of xen_map_zeros(). */
#define XEN_ZEROS_READ_ONLY 0u /* takes no memory */
#define XEN_ZEROS_ON_DEMAND 1u
#define XEN_ZEROS_ALLOCATED 2u

/* Replace the mappings at `*address` with private zero pages. If it is 0, choose an address, and store it. */
int xen_map_zeros(uintptr_t *address, uint64_t count, uint32_t mode);
void xen_unmap_range(uintptr_t address, uint64_t count);

/* Replace the mappings at `address` with the domain's pages from pfn `first` on, writable; at most one extent. After an
 * error, the range must be mapped again before it is accessed. */
int xen_map_frames(struct xen_libs *libs, uint32_t domid, uintptr_t address, uint64_t first, uint32_t count);

/* Map the domain's pages from pfn `first` on, read-only; at most one extent. present[i] becomes 1 for each page of
 * ordinary memory, and 0 for those that must not be read. `*address` becomes 0 if the range has no memory. */
int xen_map_present(struct xen_libs *libs, uint32_t domid, uint64_t first, uint32_t count, uintptr_t *address,
                    uint8_t *present);

/* Populate the empty extent at pfn `first` with one superpage. */
int xen_populate_superpage(struct xen_libs *libs, uint32_t domid, uint64_t first);

/* Make the pages at `to` equal to those at `from`, or zero if that is 0. Equal pages are not written. */
void xen_copy_differing(uintptr_t to, uintptr_t from, uint64_t count);

#endif
