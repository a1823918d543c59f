/*
 * An ioreq server that detects when a guest releases frames.
 *
 * Xen sends IOREQ_TYPE_INVALIDATE to every ioreq server of an HVM or PVH domain when a page is removed from its p2m.
 * The vCPU that removed the page sends the request at the end of that hypercall, and blocks until it gets a reply. This
 * server has no I/O ranges and no buffer, so it receives no other requests.
 *
 * The order that makes this sound (invariant 8): (1) the page leaves the p2m; (2) the vCPU sends the request and
 * blocks; (3) the server sets the flag; (4) the server replies; (5) the guest continues, and only now can it populate
 * the pfn again. So the flag is set whenever it is read after the guest has used the new frame. The flag is cleared
 * before the mappings are dropped: if it is set again in between, they are dropped once more. A suspend waits for step
 * (4), because Xen does not count a blocked vCPU as stopped, so the flag is up to date during a checkpoint.
 *
 * Only the request caused by a resume is ignored, because it moves no guest memory (hypercall.h). `is_hole` returns
 * whether a pfn is known to have held none.
 *
 * Xen does not report the following changes this way. (p2m.c detects some of them from the domain's frame count.)
 *  - A frame added at an empty pfn, or over another frame: there is no request.
 *  - Changes made by dom0: each vCPU sends the request at the end of its next hypercall, which is later than (5). An
 *    epoch in between may contain the old page; the next epoch is correct again. No Xen tool changes the p2m of a
 *    running PVH guest.
 *  - A vCPU releases pages while another one shuts the guest down: the request is dropped. Linux stops all other vCPUs
 *    first.
 *
 * A vCPU that gets no reply blocks indefinitely. So the server's ID must be on disk before the server is enabled, and
 * the cleanup after a dead engine calls xen_ioreq_destroy() (libs.h).
 */
#ifndef CHECKPOINTD_XEN_INVALIDATION_H
#define CHECKPOINTD_XEN_INVALIDATION_H

#include "libs.h"

struct xen_invalidation;

/* Is this pfn known to hold no guest memory? Called on the server's thread. */
typedef bool xen_is_hole(const void *p2m, uint64_t pfn);

/* Create the server in the disabled state, in which it cannot block a vCPU. `nr_vcpus`: max_vcpu_id + 1, online or not.
 * `is_hole` is called with `p2m`. *server receives its ID, for the state file. Returns 0, -E2BIG (too many vCPUs),
 * -ENOSPC (the domain has the maximum number of servers), or another negative errno. */
int xen_invalidation_create(struct xen_libs *libs, uint32_t domid, uint32_t nr_vcpus,
                            xen_is_hole *is_hole, const void *p2m, uint16_t *server, struct xen_invalidation **out);

/* Enable the server, and start its thread. Map no guest memory before this, because earlier changes are not reported.
 * Returns 0 or a negative errno. After an error Xen sends no more requests, and a vCPU that has sent one may block
 * until close(). */
int xen_invalidation_enable(struct xen_invalidation *invalidation);

/* Have pages left the p2m since the last call? Returns 1, 0, or a negative errno if the thread has failed and disabled
 * the server. Thread-safe. */
int xen_invalidation_take(struct xen_invalidation *invalidation);

/* How many requests that reported a change have been answered. */
uint64_t xen_invalidation_answered(const struct xen_invalidation *invalidation);

/* Reply to the blocked vCPUs, destroy the server, and free everything. On a negative errno the server still exists,
 * because a vCPU may be blocked on it; call xen_ioreq_destroy() later. A missing domain or server is not an error. NULL
 * is allowed. */
int xen_invalidation_close(struct xen_invalidation *invalidation);

#endif
