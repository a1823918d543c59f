#include "strict.h"
#include "page_cache.h"

#include <stddef.h>

#include "hypervisor.h"
#include "scatter.h"
#include "simd.h"

#define AGE_NEW 2u
#define AGE_MAX 3u

#define NONE UINT32_MAX

static uint8_t *page_at(const struct ck_page_cache *cache, uint64_t slot) { return cache->pages + slot * CK_PAGE_SIZE; }

uint64_t ck_page_cache_size(uint32_t max_pages, uint64_t nr_pfns)
{
    return max_pages * (CK_PAGE_SIZE + sizeof(struct ck_cache_slot)) + nr_pfns * sizeof(uint32_t);
}

void ck_page_cache_init(struct ck_page_cache *cache, void *memory, uint32_t max_pages)
{
    *cache = (struct ck_page_cache){.pages = memory, .capacity = max_pages};
    cache->slots = (struct ck_cache_slot *)page_at(cache, max_pages);
    cache->index = (uint32_t *)(cache->slots + max_pages);
}

void ck_page_cache_resize(struct ck_page_cache *cache, uint32_t pages)
{
    if (pages < cache->capacity)
        ck_free_private(page_at(cache, pages), (uint64_t)(cache->capacity - pages) * CK_PAGE_SIZE);
    if (pages < cache->used)
        cache->used = pages;
    cache->capacity = pages;
}

static uint32_t slot_of(const struct ck_page_cache *cache, uint64_t pfn)
{
    uint32_t slot = cache->index[pfn];

    return slot < cache->used && cache->slots[slot].tag == pfn + 1 ? slot : NONE;
}

uint8_t *ck_page_cache_find(struct ck_page_cache *cache, uint64_t pfn)
{
    uint32_t slot = slot_of(cache, pfn);

    if (slot == NONE)
        return NULL;
    cache->slots[slot].age = 0;
    cache->slots[slot].needs_audit = true;
    return page_at(cache, slot);
}

/* Return the used slot at a cursor, and advance that. At least one slot is used. */
static uint32_t advance(const struct ck_page_cache *cache, uint32_t *cursor)
{
    if (*cursor >= cache->used)
        *cursor = 0;
    return (*cursor)++;
}

static uint32_t allocate(struct ck_page_cache *cache)
{
    if (cache->used < cache->capacity)
        return cache->used++;
    for (;;) {
        uint32_t slot = advance(cache, &cache->hand);

        if (cache->slots[slot].age == AGE_MAX)
            return slot;
        cache->slots[slot].age++;
    }
}

void ck_page_cache_store(struct ck_page_cache *cache, uint64_t pfn, const uint8_t *page)
{
    uint32_t slot = slot_of(cache, pfn);

    if (slot == NONE) {
        slot = cache->index[pfn] = allocate(cache);
        cache->slots[slot] = (struct ck_cache_slot){.tag = pfn + 1, .age = AGE_NEW};
    }
    cache->slots[slot].needs_audit = false;
    ck_simd->copy_page(page_at(cache, slot), page);
}

uint32_t ck_page_cache_audit(struct ck_page_cache *cache, const struct ck_digest_key *key, uint64_t nr_slots,
                             struct ck_audit *out, uint32_t capacity)
{
    uint32_t count = 0;

    for (; cache->used && nr_slots > 0 && count < capacity; nr_slots--) {
        uint32_t slot = advance(cache, &cache->audit_cursor);

        if (!cache->slots[slot].needs_audit)
            continue;
        cache->slots[slot].needs_audit = false;
        out[count].pfn = cache->slots[slot].tag - 1;
        ck_digest(key, page_at(cache, slot), CK_PAGE_SIZE, out[count++].digest);
    }
    return count;
}

void ck_page_cache_invalidate(struct ck_page_cache *cache, uint64_t pfn)
{
    uint32_t slot = slot_of(cache, pfn);

    if (slot != NONE)
        cache->slots[slot] = (struct ck_cache_slot){.age = AGE_MAX};
}

void ck_page_cache_clear(struct ck_page_cache *cache) { cache->used = 0; }
