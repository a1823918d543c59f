#include "strict.h"
#include "p2m.h"

#include <errno.h>
#include <string.h>
#include <sys/mman.h>

#include "domain.h"
#include "invalidation.h"

/* Xen's limit per call (XEN_DOMCTL_getpageframeinfo3). */
#define TYPES_MAX 1024u

struct xen_p2m {
    struct xen_libs *libs;
    uint32_t domid;
    uint64_t nr_pfns, words;
    uint64_t tot_pages; /* the domain's frame count at the last call; 0: no call yet */
    bool ignore_changes;
    bool settling;      /* pages left the p2m, and may have stayed mapped until this call */
    bool seen;          /* types() or map() detected an unreported change */
    uint64_t *hole;     /* bitmap: pfns known to be unpopulated */
    uint64_t *present;  /* bitmap: pfns known to be populated; in neither bitmap: unknown */
    struct ck_bitmap assumed; /* pfns whose type a checkpoint assumed without querying Xen */
    size_t assumed_bytes;
    size_t allocated;   /* bytes */
};

static bool bit(const uint64_t *bitmap, uint64_t pfn)
{
    return __atomic_load_n(&bitmap[pfn / 64], __ATOMIC_RELAXED) >> pfn % 64 & 1;
}

static void put_bit(uint64_t *bitmap, uint64_t pfn, bool value)
{
    uint64_t mask = 1ull << pfn % 64;

    /* One thread writes; the invalidation thread reads concurrently. */
    __atomic_store_n(&bitmap[pfn / 64], value ? bitmap[pfn / 64] | mask : bitmap[pfn / 64] & ~mask,
                     __ATOMIC_RELAXED);
}

/* Is the pfn a known hole? A frame added without a request changes tot_pages, and is reported that way. */
static bool is_hole(const void *context, uint64_t pfn)
{
    const struct xen_p2m *p2m = context;

    return pfn < p2m->nr_pfns && bit(p2m->hole, pfn);
}

static struct xen_p2m *new(const struct xen_domain *domain, bool ignore_changes)
{
    uint64_t words = (domain->nr_pfns + 63) / 64, blocks = ck_bitmap_blocks(domain->nr_pfns);
    size_t assumed = (blocks * CK_BLOCK_WORDS + ck_bitmap_words(blocks)) * sizeof(uint64_t);
    size_t size = sizeof(struct xen_p2m) + 2 * words * sizeof(uint64_t) + assumed;
    /* Zeroed and prefaulted, so that a checkpoint takes no page faults here. */
    struct xen_p2m *p2m = mmap(NULL, size, PROT_READ | PROT_WRITE,
                               MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);

    if (p2m == MAP_FAILED)
        return NULL;
    p2m->libs = domain->libs;
    p2m->domid = domain->domid;
    p2m->nr_pfns = domain->nr_pfns;
    p2m->words = words;
    p2m->ignore_changes = ignore_changes;
    p2m->hole = (uint64_t *)(p2m + 1);
    p2m->present = p2m->hole + words;
    p2m->assumed.nr_bits = p2m->nr_pfns;
    p2m->assumed.words = p2m->present + words;
    p2m->assumed.blocks = p2m->assumed.words + blocks * CK_BLOCK_WORDS;
    p2m->assumed_bytes = assumed;
    p2m->allocated = size;
    return p2m;
}

int xen_p2m_init(struct xen_domain *domain, bool ignore_changes, uint16_t *server)
{
    struct xen_dominfo info;
    int rc = xen_domain_state(domain->libs, domain->domid, &info);

    if (rc)
        return rc;
    domain->p2m = new(domain, ignore_changes);
    if (!domain->p2m)
        return -ENOMEM;
    rc = xen_invalidation_create(domain->libs, domain->domid, info.max_vcpu_id + 1, is_hole,
                                 domain->p2m, server, &domain->invalidation);
    if (rc)
        xen_p2m_destroy(domain);
    return rc;
}

int xen_p2m_watch(struct xen_domain *domain)
{
    return xen_invalidation_enable(domain->invalidation);
}

int xen_p2m_destroy(struct xen_domain *domain)
{
    int rc = xen_invalidation_close(domain->invalidation);

    if (domain->p2m)
        munmap(domain->p2m, domain->p2m->allocated);
    domain->invalidation = NULL;
    domain->p2m = NULL;
    return rc;
}

uint64_t xen_p2m_requests(const struct xen_domain *domain)
{
    return xen_invalidation_answered(domain->invalidation);
}

/* ------------------------------------------------------------ types */

static int query_types(struct xen_p2m *p2m, unsigned long *pfns, uint32_t count)
{
    if (p2m->libs->xc_get_pfn_type_batch(p2m->libs->ctrl, p2m->domid, count, pfns) == 0)
        return 0;
    return errno ? -errno : -EIO;
}

