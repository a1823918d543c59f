/*
 * A cache of recently sent pages, as the secondary holds them, for delta encoding. It has a fixed size and is 8-way set
 * associative. The set is chosen by pfn, so neighbouring pages spread over all sets.
 *
 * Replacement is SRRIP (Jaleel et al., "High performance cache replacement using re-reference interval prediction",
 * ISCA 2010). Each page has an age from 0 to 3: 2 on insertion, 0 after a hit. The first page of age 3 is evicted; if
 * there is none, all pages age until there is. A scan larger than the cache thus evicts its own pages, not hot ones.
 */
#ifndef CHECKPOINTD_PAGE_CACHE_H
#define CHECKPOINTD_PAGE_CACHE_H

#include <stdbool.h>
#include <stdint.h>

#define CK_PAGE_CACHE_WAYS 8u

struct ck_page_cache {
    uint64_t nr_sets;
    uint8_t *pages; /* page aligned */
    uint64_t *tags; /* pfn + 1; 0: empty */
    uint8_t *ages;
    bool *verified; /* sent since ck_page_cache_expire(), so a digest has shown that the replica has this content */
};

/* Bytes of memory that a cache of `nr_sets` sets needs. */
uint64_t ck_page_cache_size(uint64_t nr_sets);

/* Initialise a cache in zeroed, page aligned memory of ck_page_cache_size() bytes, without touching it. */
void ck_page_cache_init(struct ck_page_cache *cache, void *memory, uint64_t nr_sets);

/* Return whether `page` equals a verified entry, and so need not be sent. That counts as a hit. */
bool ck_page_cache_matches(struct ck_page_cache *cache, uint64_t pfn, const uint8_t *page);

/* Mark all entries as not verified. They remain the base of deltas. */
void ck_page_cache_expire(struct ck_page_cache *cache);

/* Return the entry of a page that is being sent, and count a hit; NULL on a miss. */
uint8_t *ck_page_cache_find(struct ck_page_cache *cache, uint64_t pfn);

/* Allocate an entry for a page that is being sent, and is not cached. The caller fills it. */
uint8_t *ck_page_cache_add(struct ck_page_cache *cache, uint64_t pfn);

/* Invalidate one page, the pages of a list of pfn words, or all pages. */
void ck_page_cache_invalidate(struct ck_page_cache *cache, uint64_t pfn);
void ck_page_cache_invalidate_words(struct ck_page_cache *cache, const uint8_t *words, uint64_t count);
void ck_page_cache_clear(struct ck_page_cache *cache);

#endif
