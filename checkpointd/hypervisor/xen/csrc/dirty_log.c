/*
 * The dirty log.
 *
 * Xen has one log per domain, and any privileged process may clean, disable or restart it (xl migrate and
 * xl save --live restart it). A bit that another process clears is a page that the replica would never receive.
 *
 * Between this engine's CLEANs the log only grows. So if a page of the previous reading is missing, another process
 * has used the log: a theft. After a CLEAN, a rotating set of canary pages is marked dirty for the same purpose. A
 * theft is hidden only if the guest rewrites all of these pages before the next reading. The canaries alone would not
 * do, because the guest may start to use them while the log is kept.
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
#define CANARIES_MARKED 4u /* at a time; the guest may write to one of them, but hardly to all */
#define BATCH 1024u /* the limit of types() */

/* Is any pfn `first` + n populated now, for the bits n of `mask`? Returns 1, 0 or a negative errno. */
static int any_populated(struct xen_domain *d, uint64_t first, uint64_t mask)
{
    uint64_t words[64];
    uint32_t n = 0;
    int rc;

    for (; mask; mask &= mask - 1)
        words[n++] = first + (uint64_t)__builtin_ctzll(mask);
    rc = n ? xen_types_now(d, words, n) : 0;
    for (uint32_t i = 0; rc == 0 && i < n; i++)
        rc = words[i] >> CK_TYPE_SHIFT == CK_TYPE_NOTAB;
    return rc;
}

