#include "strict.h"
#include "delta.h"

#include <stdbool.h>
#include <stddef.h>
#include <string.h>

#include "arena.h"

#define WORD sizeof(uint64_t)

struct __attribute__((packed)) head {
    uint64_t pfn;
    uint32_t base_sum;
    uint64_t lines;
};

uint32_t ck_delta_size(const struct ck_changes *changes, uint32_t nr_words)
{
    return (uint32_t)(sizeof(struct head) + nr_words * WORD) + (uint32_t)__builtin_popcountll(changes->lines);
}

void ck_delta_encode(const struct ck_digest_key *key, uint64_t pfn, const struct ck_changes *changes,
                     const uint8_t *page, uint8_t *cached, uint8_t *out)
{
    const volatile uint64_t *now = (const volatile uint64_t *)page;
    uint64_t *was = (uint64_t *)cached, sum = 0;
    uint8_t *to = out + sizeof(struct head);
    struct head head = {.pfn = pfn, .lines = changes->lines};

    for (uint64_t lines = changes->lines; lines; lines &= lines - 1) {
        unsigned line = (unsigned)__builtin_ctzll(lines);

        *to++ = changes->words[line];
        for (unsigned words = changes->words[line]; words; words &= words - 1, to += WORD) {
            unsigned i = line * (unsigned)(CK_LINE / WORD) + (unsigned)__builtin_ctz(words);

            sum += ck_word_sum(key, i, was[i]);
            was[i] = now[i];
            memcpy(to, &was[i], WORD);
        }
    }
    head.base_sum = (uint32_t)(sum ^ sum >> 32);
    memcpy(out, &head, sizeof head);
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
