/*
 * The guest's memory map (p2m): page types, mappings, and changes.
 *
 * The p2m of a PVH guest has a million pfns or more, most of them holes. A known hole is not queried again until the
 * p2m changes. So the first iteration queries every pfn once, and an epoch queries only dirty pages. A checkpoint also
 * skips pages that are known to be present and are in the dirty log: the guest is suspended, and its
 * earlier changes have been reported. Those pages are queried after the resume, because a toolstack may have removed
 * one, which then counts as a change.
 *
 * Any change is reported as a change of everything: all types are unknown, all mappings invalid and all pages dirty.
 * There are two reasons:
 *  - An invalidation (invalidation.h) does not identify the removed pages, which may have been repopulated with other
 *    frames.
 *  - The dirty log does not show added pages. Up to Xen 4.19.4 and 4.20.2, a page added to the p2m is not marked dirty,
 *    and writes to it are not logged until the next CLEAN. (Later releases mark it. The same order works for both, so
 *    the code need not detect backports.)
 * So a guest whose memory is resized is copied again, which is rare.
 *
 * A frame that is added without a removal is detected from the domain's frame count (tot_pages). A removed frame stays
 * in that count while it is mapped, so the count proves nothing until those mappings are gone. That is why the call
 * after an invalidation reports a change again.
 *
 * Order: p2m_changes() is called before CLEAN, and a page is copied after CLEAN. After a change, a checkpoint cleans
 * the log even if its caller would keep it. So the log covers a page from its report on, and a page that is added
 * later changes the count for the next call.
 */
#ifndef CHECKPOINTD_XEN_P2M_H
#define CHECKPOINTD_XEN_P2M_H

#include "libs.h"

struct xen_domain; /* domain.h */

/* Allocate memory, and create an ioreq server. Its ID must be on disk before xen_p2m_watch() enables it
 * (invalidation.h). `ignore_changes`: never report a change; for a test that must then fail. Returns 0, or a negative
 * errno after undoing all steps. */
int xen_p2m_init(struct xen_domain *domain, bool ignore_changes, uint16_t *server);

/* Enable the server, before anything is mapped. 0 or a negative errno. */
int xen_p2m_watch(struct xen_domain *domain);

/* Undo both, once everything is unmapped. Skips steps that were never done. Continues after an error, and returns the
 * first one, or 0. */
int xen_p2m_destroy(struct xen_domain *domain);

/* The number of invalidations since xen_p2m_init(). */
uint64_t xen_p2m_requests(const struct xen_domain *domain);

/* Like xen_types(), but query Xen for every pfn except known holes. */
int xen_types_now(struct xen_domain *domain, uint64_t *pfns, uint32_t count);

/* xen_p2m_changes, xen_types, xen_map and xen_unmap are functions of the table (domain.h,
 * hypervisor.h). The first also returns -ERANGE: the guest's p2m has grown beyond the nr_pfns of
 * its attachment; -ESHUTDOWN: the domain is gone. */

#endif
