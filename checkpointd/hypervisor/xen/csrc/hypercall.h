/*
 * Decodes the last hypercall of a vCPU that is blocked on an ioreq server, from its registers and memory.
 *
 * Every resume causes an invalidation request although no guest memory changes: Linux re-adds its grant table to the
 * p2m (drivers/xen/grant-table.c, gnttab_resume()), and Xen first removes the same frames. If that counted as a change,
 * every epoch would be a full sync.
 *
 * The hypercall identifies a resume: it is XENMEM_add_to_physmap of one grant table frame, at a pfn known to hold no
 * guest memory, so it cannot have removed any. The vCPU is blocked at the end of the hypercall that caused the request,
 * so its registers hold the command (rdi) and the address of the argument (rsi). This works for 64-bit guests. A debug
 * build of Xen clobbers these registers, and then every request counts as a change.
 *
 * The entire guest waits for the reply, once per epoch for each grant table frame; a guest with disks and NICs has
 * about a dozen. So the inspected pages (the kernel's page tables and one stack) stay mapped between resumes, which
 * leaves one hypercall per request.
 */
#ifndef CHECKPOINTD_XEN_HYPERCALL_H
#define CHECKPOINTD_XEN_HYPERCALL_H

#include "libs.h"

#define XEN_LEVELS 5 /* of page tables, at most */

/* One thread's cached mappings of guest memory. */
struct xen_guest_view {
    struct xen_libs *libs;
    uint32_t domid;
    /* The last argument page, and the last page table of each level from the lowest. NULL: none. */
    struct xen_guest_page { uint64_t pfn; uint8_t *page; } kept[1 + XEN_LEVELS];
};

/* Return the pfn at which this blocked vCPU has added a grant table frame, or XEN_NO_GRANT_FRAME if it made another
 * hypercall or cannot be decoded. */
uint64_t xen_grant_frame_put(struct xen_guest_view *view, uint32_t vcpu);

#define XEN_NO_GRANT_FRAME UINT64_MAX

/* Drop all mappings. Call this before replying to a vCPU that has removed pages, which may be among them. */
void xen_guest_view_unmap(struct xen_guest_view *view);

#endif
