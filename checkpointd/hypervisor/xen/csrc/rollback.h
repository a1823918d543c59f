/*
 * The hypercalls and page copies that roll a paused PVH domain back to a checkpoint (docs/design/rollback.md).
 * colo/rollback.py determines their order. Each function returns 0 or a count, or a negative errno.
 */
#ifndef CHECKPOINTD_XEN_ROLLBACK_H
#define CHECKPOINTD_XEN_ROLLBACK_H

#include "libs.h"

/* Pfns per call; Xen's limit for page types. */
#define XEN_BATCH 1024u

/* ------------------------------------------------------------ memory */

/* Limit the domain's allocations. It keeps the memory that it has above the limit. */
int xen_limit_memory(struct xen_libs *libs, uint32_t domid, uint64_t kib);

/* Populate those of `pfns` that have no memory. They are moved to the front, and their number is returned. */
int xen_populate_missing(struct xen_libs *libs, uint32_t domid, uint64_t *pfns, uint32_t count);

/* Free those of `pfns` that have memory. They are moved to the front, and their number is returned. */
int xen_free_present(struct xen_libs *libs, uint32_t domid, uint64_t *pfns, uint32_t count);

/* Copy these pages from the address `image`, which has pfn p at byte p * 4096. The pages are unmapped on return. */
int xen_write_pages(struct xen_libs *libs, uint32_t domid, uintptr_t image, const uint64_t *pfns, uint32_t count);

/* Compare these pages with `image`. Those that differ are moved to the front, and their number is returned. */
int xen_compare_pages(struct xen_libs *libs, uint32_t domid, uintptr_t image, uint64_t *pfns, uint32_t count);

/* Clean the dirty log, and add its pages to `bitmap`, a `struct ck_bitmap *`. */
int xen_take_dirty(struct xen_libs *libs, uint32_t domid, void *bitmap);

/* Map one page writable. */
int xen_map_page(struct xen_libs *libs, uint32_t domid, uint64_t pfn, void **page);
void xen_unmap_page(struct xen_libs *libs, void *page);

/* ------------------------------------------------------------ event channels, grants and vCPUs */

/* Close the paused domain's event channels, and make Xen drop its mappings of guest pages. This also clears a shutdown
 * or crash. Xen allocates a page in place of the shared info page, and crashes the domain if it cannot. */
int xen_soft_reset(struct xen_libs *libs, struct xen_store *store, uint32_t domid);

/* Take a vCPU offline, and clear its blocked state. */
int xen_reset_vcpu(struct xen_libs *libs, uint32_t domid, uint32_t vcpu);

/* Allocate an event channel for dom0, store it in the HVM parameter `param`, and return it. */
int xen_new_port(struct xen_libs *libs, uint32_t domid, uint32_t param);

/* Revoke the guest's grants, unless a backend has any mapped: then return their number, and change nothing. The
 * toolstack's grants are kept. -EOPNOTSUPP: the guest uses version 2 of the grant table. */
int xen_revoke_grants(struct xen_libs *libs, uint32_t domid);

/* ------------------------------------------------------------ the records of a checkpoint */

/* The bodies of X86_CPUID_POLICY and X86_MSR_POLICY, with their sizes in bytes. -EEXIST: the domain has already run. */
int xen_set_cpu_policy(struct xen_libs *libs, uint32_t domid, void *cpuid, uint32_t cpuid_size, void *msrs,
                       uint32_t msrs_size);
int xen_set_tsc(struct xen_libs *libs, uint32_t domid, uint32_t mode, uint32_t khz, uint64_t nsec,
                uint32_t incarnation);
int xen_get_param(struct xen_libs *libs, uint32_t domid, uint32_t param, uint64_t *value);
int xen_set_param(struct xen_libs *libs, uint32_t domid, uint32_t param, uint64_t value);
/* Return the length of the context. With a NULL buffer, return its maximum. */
int xen_get_context(struct xen_libs *libs, uint32_t domid, uint8_t *buffer, uint32_t size);
int xen_set_context(struct xen_libs *libs, uint32_t domid, uint8_t *buffer, uint32_t size);

#endif
