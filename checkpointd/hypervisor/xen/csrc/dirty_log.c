/*
 * The dirty log.
 *
 * Xen has one log for each domain, and whoever may call the hypervisor may clean it, end it or begin it anew: a
 * bit that somebody else cleaned is a page that the replica would never get. So after each CLEAN some pages, others
 * each time, are marked dirty on purpose: if the next harvest does not show all of these canaries, the log was in other
 * hands (xl migrate and xl save --live begin it anew), and every page counts as dirty. Several, for the guest may write
 * to one of them after the theft; and what is not noticed at once is taken out of the other's log, epoch by epoch.
 */
#include "strict.h"
#include "domain.h"
#include "p2m.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

/* Canaries live on pages that had memory at the start, one of each MiB, so that whatever the guest keeps writing to,
 * one is found that it has not written to lately. */
#define CANARY_STRIDE 256u
#define CANARY_LOOKS 16u /* pages that Xen is asked about in one harvest, at most: each takes a call */
#define BATCH 1024u /* types() takes no more */

/* Does `pfn` have memory behind it now? */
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

/* Mark pages dirty that this harvest found clean; if the guest writes to all candidates, take the last ones. Never
 * mark a pfn without memory, of which Xen would keep no note. */
static int send_out_canaries(struct xen_domain *d)
{
    uint64_t pfns[XEN_CANARIES_OUT], dirty = 0;
    uint32_t looks = 0, n = 0;
    bool any = false;

    d->nr_out = 0;
    d->requests = xen_p2m_requests(d);
    for (uint32_t i = 0; i < d->nr_canaries && looks < CANARY_LOOKS && n < XEN_CANARIES_OUT; i++) {
        uint64_t next = d->canaries[d->next_canary++ % d->nr_canaries];

        if (xen_log_has(d, next)) {
            dirty = next;
            any = true;
        } else if (looks++, is_populated(d, next) == 1) {
            pfns[n++] = next;
        }
    }
    if (n == 0 && any && is_populated(d, dirty) == 1)
        pfns[n++] = dirty;
    if (n == 0)
        d->next_canary++; /* the next harvest begins, and ends, with another one */
    for (uint32_t i = 0; i < n; i++) {
        if (d->libs->xendevicemodel_modified_memory(d->libs->devices, (uint16_t)d->domid, pfns[i], 1)
            < 0)
            return -errno;
        d->out[d->nr_out++] = pfns[i];
    }
    return 0;
}

/* Did the log that has just been read hold all canaries? A page that the guest gives back becomes clean, and stays so
 * when the guest takes memory there again. So a canary without memory proves nothing, and a clean one leaves a doubt if
 * the guest has given any page back meanwhile. (That is asked last, because it is reported before the guest can take a
 * page again.) Returns 0, -ESTALE (somebody else had the log), or another negative errno. */
static int look_for_canaries(struct xen_domain *d)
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
        d->doubts++;
        return 0;
    }
    d->thefts++;
    return -ESTALE;
}

int xen_log_begin(struct xen_domain *d)
{
    int rc = find_canaries(d);

    if (rc == 0)
        rc = xen_log_enable(d->libs, d->domid);
    if (rc)
        return rc;
    memset(d->log.memory, 0, (d->nr_pfns + 63) / 64 * 8);
    rc = send_out_canaries(d);
    if (rc)
        xen_log_off(d->libs, d->domid); /* else nobody would know that the log is ours */
    d->log_on = rc == 0;
    return rc;
}

/* Read the log into d->log; `operation` is of Xen. 0, -EAGAIN (nothing was changed), or another negative errno: the log
 * is lost. */
static int read_log(struct xen_domain *d, unsigned operation, unsigned mode)
{
    struct xen_log_stats stats;
    long long rc = d->libs->xc_logdirty_control(d->libs->ctrl, d->domid, operation, &d->log,
                                                d->nr_pfns, mode, &stats);

    if (rc < 0) {
        /* Interrupted before it began, or somebody else's operation is half done: nothing was changed. */
        if (errno == EINTR || errno == EAGAIN || errno == EBUSY)
            return -EAGAIN;
        d->thefts += d->log_on && errno == EINVAL; /* somebody has ended it */
        d->nr_out = 0;
        /* Once Xen has had no memory to note a page it reads the log to nobody any more, until it is begun anew
         * (paging_log_dirty_op(), failed_allocs). Not by us: by now it may be somebody else's. */
        return errno == ENOMEM ? -ENOTRECOVERABLE : errno ? -errno : -EIO;
    }
    if ((uint64_t)rc != d->nr_pfns) {
        d->nr_out = 0;
        return -EPROTO; /* the rest of the bitmap would be of an earlier harvest */
    }
    return 0;
}

/* Put the pages back that we have taken out of somebody else's log, or they would never send them: xl migrate begins a
 * log of its own, and reads it only after a first copy. The pages between are marked, too, which costs them little. */
static int put_back(struct xen_domain *d)
{
    const uint64_t *words = d->log.memory;
    uint64_t end = d->nr_pfns - 1; /* up to the last pfn, of which Xen does not hear (dm.c, modified_memory()) */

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

/* Put back just these pages: the log may be ours, and the next epoch would have to hold all that is marked. */
static int put_back_each(struct xen_domain *d)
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

int xen_harvest(void *domain, struct ck_bitmap *bitmap, int mode)
{
    struct xen_domain *d = domain;
    int rc;

    if (!d->log_on || bitmap->nr_bits != d->nr_pfns || (mode == CK_HARVEST_FINAL && !d->suspended))
        return -EINVAL;
    /* xl save and xl migrate read the log once more when the guest has stopped for them: not ours to clear. */
    if (mode == CK_HARVEST_CLEAN && xen_stands_for_others(d))
        return -EAGAIN;
    rc = read_log(d, mode == CK_HARVEST_PEEK ? XEN_LOG_PEEK : XEN_LOG_CLEAN,
                  mode == CK_HARVEST_FINAL ? XEN_LOG_MODE_FINAL : 0);
    if (rc)
        return rc;
    ck_bitmap_take(bitmap, d->log.memory, false);
    rc = look_for_canaries(d);
    if (mode != CK_HARVEST_PEEK) {
        int back = rc == -ESTALE ? put_back(d) : d->doubts != d->settled ? put_back_each(d) : 0;
        int sent = send_out_canaries(d);

        rc = back ? back : rc ? rc : sent;
    }
    return rc;
}

void xen_log_is_ours(struct xen_domain *d, uint64_t doubts)
{
    d->settled = doubts;
}

int xen_log_check(struct xen_domain *d)
{
    int rc = d->log_on ? read_log(d, XEN_LOG_PEEK, 0) : 0;

    return rc ? rc : look_for_canaries(d);
}
