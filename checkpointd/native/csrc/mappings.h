/*
 * The mapping cache keeps extents of guest memory mapped across epochs, because mapping costs far more than copying.
 * Its size is bounded, because a mapping may cost the host one page frame per page. The following order preserves
 * invariant 8, "a page is never read through a mapping that no longer shows that page":
 *
 *   1. ck_mappings_refresh() finds the pfns whose frames have changed, and unmaps their extents.
 *   2. types() reports which pages are populated.
 *   3. ck_mappings_extent() returns an address, valid until the next call of a function in this file.
 *
 * The frames of a running guest may change between 1 and 3. Pre-copy therefore refreshes again after 3, and skips
 * extents that have become invalid.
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
    uint32_t index; /* index in mapped[] */
    bool stale;     /* still mapped, but must not be read; it is unmapped before any other use */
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
    struct ck_bitmap changed;   /* pfns whose frames have changed since ck_mappings_take_changed() */
    struct ck_bitmap fresh;     /* scratch space of ck_mappings_detect_changes(), otherwise empty */
    struct ck_bitmap populated; /* pfns that were populated when last staged */
    struct ck_bitmap in_replica;    /* pfns for which the replica may have a page; initially all */
    struct ck_mappings_stats stats;
    uint64_t allocated;       /* bytes, of this struct and all arrays */
};

/* For `table`, a struct ck_hypervisor that outlives the cache. 0, -EPROTONOSUPPORT (another ABI),
 * -ENOMEM. */
int ck_mappings_new(void *table, uint64_t nr_pfns, uint32_t budget_extents, struct ck_mappings **out);

/* Frees the memory only; unmap first, with ck_mappings_invalidate_all(). NULL is allowed. */
void ck_mappings_free(struct ck_mappings *cache);

/* Get the address of the extent that contains `pfn`. Maps it, evicting others as needed. 0 or a negative errno. */
int ck_mappings_extent(struct ck_mappings *cache, uint64_t pfn, const uint8_t **base);

/* Return the address of that extent, or NULL. Neither maps the extent nor counts as a use. */
static inline const uint8_t *ck_mappings_peek(const struct ck_mappings *cache, uint64_t pfn)
{
    return cache->extents[pfn >> CK_EXTENT_SHIFT].base;
}

/* Return whether the extent of `pfn` is mapped and valid, so that ck_mappings_extent() evicts nothing. */
static inline bool ck_mappings_ready(const struct ck_mappings *cache, uint64_t pfn)
{
    const struct ck_extent *extent = &cache->extents[pfn >> CK_EXTENT_SHIFT];

    return extent->base && !extent->stale;
}

/* Query the pfns whose frames have changed, mark their extents stale, and add the pfns to `changed`. Returns their
 * number, or a negative errno. After any error except -EAGAIN, all extents are stale and all pfns are in `changed`. */
int64_t ck_mappings_detect_changes(struct ck_mappings *cache);

/* Unmap the stale extents. Do not call this during a pause: it takes seconds for a large guest. Call it before the next
 * ck_mappings_detect_changes(), because frames that the guest has released are accounted to it while they are mapped.
 * Returns 0 or the first error; an extent that cannot be unmapped stays stale. */
int ck_mappings_drop_stale(struct ck_mappings *cache);

/* ck_mappings_detect_changes(), then ck_mappings_drop_stale(). */
int64_t ck_mappings_refresh(struct ck_mappings *cache);

/* Move `changed` into the dirty set. */
void ck_mappings_take_changed(struct ck_mappings *cache, struct ck_bitmap *pending);

/* Record that the replica has only the pages with a non-zero digest (CK_DIGEST_SIZE bytes per pfn); NULL: none. Holes
 * are then sent only for those pages. Most of a PVH guest's p2m is holes. */
void ck_mappings_set_replica(struct ck_mappings *cache, const uint8_t *digests);

/* Record that the replica may have any page, because the secondary has changed. */
void ck_mappings_reset_replica(struct ck_mappings *cache);

/* Unmap everything. 0, or the first error; what could not be unmapped stays stale. */
int ck_mappings_invalidate_all(struct ck_mappings *cache);

#endif