/* Record Xen's type for `pfn`, and return its word. */
static uint64_t record_type(struct xen_p2m *p2m, uint64_t pfn, unsigned long answer)
{
    uint64_t type = answer >> XEN_TYPE_SHIFT & 0xf;
    bool present = type == CK_TYPE_NOTAB;

    if (bit(present ? p2m->hole : p2m->present, pfn)) /* the opposite was recorded, and no change was reported */
        p2m->seen = true;
    put_bit(p2m->hole, pfn, type == CK_TYPE_XTAB);
    put_bit(p2m->present, pfn, present);
    return type << CK_TYPE_SHIFT | pfn;
}

/* Query Xen for the `n` pfns at `asked`, and store their words in words[where[i]]. 0 or a negative errno. */
static int query_and_record(struct xen_p2m *p2m, uint64_t *words, const uint16_t *where,
                            unsigned long *asked, uint32_t n)
{
    int rc = n ? query_types(p2m, asked, n) : 0;

    for (uint32_t i = 0; rc == 0 && i < n; i++)
        words[where[i]] = record_type(p2m, words[where[i]], asked[i]);
    return rc;
}

/* `trust`: skip the query for pages that are known to be present and that are in the dirty log. Other pages are
 * still queried, because one may have a memory error that the guest has survived. Such an error is not reported, and
 * Xen crashes the guest if that page is read again. */
static int answer(struct xen_domain *domain, uint64_t *pfns, uint32_t count, bool trust)
{
    struct xen_p2m *p2m = domain->p2m;
    unsigned long asked[TYPES_MAX];
    uint16_t where[TYPES_MAX];
    uint32_t n = 0;

    if (count > TYPES_MAX)
        return -E2BIG;
    for (uint32_t i = 0; i < count; i++) {
        if (pfns[i] >= p2m->nr_pfns)
            return -EINVAL;
        if (bit(p2m->hole, pfns[i])) {
            /* A dirty hole is a Xen page, such as the grant table, or memory that was added without a report. */
            if (xen_log_has(domain, pfns[i]))
                ck_bit_set(&p2m->assumed, pfns[i]);
            pfns[i] |= CK_TYPE_XTAB << CK_TYPE_SHIFT;
        } else if (trust && bit(p2m->present, pfns[i]) && xen_log_has(domain, pfns[i])) {
            ck_bit_set(&p2m->assumed, pfns[i]); /* and CK_TYPE_NOTAB is 0 */
        } else {
            where[n] = (uint16_t)i;
            asked[n++] = pfns[i];
        }
    }
    return query_and_record(p2m, pfns, where, asked, n);
}

int xen_types(void *context, uint64_t *pfns, uint32_t count)
{
    struct xen_domain *domain = context;

    return answer(domain, pfns, count, domain->suspended);
}

int xen_types_now(struct xen_domain *domain, uint64_t *pfns, uint32_t count)
{
    return answer(domain, pfns, count, false);
}

/* Query Xen for these assumed pfns. If that fails, they are assumed again. */
static void verify_batch(struct xen_p2m *p2m, const uint64_t *pfns, uint32_t n)
{
    unsigned long asked[TYPES_MAX];
    int rc;

    for (uint32_t i = 0; i < n; i++)
        asked[i] = pfns[i];
    rc = query_types(p2m, asked, n);
    for (uint32_t i = 0; i < n; i++)
        if (rc)
            ck_bit_set(&p2m->assumed, pfns[i]);
        else
            record_type(p2m, pfns[i], asked[i]);
}

/* Verify the types that a checkpoint assumed, in few hypercalls. Failed queries are retried by the next call. */
static void verify_assumed(struct xen_domain *domain)
{
    struct ck_bitmap *assumed = &domain->p2m->assumed;
    uint64_t pfns[TYPES_MAX];
    uint32_t n = 0;

    for (uint64_t block = 0; block < ck_bitmap_blocks(assumed->nr_bits); block++) {
        uint64_t *any = &assumed->blocks[block / 64], mask = UINT64_C(1) << block % 64;

        if (*any == 0)
            block |= 63; /* skip 64 empty blocks: a full sync calls this for every extent */
        if (!(*any & mask))
            continue;
        *any &= ~mask;
        for (uint64_t i = block * CK_BLOCK_WORDS; i < (block + 1) * CK_BLOCK_WORDS; i++) {
            for (uint64_t *word = &assumed->words[i]; *word; *word &= *word - 1)
                pfns[n++] = i * 64 + (uint64_t)__builtin_ctzll(*word);
            if (n + 64 > TYPES_MAX) {
                verify_batch(domain->p2m, pfns, n);
                n = 0;
            }
        }
    }
    if (n)
        verify_batch(domain->p2m, pfns, n);
}

