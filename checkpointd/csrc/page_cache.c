#include "strict.h"
#include "page_cache.h"

#include <stddef.h>
#include <string.h>

#include "hypervisor.h"
#include "scatter.h"

#define AGE_NEW 2u
#define AGE_MAX 3u

#define NONE UINT64_MAX

uint64_t ck_page_cache_size(uint64_t nr_sets)
{
    return nr_sets * CK_PAGE_CACHE_WAYS * (CK_PAGE_SIZE + sizeof(uint64_t) + 1);
}

void ck_page_cache_init(struct ck_page_cache *h, void *memory, uint64_t nr_sets)
{
    uint64_t slots = nr_sets * CK_PAGE_CACHE_WAYS;

    h->nr_sets = nr_sets;
    h->pages = memory;
    h->tags = (uint64_t *)(h->pages + slots * CK_PAGE_SIZE);
    h->ages = (uint8_t *)(h->tags + slots);
}

static uint64_t first_of(const struct ck_page_cache *h, uint64_t pfn)
{
    return pfn % h->nr_sets * CK_PAGE_CACHE_WAYS;
}

static uint64_t slot_of(const struct ck_page_cache *h, uint64_t pfn)
{
    uint64_t first = first_of(h, pfn);

    for (uint64_t slot = first; slot < first + CK_PAGE_CACHE_WAYS; slot++)
        if (h->tags[slot] == pfn + 1)
            return slot;
    return NONE;
}

uint8_t *ck_page_cache_find(struct ck_page_cache *h, uint64_t pfn)
{
    uint64_t slot = slot_of(h, pfn);

    if (slot == NONE)
        return NULL;
    h->ages[slot] = 0;
    return h->pages + slot * CK_PAGE_SIZE;
}

/* The set has no empty slot. */
static uint64_t oldest(struct ck_page_cache *h, uint64_t first)
{
    for (;;) {
        for (uint64_t slot = first; slot < first + CK_PAGE_CACHE_WAYS; slot++)
            if (h->ages[slot] == AGE_MAX)
                return slot;
        for (uint64_t slot = first; slot < first + CK_PAGE_CACHE_WAYS; slot++)
            h->ages[slot]++;
    }
}

uint8_t *ck_page_cache_add(struct ck_page_cache *h, uint64_t pfn)
{
    uint64_t first = first_of(h, pfn), slot;

    for (slot = first; slot < first + CK_PAGE_CACHE_WAYS; slot++)
        if (!h->tags[slot])
            break;
    if (slot == first + CK_PAGE_CACHE_WAYS)
        slot = oldest(h, first);
    h->tags[slot] = pfn + 1;
    h->ages[slot] = AGE_NEW;
    return h->pages + slot * CK_PAGE_SIZE;
}

void ck_page_cache_invalidate(struct ck_page_cache *h, uint64_t pfn)
{
    uint64_t slot = slot_of(h, pfn);

    if (slot != NONE)
        h->tags[slot] = 0;
}

void ck_page_cache_invalidate_words(struct ck_page_cache *h, const uint8_t *words, uint64_t count)
{
    for (uint64_t i = 0; i < count; i++)
        ck_page_cache_invalidate(h, ck_word_at(words, i) & CK_PFN_MASK);
}

void ck_page_cache_clear(struct ck_page_cache *h)
{
    memset(h->tags, 0, h->nr_sets * CK_PAGE_CACHE_WAYS * sizeof *h->tags);
}
