/*
 * The dirty log.
 *
 * Xen has one log per domain, and any privileged process may clean, disable or restart it (xl migrate and
 * xl save --live restart it). A bit that another process clears is a page that the replica would never receive. So
 * after each CLEAN, a rotating set of canary pages is marked dirty. If the next harvest misses a canary, another
 * process has used the log, and every page counts as dirty. There are several canaries because the guest may redirty
 * one after the theft, and each epoch until the theft is detected removes pages from the other process's log.
 */
#include "strict.h"
#include "domain.h"
#include "p2m.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

/* Canary candidates are pages that were populated at the start, one per MiB, so that some of them lie outside the
 * guest's working set. */
#define CANARY_STRIDE 256u
#define CANARY_QUERIES 16u /* maximum page type queries per harvest; each is a hypercall */
#define BATCH 1024u /* the limit of types() */

/* Is `pfn` populated now? */
static int is_populated(struct xen_domain *d, uint64_t pfn)
{
    uint64_t word = pfn;
    int rc = xen_types_now(d, &word, 1);

    return rc < 0 ? rc : word >> CK_TYPE_SHIFT == CK_TYPE_NOTAB;
}

static int find_canaries(struct xen_domain *d)
{
    uint64_t words[BATCH];

    d->nr_canaries = d->next_canary = 0;
    for (uint64_t pfn = 0; pfn < d->nr_pfns && d->nr_canaries < XEN_CANARIES;) {
        uint32_t n = 0;
        int rc;

        for (; pfn < d->nr_pfns && n < BATCH; pfn += CANARY_STRIDE)
            words[n++] = pfn;
        rc = xen_types(d, words, n);
        if (rc < 0)
            return rc;
        for (uint32_t i = 0; i < n && d->nr_canaries < XEN_CANARIES; i++)
            if (words[i] >> CK_TYPE_SHIFT == CK_TYPE_NOTAB)
                d->canaries[d->nr_canaries++] = words[i] & CK_PFN_MASK;
    }
    return 0;
}

/* Mark pages dirty that this harvest found clean. If all candidates are dirty, use the last one. Never mark an
 * unpopulated pfn, which Xen would not log. */
static int mark_canaries(struct xen_domain *d)
{
    uint64_t pfns[XEN_CANARIES_OUT], dirty = 0;
    uint32_t queries = 0, n = 0;
    bool any = false;

    d->nr_out = 0;
    d->requests = xen_p2m_requests(d);
    for (uint32_t i = 0; i < d->nr_canaries && queries < CANARY_QUERIES && n < XEN_CANARIES_OUT; i++) {
        uint64_t next = d->canaries[d->next_canary++ % d->nr_canaries];

        if (xen_log_has(d, next)) {
            dirty = next;
            any = true;
        } else if (queries++, is_populated(d, next) == 1) {
            pfns[n++] = next;
        }
    }
    if (n == 0 && any && is_populated(d, dirty) == 1)
        pfns[n++] = dirty;
    if (n == 0)
        d->next_canary++; /* shift the window, so that the next harvest ends on another candidate */
    for (uint32_t i = 0; i < n; i++) {
        if (d->libs->xendevicemodel_modified_memory(d->libs->devices, (uint16_t)d->domid, pfns[i], 1)
            < 0)
            return -errno;
        d->out[d->nr_out++] = pfns[i];
    }
    return 0;
}

/* Check that the log just read contains all canaries. A page that the guest balloons out becomes clean, and stays clean
 * when it is repopulated. So an unpopulated canary proves nothing, and a clean one is only suspicious if the guest has
 * released any page meanwhile. (That is checked last, because a release is reported before the guest can repopulate the
 * page.) Returns 0, -ESTALE (another process has used the log), or another negative errno. */
static int check_canaries(struct xen_domain *d)
{
    bool missing = false;

    for (uint32_t i = 0; i < d->nr_out; i++) {
        int rc = xen_log_has(d, d->out[i]) ? 0 : is_populated(d, d->out[i]);

        if (rc < 0)
            return rc;
        missing = missing || rc;
    }
    if (!missing)
        return 0;
    if (xen_p2m_requests(d) != d->requests) {
        d->suspicions++;
        return 0;
    }
    d->thefts++;
    return -ESTALE;
}

int xen_log_start(struct xen_domain *d)
{
    int rc = find_canaries(d);

    if (rc == 0)
        rc = xen_log_enable(d->libs, d->domid);
    if (rc)
        return rc;
    memset(d->log.memory, 0, (d->nr_pfns + 63) / 64 * 8);
    rc = mark_canaries(d);
    if (rc)
        xen_log_off(d->libs, d->domid); /* otherwise it would stay enabled without an owner */
    d->log_on = rc == 0;
    return rc;
}

