#include "strict.h"
#include "delta.h"

#include <stdbool.h>
#include <stddef.h>
#include <string.h>

#include "hypervisor.h"

#define WORD sizeof(uint64_t)

static bool is_unchanged(void *cache, uint64_t word, const uint8_t *page)
{
    return ck_page_cache_matches(cache, word & CK_PFN_MASK, page);
}

uint64_t ck_delta_drop_unchanged(struct ck_page_cache *cache, struct ck_arena *arena)
{
    return ck_arena_remove(arena, is_unchanged, cache);
}

/* Sample entire cache sets, so that a sampled set is under the same pressure as without sampling. Fibonacci hashing
 * separates neighbours for any `every`, and always includes set 0. */
static bool is_sampled(const struct ck_page_cache *cache, uint64_t pfn, uint32_t every)
{
    return (pfn % cache->nr_sets * UINT64_C(0x9e3779b97f4a7c15) >> 32) % every == 0;
}

/* Encode one page. Returns its encoded size; *changes is set for a delta. */
static uint64_t encode_page(struct ck_page_cache *cache, uint64_t pfn, const uint8_t *page, uint8_t *out, bool *changes)
{
    uint8_t *base = ck_page_cache_find(cache, pfn), scratch[CK_CHANGES_BUFFER];
    uint64_t length;

    *changes = false;
    if (base) {
        length = ck_simd->changes(base, page, out ? out : scratch);
        if (length) {
            *changes = true;
            return length;
        }
    } else {
        base = ck_page_cache_add(cache, pfn);
    }
    ck_simd->copy_page(base, page);
    if (out)
        memcpy(out, page, CK_PAGE_SIZE);
    return CK_PAGE_SIZE;
}

uint64_t ck_delta_encode(struct ck_page_cache *cache, const uint8_t *record, uint32_t every, uint8_t *out,
                         struct ck_delta_result *result)
{
    const uint8_t *words = record + CK_RECORD_HEAD, *page;
    uint8_t *bits = NULL, *to = NULL;
    uint32_t count;
    uint64_t head;

    memcpy(&count, record + 8, sizeof count);
    head = CK_RECORD_HEAD + count * WORD;
    page = record + head;
    *result = (struct ck_delta_result){0};
    if (out) {
        memcpy(out, record, head);
        bits = out + head;
        to = bits + (count + 7) / 8;
        memset(bits, 0, (count + 7) / 8);
    }
    for (uint32_t i = 0; i < count; i++) {
        uint64_t word = ck_word_at(words, i), pfn = word & CK_PFN_MASK, nbytes;
        bool changes;

        if (!ck_word_has_data(word) || !is_sampled(cache, pfn, every)) {
            ck_page_cache_invalidate(cache, pfn);
            page += ck_word_has_data(word) ? CK_PAGE_SIZE : 0;
            continue;
        }
        nbytes = encode_page(cache, pfn, page, to, &changes);
        page += CK_PAGE_SIZE;
        result->seen++;
        result->changes += changes;
        result->nbytes += nbytes;
        if (out) {
            bits[i / 8] |= (uint8_t)(changes << (i % 8));
            to += nbytes;
        }
    }
    ck_simd->copied();
    return out ? (uint64_t)(to - out) : 0;
}

/* The unread part of the body. take() returns NULL if it is too short. */
struct rest {
    const uint8_t *at;
    uint64_t nbytes;
};

static const uint8_t *take(struct rest *rest, uint64_t nbytes)
{
    const uint8_t *at = rest->at;

    if (nbytes > rest->nbytes)
        return NULL;
    rest->at += nbytes;
    rest->nbytes -= nbytes;
    return at;
}

static bool apply(struct rest *rest, uint8_t *page)
{
    const uint8_t *lines = take(rest, WORD);

    if (!lines)
        return false;
    for (uint64_t left = ck_word_at(lines, 0); left; left &= left - 1) {
        uint8_t *line = page + (uint64_t)__builtin_ctzll(left) * CK_LINE;
        const uint8_t *mask = take(rest, 1), *words;

        if (!mask || !(words = take(rest, (uint64_t)__builtin_popcount(*mask) * WORD)))
            return false;
        for (unsigned bits = *mask; bits; bits &= bits - 1) {
            memcpy(line + (unsigned)__builtin_ctz(bits) * WORD, words, WORD);
            words += WORD;
        }
    }
    return true;
}

static const uint8_t *base_page(const struct ck_delta_base *base, uint64_t pfn)
{
    if (base->precopy && ck_bit_test(base->precopied, pfn))
        return base->precopy + pfn * CK_PAGE_SIZE;
    return ck_bit_test(base->populated, pfn) ? base->image + pfn * CK_PAGE_SIZE : NULL;
}

enum ck_fault ck_delta_decode(const struct ck_delta_base *base, uint64_t nr_pfns, const uint8_t *body, uint64_t length,
                              uint8_t *out, uint64_t out_length, uint64_t *at)
{
    struct rest rest = {body, length};
    const uint8_t *head = take(&rest, CK_RECORD_HEAD), *words, *bits;
    enum ck_fault fault;
    uint32_t count;

    *at = 0;
    if (!head)
        return CK_FAULT_SHORT;
    memcpy(&count, head + 8, sizeof count);
    words = take(&rest, count * WORD);
    bits = take(&rest, (count + UINT64_C(7)) / 8);
    if (!words || !bits)
        return CK_FAULT_COUNT;
    fault = ck_head_check(head, out_length, words, nr_pfns, at);
    if (fault != CK_FAULT_NONE)
        return fault;
    memcpy(out, body, CK_RECORD_HEAD + count * WORD);
    out += CK_RECORD_HEAD + count * WORD;
    for (*at = 0; *at < count; ++*at) {
        uint64_t word = ck_word_at(words, *at);
        bool changes = bits[*at / 8] >> (*at % 8) & 1;
        const uint8_t *page;

        if (!ck_word_has_data(word)) {
            if (changes)
                return CK_FAULT_KIND;
            continue;
        }
        page = changes ? base_page(base, word & CK_PFN_MASK) : take(&rest, CK_PAGE_SIZE);
        if (!page)
            return changes ? CK_FAULT_BASE : CK_FAULT_DATA;
        memcpy(out, page, CK_PAGE_SIZE);
        if (changes && !apply(&rest, out))
            return CK_FAULT_DATA;
        out += CK_PAGE_SIZE;
    }
    return rest.nbytes ? CK_FAULT_LENGTH : CK_FAULT_NONE;
}
