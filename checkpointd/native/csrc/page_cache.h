/*
 * The delta cache: recently staged pages, as the replica has them once all staged parts are applied. It has a fixed
 * size and is 8-way set associative. The set is chosen by pfn, so neighbouring pages spread over all sets.
 *
 * Replacement is SRRIP (Jaleel et al., "High performance cache replacement using re-reference interval prediction",
 * ISCA 2010). Each page has an age from 0 to 3: 2 on insertion, 0 after a hit. The first page of age 3 is evicted; if
 * there is none, all pages age until there is. A scan larger than the cache thus evicts its own pages, not hot ones.
 */
#ifndef CHECKPOINTD_PAGE_CACHE_H
#define CHECKPOINTD_PAGE_CACHE_H

#include <stdbool.h>
#include <stdint.h>

#include "arena.h"

#define CK_PAGE_CACHE_WAYS 8u

struct ck_page_cache {
    uint64_t nr_sets;
    uint8_t *pages; /* page aligned */
    uint64_t *tags; /* pfn + 1; 0: empty */
    uint8_t *ages;
    bool *needs_audit;     /* the page was omitted or sent as a delta since it was last sent whole or audited */
    uint64_t audit_cursor; /* a slot */
};

/* Bytes of memory that a cache of `nr_sets` sets needs. */
uint64_t ck_page_cache_size(uint64_t nr_sets);

/* Initialise a cache in zeroed, page aligned memory of ck_page_cache_size() bytes, without touching it. */
void ck_page_cache_init(struct ck_page_cache *cache, void *memory, uint64_t nr_sets);

/* Return the copy of a page that is being staged, and count a hit; NULL on a miss. Thread safe for distinct pfns. */
uint8_t *ck_page_cache_find(struct ck_page_cache *cache, uint64_t pfn);

/* Store a page that is sent whole. This may evict another. End a series of calls with ck_simd->copied(). */
void ck_page_cache_store(struct ck_page_cache *cache, uint64_t pfn, const uint8_t *page);

/* Digest the pages that need an audit in the next `nr_slots` slots, round-robin, until `out` has `capacity` entries.
 * Returns their number. */
uint32_t ck_page_cache_audit(struct ck_page_cache *cache, const struct ck_digest_key *key, uint64_t nr_slots,
                             struct ck_audit *out, uint32_t capacity);

/* Invalidate one page, or all pages. */
void ck_page_cache_invalidate(struct ck_page_cache *cache, uint64_t pfn);
void ck_page_cache_clear(struct ck_page_cache *cache);

#endif