/* Read the log into d->log with Xen's `operation`. Returns 0, -EAGAIN (nothing was changed), or another negative errno
 * if the log is lost. */
static int read_log(struct xen_domain *d, unsigned operation, unsigned mode)
{
    struct xen_log_stats stats;
    long long rc = d->libs->xc_logdirty_control(d->libs->ctrl, d->domid, operation, &d->log,
                                                d->nr_pfns, mode, &stats);

    if (rc < 0) {
        /* Interrupted before it started, or another process's operation is in progress: nothing was changed. */
        if (errno == EINTR || errno == EAGAIN || errno == EBUSY)
            return -EAGAIN;
        d->thefts += d->log_on && errno == EINVAL; /* another process has disabled it */
        d->nr_out = 0;
        /* After an allocation failure, Xen refuses to read the log until it is restarted (paging_log_dirty_op(),
         * failed_allocs). Do not restart it here: it may belong to another process by now. */
        return errno == ENOMEM ? -ENOTRECOVERABLE : errno ? -errno : -EIO;
    }
    if ((uint64_t)rc != d->nr_pfns) {
        d->nr_out = 0;
        return -EPROTO; /* the rest of the bitmap would be from an earlier harvest */
    }
    return 0;
}

/* Re-mark the pages that this harvest took from another process's log, or that process would never send them: xl
 * migrate restarts the log, and reads it only after its first pass. Nearby clean pages are marked too, which costs
 * little. */
static int remark_ranges(struct xen_domain *d)
{
    const uint64_t *words = d->log.memory;
    uint64_t end = d->nr_pfns - 1; /* Xen rejects a range that includes the last pfn (dm.c, modified_memory()) */

    for (uint64_t i = 0; i * 64 < end; i++) {
        uint64_t first = i * 64, last;

        if (!words[i])
            continue;
        while ((i + 1) * 64 < end && words[i + 1])
            i++;
        last = (i + 1) * 64 < end ? (i + 1) * 64 : end;
        if (d->libs->xendevicemodel_modified_memory(d->libs->devices, (uint16_t)d->domid, first,
                                                    (uint32_t)(last - first)) < 0)
            return -errno;
    }
    return 0;
}

/* Re-mark exactly these pages: the log may be this engine's, and every marked page enlarges the next epoch. */
static int remark_pages(struct xen_domain *d)
{
    const uint64_t *words = d->log.memory;
    uint64_t end = d->nr_pfns - 1;

    for (uint64_t i = 0; i * 64 < end; i++)
        for (uint64_t left = words[i]; left;) {
            uint32_t first = (uint32_t)__builtin_ctzll(left), length = 1;

            while (first + length < 64 && left >> (first + length) & 1)
                length++;
            left &= length == 64 ? 0 : ~(((UINT64_C(1) << length) - 1) << first);
            if (i * 64 + first + length > end)
                length--;
            if (length
                && d->libs->xendevicemodel_modified_memory(d->libs->devices, (uint16_t)d->domid,
                                                           i * 64 + first, length) < 0)
                return -errno;
        }
    return 0;
}

int xen_harvest(void *domain, struct ck_bitmap *bitmap, int flags)
{
    struct xen_domain *d = domain;
    bool clean = flags & CK_HARVEST_CLEAN, final = flags & CK_HARVEST_FINAL;
    int rc;

    if (!d->log_on || bitmap->nr_bits != d->nr_pfns || (final && !d->suspended))
        return -EINVAL;
    /* xl save and xl migrate read the log once more after they have suspended the guest, so do not clear it. */
    if (!final && (clean || d->suspended) && xen_foreign_suspend(d))
        return -EAGAIN;
    rc = read_log(d, clean ? XEN_LOG_CLEAN : XEN_LOG_PEEK, final ? XEN_LOG_MODE_FINAL : 0);
    if (rc)
        return rc;
    ck_bitmap_take(bitmap, d->log.memory, false);
    rc = check_canaries(d);
    if (clean) {
        int back = rc == -ESTALE ? remark_ranges(d) : d->suspicions != d->resolved ? remark_pages(d) : 0;
        int sent = mark_canaries(d);

        rc = back ? back : rc ? rc : sent;
    }
    return rc;
}

void xen_log_resolve(struct xen_domain *d, uint64_t suspicions)
{
    d->resolved = suspicions;
}

int xen_log_check(struct xen_domain *d)
{
    int rc = d->log_on ? read_log(d, XEN_LOG_PEEK, 0) : 0;

    return rc ? rc : check_canaries(d);
}
