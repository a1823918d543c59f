/*
 * Remembers the pages that were sent last, as the standby holds them, so that a page sent again can travel
 * as its changes. A cache of fixed size: sets of 8 pages, a page in the set of its pfn, so that neighbours
 * are spread over all sets.
 *
 * Which page of a set makes room: SRRIP (Jaleel et al., "High performance cache replacement using
 * re-reference interval prediction", ISCA 2010). Each page has an age of 0 to 3; one that came once has
 * 2, one that came again 0; the first of age 3 goes, after all have aged until there is one. A sweep
 * over more memory than there is room for thereby drives out itself, and not what is written again and
 * again.
 */
#ifndef CHECKPOINTD_PAGE_CACHE_H
#define CHECKPOINTD_PAGE_CACHE_H

#include <stdint.h>

#define CK_PAGE_CACHE_WAYS 8u

struct ck_page_cache {
    uint64_t nr_sets;
    uint8_t *pages; /* page aligned */
    uint64_t *tags; /* pfn + 1; 0: nothing is here */
    uint8_t *ages;
};

/* Bytes of memory that a history of so many sets needs. */
uint64_t ck_page_cache_size(uint64_t nr_sets);

/* Lay it out over zeroed, page aligned memory of ck_page_cache_size(), none of which is touched. */
void ck_page_cache_init(struct ck_page_cache *history, void *memory, uint64_t nr_sets);

/* The page as the standby holds it; NULL: not known. It counts as used again. */
uint8_t *ck_page_cache_find(struct ck_page_cache *history, uint64_t pfn);

/* Memory for a page that find() does not know; the caller fills it. */
uint8_t *ck_page_cache_add(struct ck_page_cache *history, uint64_t pfn);

/* The standby will hold something else: one page; those of a list of pfn words; all. */
void ck_page_cache_invalidate(struct ck_page_cache *history, uint64_t pfn);
void ck_page_cache_invalidate_words(struct ck_page_cache *history, const uint8_t *words, uint64_t count);
void ck_page_cache_clear(struct ck_page_cache *history);

#endif