static bool is_populated(struct xen_domain *d, uint64_t pfn)
{
    return any_populated(d, pfn, 1) == 1;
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

/* The log may have been cleaned. A theft cannot be detected until canaries are marked, so the log must not be kept. */
static void expect_nothing(struct xen_domain *d)
{
    memset(d->expected, 0, ck_bitmap_words(d->nr_pfns) * sizeof *d->expected);
    d->must_clean = true;
}

/* Mark pages dirty that this harvest found clean. If all candidates are dirty, use the last one. Never mark an
 * unpopulated pfn, which Xen would not log. */
static int mark_canaries(struct xen_domain *d)
{
    uint64_t pfns[CANARIES_MARKED], dirty = 0;
    uint32_t queries = 0, n = 0;
    bool any = false;

    expect_nothing(d);
    d->requests = xen_p2m_requests(d);
    for (uint32_t i = 0; i < d->nr_canaries && queries < CANARY_QUERIES && n < CANARIES_MARKED; i++) {
        uint64_t next = d->canaries[d->next_canary++ % d->nr_canaries];

        if (xen_log_has(d, next)) {
            dirty = next;
            any = true;
        } else if (queries++, is_populated(d, next)) {
            pfns[n++] = next;
        }
    }
    if (n == 0 && any && is_populated(d, dirty))
        pfns[n++] = dirty;
    if (n == 0)
        d->next_canary++; /* shift the window, so that the next harvest ends on another candidate */
    for (uint32_t i = 0; i < n; i++) {
        if (d->libs->xendevicemodel_modified_memory(d->libs->devices, (uint16_t)d->domid, pfns[i], 1)
            < 0)
            return -errno;
        d->expected[pfns[i] / 64] |= UINT64_C(1) << pfns[i] % 64;
        d->must_clean = false;
    }
    return 0;
}

/* Replace `expected` by the log just read. Returns 1 if an expected page is missing but populated, else 0, or a
 * negative errno. Both bitmaps are padded to complete blocks. */
static int update_expected(struct xen_domain *d)
{
    const uint64_t *log = d->log.memory;
    int missing = 0;

    for (uint64_t first = 0; first * 64 < d->nr_pfns; first += CK_BLOCK_WORDS) {
        if (memcmp(d->expected + first, log + first, CK_BLOCK_WORDS * sizeof *log) == 0)
            continue;
        for (uint64_t i = first; i < first + CK_BLOCK_WORDS; i++) {
            if (!missing && (d->expected[i] & ~log[i]))
                missing = any_populated(d, i * 64, d->expected[i] & ~log[i]);
            if (missing < 0)
                return missing;
            d->expected[i] = log[i];
        }
    }
    return missing;
}

/* Check the log just read for a theft. `requests`: xen_p2m_requests() before that reading.
 *
 * Xen may clear the bit of a page that the guest balloons out. So an unpopulated page proves nothing, and a clean one
 * is only suspicious if the guest has released any page since the previous reading; all pages are then copied anyway.
 * (That is checked last, because a release is reported before the guest can repopulate the page.) Returns 0, -ESTALE
 * (another process has used the log), or another negative errno. */
static int check_log(struct xen_domain *d, uint64_t requests)
{
    int missing = update_expected(d);

    if (missing < 0)
        return missing;
    if (missing && xen_p2m_requests(d) == d->requests) {
        d->thefts++;
        return -ESTALE;
    }
    d->suspicions += (uint64_t)missing;
    d->requests = requests;
    return 0;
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

int xen_log_stop(struct xen_domain *d)
{
    int rc = xen_log_check(d);

    if (rc == 0 && d->log_on)
        rc = xen_log_off(d->libs, d->domid);
    d->log_on &= rc != 0;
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
        /* After an allocation failure, Xen refuses to read the log until it is restarted (paging_log_dirty_op(),
         * failed_allocs). Do not restart it here: it may belong to another process by now. */
        return errno == ENOMEM ? -ENOTRECOVERABLE : errno ? -errno : -EIO;
    }
    return (uint64_t)rc == d->nr_pfns ? 0 : -EPROTO; /* the rest of the bitmap would be from an earlier harvest */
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

static void add_viridian_pfns(const struct xen_domain *d, struct ck_bitmap *bitmap)
{
    for (uint32_t i = 0; i < d->nr_viridian_pfns; i++)
        if (d->viridian_pfns[i] < d->nr_pfns)
            ck_bit_set(bitmap, d->viridian_pfns[i]);
}

/* Add the suspended guest's Viridian pages, which Xen writes without logging. Those of the previous checkpoint are
 * added too, because Xen may have written one before the guest disabled it. The addresses are only in the context,
 * which a checkpoint reads after the pages, so it is read once more here. Returns 0, or -EAGAIN: the log is intact. */
static int add_viridian_pages(struct xen_domain *d, struct ck_bitmap *bitmap)
{
    int length = d->libs->xc_domain_hvm_getcontext(d->libs->ctrl, d->domid, d->viridian_context, d->context_bytes);

    if (length < 0)
        return -EAGAIN;
    add_viridian_pfns(d, bitmap);
    d->nr_viridian_pfns = xen_viridian_pages(d->viridian_context, (uint32_t)length, XEN_VCPU_PAGES | XEN_DOMAIN_PAGES,
                                             d->viridian_pfns);
    add_viridian_pfns(d, bitmap);
    return 0;
}

int xen_harvest(void *domain, struct ck_bitmap *bitmap, int flags)
{
    struct xen_domain *d = domain;
    bool final = flags & CK_HARVEST_FINAL, clean = (flags & CK_HARVEST_CLEAN) || (final && d->must_clean);
    uint64_t requests;
    int rc;

    if (!d->log_on || bitmap->nr_bits != d->nr_pfns || (final && !d->suspended))
        return -EINVAL;
    /* xl save and xl migrate read the log once more after they have suspended the guest, so do not clear it. */
    if (!final && (clean || d->suspended) && xen_foreign_suspend(d))
        return -EAGAIN;
    if (d->thefts)
        return -ESTALE; /* the log is the other process's now */
    if (final && d->viridian_context && (rc = add_viridian_pages(d, bitmap)) != 0)
        return rc;
    requests = xen_p2m_requests(d);
    rc = read_log(d, clean ? XEN_LOG_CLEAN : XEN_LOG_PEEK, final ? XEN_LOG_MODE_FINAL : 0);
    if (rc && rc != -EAGAIN && clean)
        expect_nothing(d);
    if (rc)
        return rc;
    ck_bitmap_take(bitmap, d->log.memory, false);
    rc = check_log(d, requests);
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
    uint64_t requests;
    int rc;

    if (!d->log_on)
        return 0;
    if (d->thefts)
        return -ESTALE;
    requests = xen_p2m_requests(d);
    rc = read_log(d, XEN_LOG_PEEK, 0);
    return rc ? rc : check_log(d, requests);
}
