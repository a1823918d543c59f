#include "strict.h"
#include "page_cache.h"

#include <stddef.h>
#include <string.h>

#include "hypervisor.h"
#include "simd.h"

#define AGE_NEW 2u
#define AGE_MAX 3u

#define NONE UINT64_MAX

uint64_t ck_page_cache_size(uint64_t nr_sets)
{
    return nr_sets * CK_PAGE_CACHE_WAYS * (CK_PAGE_SIZE + sizeof(uint64_t) + sizeof(uint8_t) + sizeof(bool));
}

void ck_page_cache_init(struct ck_page_cache *cache, void *memory, uint64_t nr_sets)
{
    uint64_t slots = nr_sets * CK_PAGE_CACHE_WAYS;

    cache->nr_sets = nr_sets;
    cache->pages = memory;
    cache->tags = (uint64_t *)(cache->pages + slots * CK_PAGE_SIZE);
    cache->ages = (uint8_t *)(cache->tags + slots);
    cache->needs_audit = (bool *)(cache->ages + slots);
    cache->audit_cursor = 0;
}

static uint64_t first_of(const struct ck_page_cache *cache, uint64_t pfn)
{
    return pfn % cache->nr_sets * CK_PAGE_CACHE_WAYS;
}

static uint64_t slot_of(const struct ck_page_cache *cache, uint64_t pfn)
{
    uint64_t first = first_of(cache, pfn);

    for (uint64_t slot = first; slot < first + CK_PAGE_CACHE_WAYS; slot++)
        if (cache->tags[slot] == pfn + 1)
            return slot;
    return NONE;
}

uint8_t *ck_page_cache_find(struct ck_page_cache *cache, uint64_t pfn)
{
    uint64_t slot = slot_of(cache, pfn);

    if (slot == NONE)
        return NULL;
    cache->ages[slot] = 0;
    cache->needs_audit[slot] = true;
    return cache->pages + slot * CK_PAGE_SIZE;
}

/* The set has no empty slot. */
static uint64_t oldest(struct ck_page_cache *cache, uint64_t first)
{
    for (;;) {
        for (uint64_t slot = first; slot < first + CK_PAGE_CACHE_WAYS; slot++)
            if (cache->ages[slot] == AGE_MAX)
                return slot;
        for (uint64_t slot = first; slot < first + CK_PAGE_CACHE_WAYS; slot++)
            cache->ages[slot]++;
    }
}

static uint64_t allocate(struct ck_page_cache *cache, uint64_t pfn)
{
    uint64_t first = first_of(cache, pfn), slot;

    for (slot = first; slot < first + CK_PAGE_CACHE_WAYS; slot++)
        if (!cache->tags[slot])
            break;
    if (slot == first + CK_PAGE_CACHE_WAYS)
        slot = oldest(cache, first);
    cache->tags[slot] = pfn + 1;
    cache->ages[slot] = AGE_NEW;
    return slot;
}

void ck_page_cache_store(struct ck_page_cache *cache, uint64_t pfn, const uint8_t *page)
{
    uint64_t slot = slot_of(cache, pfn);

    if (slot == NONE)
        slot = allocate(cache, pfn);
    cache->needs_audit[slot] = false;
    ck_simd->copy_page(cache->pages + slot * CK_PAGE_SIZE, page);
}

uint32_t ck_page_cache_audit(struct ck_page_cache *cache, const struct ck_digest_key *key, uint64_t nr_slots,
                             struct ck_audit *out, uint32_t capacity)
{
    uint32_t count = 0;

    for (; nr_slots > 0 && count < capacity; nr_slots--) {
        uint64_t slot = cache->audit_cursor;

        cache->audit_cursor = (slot + 1) % (cache->nr_sets * CK_PAGE_CACHE_WAYS);
        if (!cache->tags[slot] || !cache->needs_audit[slot])
            continue;
        cache->needs_audit[slot] = false;
        out[count].pfn = cache->tags[slot] - 1;
        ck_digest(key, cache->pages + slot * CK_PAGE_SIZE, CK_PAGE_SIZE, out[count++].digest);
    }
    return count;
}

void ck_page_cache_invalidate(struct ck_page_cache *cache, uint64_t pfn)
{
    uint64_t slot = slot_of(cache, pfn);

    if (slot != NONE)
        cache->tags[slot] = 0;
}

void ck_page_cache_clear(struct ck_page_cache *cache)
{
    memset(cache->tags, 0, cache->nr_sets * CK_PAGE_CACHE_WAYS * sizeof *cache->tags);
}