/* ------------------------------------------------------------ changes */

static int64_t invalidate_all(struct xen_p2m *p2m, struct ck_bitmap *bitmap)
{
    memset(p2m->hole, 0, p2m->words * sizeof(uint64_t));
    memset(p2m->present, 0, p2m->words * sizeof(uint64_t));
    memset(p2m->assumed.words, 0, p2m->assumed_bytes);
    ck_bitmap_fill(bitmap);
    return (int64_t)p2m->nr_pfns;
}

int64_t xen_p2m_changes(void *context, struct ck_bitmap *bitmap)
{
    struct xen_domain *domain = context;
    struct xen_p2m *p2m = domain->p2m;
    struct xen_dominfo info;
    uint64_t now = 0;
    int raised, rc;
    bool changed;

    if (!p2m) {
        xen_drain_watches(domain);
        return 0;
    }
    if (bitmap->nr_bits != p2m->nr_pfns)
        return -EINVAL;
    if (!(domain->suspended && domain->checkpoint_starts)) { /* this would prolong the pause */
        xen_drain_watches(domain);
        verify_assumed(domain);
    }
    domain->checkpoint_starts = false;
    changed = p2m->seen || p2m->settling || domain->grown;
    p2m->seen = true; /* until it is reported: if this call fails, the next one reports it */
    raised = xen_invalidation_take(domain->invalidation);
    if (raised < 0)
        return raised;
    rc = xen_domain_state(p2m->libs, p2m->domid, &info);
    if (rc)
        return rc == -ESRCH ? -ESHUTDOWN : rc;

    changed = changed || raised || info.tot_pages != p2m->tot_pages;
    if (changed && !p2m->ignore_changes) {
        rc = xen_nr_pfns(p2m->libs, p2m->domid, &now);
        if (rc == 0 && now > p2m->nr_pfns) {
            domain->grown = true;
            rc = -ERANGE;
        }
        if (rc)
            return rc;
    }
    p2m->settling = raised;
    p2m->seen = false;
    p2m->tot_pages = info.tot_pages;
    if (!changed || p2m->ignore_changes)
        return 0;
    domain->must_clean = true;
    domain->p2m_generation++;
    return invalidate_all(p2m, bitmap);
}

/* ------------------------------------------------------------ mappings */

/* privcmd maps what it can, and reports the pages that failed. If types() has just found such a page populated, it was
 * removed since, before its vCPU could send the request. The next p2m_changes() must report that; the pre-copy
 * iteration that mapped the extent copies nothing before that call. A suspended guest's p2m does not change. */
static int check_pages(struct xen_domain *domain, uint64_t first_pfn, uint32_t count,
                       const int *errors)
{
    struct xen_p2m *p2m = domain->p2m;

    for (uint32_t i = 0; i < count; i++) {
        if (errors[i] == 0 || !bit(p2m->present, first_pfn + i))
            continue;
        p2m->seen = true;
        if (domain->suspended)
            return -EIO;
    }
    return 0;
}

int xen_map(void *context, uint64_t first_pfn, uint32_t count, void **base)
{
    struct xen_domain *domain = context;
    struct xen_p2m *p2m = domain->p2m;
    unsigned long pfns[CK_EXTENT_PAGES];
    int errors[CK_EXTENT_PAGES];
    void *mapped;
    int rc;

    if (count == 0 || count > CK_EXTENT_PAGES || first_pfn > p2m->nr_pfns
        || count > p2m->nr_pfns - first_pfn)
        return -EINVAL;
    for (uint32_t i = 0; i < count; i++)
        pfns[i] = first_pfn + i;
    mapped = p2m->libs->xenforeignmemory_map(p2m->libs->memory, p2m->domid, PROT_READ, count, pfns,
                                             errors);
    if (!mapped) {
        /* ENOMEM: out of mappings (vm.max_map_count), or of page frames to map over (a PVH dom0). */
        if (errno == ENOMEM)
            return -ENOSPC;
        return errno ? -errno : -EIO;
    }
    rc = check_pages(domain, first_pfn, count, errors);
    if (rc) {
        p2m->libs->xenforeignmemory_unmap(p2m->libs->memory, mapped, count);
        return rc;
    }
    *base = mapped;
    return 0;
}

int xen_unmap(void *context, void *base, uint32_t count)
{
    struct xen_libs *libs = ((struct xen_domain *)context)->libs;

    if (libs->xenforeignmemory_unmap(libs->memory, base, count) == 0)
        return 0;
    return errno ? -errno : -EIO;
}
