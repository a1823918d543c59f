/*
 * The delta cache: recently staged pages, as the replica has them once all staged parts are applied. It is fully
 * associative and fills its slots in order, so it can grow and shrink at its end without moving a page.
 *
 * Replacement is a clock with the ages of SRRIP (Jaleel et al., "High performance cache replacement using re-reference
 * interval prediction", ISCA 2010). Each page has an age from 0 to 3: 2 on insertion, 0 after a hit. The hand ages each
 * page that it passes, and evicts the first of age 3. A scan thus evicts its own pages before hot ones.
 */
#ifndef CHECKPOINTD_PAGE_CACHE_H
#define CHECKPOINTD_PAGE_CACHE_H

#include <stdbool.h>
#include <stdint.h>

#include "arena.h"

struct ck_cache_slot {
    uint64_t tag; /* pfn + 1; 0: empty */
    uint8_t age;
    bool needs_audit; /* the page was omitted or sent as a delta since it was last sent whole or audited */
};

struct ck_page_cache {
    uint8_t *pages; /* page aligned */
    struct ck_cache_slot *slots;
    uint32_t *index; /* by pfn: the slot that last had the page. It is valid if that slot is used and has the tag */
    uint32_t capacity, used;     /* slots */
    uint32_t hand, audit_cursor; /* a slot each */
};

/* Bytes of address space for a cache that can grow to `max_pages`. */
uint64_t ck_page_cache_size(uint32_t max_pages, uint64_t nr_pfns);

/* Initialise a cache of `max_pages` in zeroed, page aligned memory of ck_page_cache_size() bytes, without touching it. */
void ck_page_cache_init(struct ck_page_cache *cache, void *memory, uint32_t max_pages);

/* Set the capacity, from 1 to `max_pages`. The pages in the slots beyond it are evicted, and their memory is freed. */
void ck_page_cache_resize(struct ck_page_cache *cache, uint32_t pages);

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
