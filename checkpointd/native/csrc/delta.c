#include "strict.h"
#include "delta.h"

#include <string.h>

#define WORD sizeof(uint64_t)

uint32_t ck_delta_size(const struct ck_changes *changes, uint32_t nr_words)
{
    return (uint32_t)(sizeof(struct ck_delta_head) + nr_words * WORD) + (uint32_t)__builtin_popcountll(changes->lines);
}

void ck_delta_encode(const struct ck_digest_key *key, uint64_t pfn, const struct ck_changes *changes,
                     const uint8_t *page, uint8_t *cached, uint8_t *out)
{
    const volatile uint64_t *now = (const volatile uint64_t *)page;
    uint64_t *was = (uint64_t *)cached, sum = 0;
    uint8_t *to = out + sizeof(struct ck_delta_head);
    struct ck_delta_head head = {.pfn = pfn, .lines = changes->lines};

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

void ck_xor(uint8_t *data, const uint8_t *other, uint64_t length)
{
    for (uint64_t i = 0; i < length; i++)
        data[i] ^= other[i];
}
