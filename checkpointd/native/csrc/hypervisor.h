/*
 * The C half of the hypervisor interface: the operations that the pause needs. The Python half is hypervisor/base.py.
 *
 * A backend fills one `struct ck_hypervisor` for each attached domain. The native pause calls through it without
 * entering Python.
 *
 * Rules for every function:
 *  - returns 0 (some return a count) on success and a negative errno on failure; never aborts;
 *  - is called by one thread at a time (the caller serialises), not always by the same thread;
 *  - allocates nothing and logs nothing: it may run while the guest is suspended;
 *  - "pfn" is the guest's page frame number; a bitmap (bitmap.h) has a bit for each pfn of the guest, else -EINVAL.
 *
 * A guest may stay suspended for any time, which is how it is throttled, and every function may be called meanwhile.
 * Its registers and device state are then constant. Its backends may still write to its memory, and those writes are
 * logged.
 */
#ifndef CHECKPOINTD_HYPERVISOR_H
#define CHECKPOINTD_HYPERVISOR_H

#include <stdint.h>

#include "bitmap.h"

#define CK_HYPERVISOR_ABI 5u

#define CK_PAGE_SHIFT 12
#define CK_PAGE_SIZE  4096u

/* Pages are mapped, evicted and invalidated in extents: 512 pages (2 MiB), aligned in pfn space. privcmd cannot unmap
 * or replace part of a mapping, and 2 MiB is covered by one page-table page. */
#define CK_EXTENT_SHIFT 9
#define CK_EXTENT_PAGES 512u

/* Flags of harvest(), named after Xen's log-dirty operations. The log has every page written since the last CLEAN. A
 * page in the log stays writable at no cost to the guest, so the log does not show whether it was written again. */
#define CK_HARVEST_PEEK  0   /* no flag: return the log, and keep it */
#define CK_HARVEST_CLEAN 1   /* then clear it; the guest's next write to each page faults */
#define CK_HARVEST_FINAL 2   /* also add the pages that the hypervisor writes unlogged; the guest is suspended */

/* Page types as PAGE_DATA carries them in bits 63-60 of a pfn word (libxc stream, section PAGE_DATA). */
#define CK_PFN_MASK      0x000fffffffffffffull
#define CK_TYPE_SHIFT    60
#define CK_TYPE_NOTAB    0x0ull   /* ordinary page, carries data */
#define CK_TYPE_BROKEN   0xdull   /* no data */
#define CK_TYPE_XTAB     0xfull   /* unpopulated pfn, no data */

struct ck_hypervisor {
    uint32_t abi;    /* CK_HYPERVISOR_ABI; any other value is refused */
    uint32_t size;   /* sizeof(struct ck_hypervisor) */
    void *domain;    /* passed as the first argument of each function */

    /* Suspend the guest, and return when it is suspended. After timeout_ns: -ETIMEDOUT if the request was withdrawn and
     * the guest continues; -EINPROGRESS if the guest has acknowledged it, so that its tasks may be frozen and it may
     * still suspend or refuse. -ECANCELED, possibly earlier: it has refused. -ESHUTDOWN: the guest was powered off,
     * crashed or destroyed. -EHOSTDOWN: its host is gone. After any error, call resume() next.
     * -EINPROGRESS also means that the device model is still stopping. resume() has no effect until it has stopped.
     * Idempotent: a guest that this engine has suspended stays so, and one resume() ends that. */
    int (*suspend)(void *domain, int64_t timeout_ns);

    /* Like suspend(), for one checkpoint that resume() ends at once. The device model may then stay running, and
     * devices() may return -EAGAIN. NULL: the backend has only suspend(). */
    int (*suspend_briefly)(void *domain, int64_t timeout_ns);

    /* Resume a suspended guest. Idempotent. Returns 1 if it had suspended after suspend() timed out, else 0. */
    int (*resume)(void *domain);

    /* OR the dirty log into `bitmap`. Never clears a bit there, so a partial failure loses none. -EAGAIN: nothing has
     * changed, retry. Any other error: the log is lost. After -ENOTRECOVERABLE, logging is off until the next
     * attach. FINAL implies CLEAN if the log would otherwise miss writes, as Xen's does after p2m changes. */
    int (*harvest)(void *domain, struct ck_bitmap *bitmap, int flags);

    /* OR into `bitmap` each pfn whose backing changed (ballooned out, in, or exchanged) since the last call.
     * Returns their number. A mapping made before such a change shows the wrong page (invariant 8). A change is
     * reported no later than types() or map() reflects it; pre-copy relies on this. After -ENOTRECOVERABLE, changes are
     * not tracked until the next attach. */
    int64_t (*p2m_changes)(void *domain, struct ck_bitmap *bitmap);

    /* For count <= 1024 pfns, replace pfns[i] by its PAGE_DATA word: type << CK_TYPE_SHIFT | pfn. */
    int (*types)(void *domain, uint64_t *pfns, uint32_t count);

    /* Map `count` pages from first_pfn read-only and contiguously. Unpopulated pages are holes that fault on access, so
     * check types() before copying. -ENOSPC: the backend's mapping limit is reached; unmap another extent and retry. */
    int (*map)(void *domain, uint64_t first_pfn, uint32_t count, void **base);
    int (*unmap)(void *domain, void *base, uint32_t count);

    /* Write an epoch's tail records (for PVH: X86_TSC_INFO, HVM_CONTEXT, HVM_PARAMS) in stream format, with padding.
     * The guest is suspended. Returns the bytes written, or -ENOSPC if they do not fit. */
    int64_t (*context)(void *domain, uint8_t *buffer, uint64_t capacity);

    /* Write the device model's state as a padded libxl EMULATOR_CONTEXT record. The guest is suspended. Returns the
     * bytes written, 0 for a guest without a device model, or -ENOSPC if they do not fit. -EAGAIN: the guest's state
     * may have changed since suspend_briefly(). Call suspend(), and repeat the checkpoint. */
    int64_t (*devices)(void *domain, uint8_t *buffer, uint64_t capacity);
};

#endif
