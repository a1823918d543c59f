/*
 * The mapping cache: guest memory is mapped in whole extents, once, and kept mapped from epoch to
 * epoch, since mapping costs far more than copying. It is bounded (a mapping may cost the host a
 * page frame a page) and it keeps invariant 8, "a page is never read through a mapping that no
 * longer shows that page", by this order:
 *
 *   1. ck_mappings_refresh() learns which pfns have other frames behind them, and unmaps every
 *      extent that has one, before
 *   2. types() says which pages have anything behind them, before
 *   3. ck_mappings_extent() gives an address, valid until the next call of a function here.
 *
 * While the guest runs its frames may change between 1 and 3: live rounds refresh once more after 3
 * and leave alone any extent that is no longer valid.
 *
 * Not thread safe: the caller serialises. Nothing here allocates after ck_mappings_new().
 */
#ifndef CHECKPOINTD_MAPPINGS_H
#define CHECKPOINTD_MAPPINGS_H

#include <stdbool.h>
#include <stdint.h>

#include "hypervisor.h"

struct ck_extent {
    void *base;     /* NULL: not mapped */
    uint64_t stamp; /* last use, by the cache's clock; 0 if stale, so that it is evicted first */
    uint32_t place; /* in mapped[] */
    bool stale;     /* mapped still, but not to be read: it is unmapped before any other use */
};

struct ck_mappings_stats {
    uint64_t hits, misses, evicted, invalidated; /* extents, since ck_mappings_new() */
    uint64_t mapped_extents, mapped_pages; /* now */
};

struct ck_mappings {
    const struct ck_hypervisor *hypervisor;
    uint64_t nr_pfns;
    uint64_t clock;
    uint32_t budget;          /* extents, at least 1 */
    bool any_stale;           /* else ck_mappings_drop_stale() has nothing to do */
    uint32_t *mapped;         /* numbers of the mapped extents, stats.mapped_extents of them, in no order */
    struct ck_extent *extents;
    struct ck_bitmap changed;   /* got other frames since ck_mappings_take_changed() */
    struct ck_bitmap fresh;     /* scratch of refresh, empty outside of it */
    struct ck_bitmap populated; /* had memory behind them when last staged */
    struct ck_bitmap theirs;    /* the other side may have a page here; at first it may have any */
    struct ck_mappings_stats stats;
    uint64_t allocated;       /* bytes, of this struct and all arrays */
};

/* For `table`, a struct ck_hypervisor that outlives the cache. 0, -EPROTONOSUPPORT (another ABI),
 * -ENOMEM. */
int ck_mappings_new(void *table, uint64_t nr_pfns, uint32_t budget_extents,
                    struct ck_mappings **out);

/* Frees the memory only; unmap first, with ck_mappings_invalidate_all(). NULL is allowed. */
void ck_mappings_free(struct ck_mappings *cache);

/* Where the extent that contains `pfn` is mapped; maps it, evicting others as needed. 0 or negative
 * errno. */
int ck_mappings_extent(struct ck_mappings *cache, uint64_t pfn, const uint8_t **base);

/* Where that extent is mapped, or NULL. A hint: it neither maps the extent nor counts as a use. */
static inline const uint8_t *ck_mappings_peek(const struct ck_mappings *cache, uint64_t pfn)
{
    return cache->extents[pfn >> CK_EXTENT_SHIFT].base;
}

/* Is the extent of `pfn` mapped, so that ck_mappings_extent() need not unmap another one? */
static inline bool ck_mappings_ready(const struct ck_mappings *cache, uint64_t pfn)
{
    const struct ck_extent *extent = &cache->extents[pfn >> CK_EXTENT_SHIFT];

    return extent->base && !extent->stale;
}

/* Ask which pfns have other frames now, make their extents stale, and remember the pfns in `changed`.
 * Returns how many, or a negative errno. After any error except -EAGAIN every extent is stale and every pfn
 * in `changed`. */
int64_t ck_mappings_detect_changes(struct ck_mappings *cache);

/* Unmap what is stale. Not while the guest stands still, because that takes seconds for a large guest; but
 * before ck_mappings_detect_changes() is called again, because frames that the guest gave up count as its own while
 * we map them. 0, or the first error; an extent that cannot be unmapped stays stale. */
int ck_mappings_drop_stale(struct ck_mappings *cache);

/* Learn, then drop. */
int64_t ck_mappings_refresh(struct ck_mappings *cache);

/* OR what changed into the dirty set and forget it here. */
void ck_mappings_take_changed(struct ck_mappings *cache, struct ck_bitmap *pending);

/* The other side has only the pages whose digest is not zero (CK_DIGEST_SIZE bytes a pfn), or with NULL none.
 * A hole is not sent for a page that it never had: most of a PVH guest's p2m is holes. */
void ck_mappings_set_replica(struct ck_mappings *cache, const uint8_t *digests);

/* Another secondary has taken the place of the last one, and may have any page. */
void ck_mappings_reset_replica(struct ck_mappings *cache);

/* Unmap everything. 0, or the first error; what could not be unmapped stays stale. */
int ck_mappings_invalidate_all(struct ck_mappings *cache);

#endif
