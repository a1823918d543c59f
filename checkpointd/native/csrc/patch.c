#include "strict.h"
#include "patch.h"

#include <string.h>

#include "delta.h"
#include "hypervisor.h"

#define WORD 8u       /* bytes */
#define LINE_WORDS 8u /* the bits of a line's mask */

static const uint8_t zeros[CK_PAGE_SIZE] = {0};

/* Read the head at `*next`, and advance past it. */
static struct ck_delta_head read_head(const uint8_t **next)
{
    struct ck_delta_head head;

    memcpy(&head, *next, sizeof head);
    *next += sizeof head;
    return head;
}

/* The bytes of a line with this mask, which they include. */
static unsigned line_size(uint8_t mask)
{
    return 1 + WORD * (unsigned)__builtin_popcount(mask);
}

/* The index in its page of the lowest word of `mask`, in the lowest line of `lines`. */
static unsigned first_word(uint64_t lines, unsigned mask)
{
    return (unsigned)__builtin_ctzll(lines) * LINE_WORDS + (unsigned)__builtin_ctz(mask);
}

static const struct ck_layer *layer_of(const struct ck_layer *layers, unsigned nr_layers, uint64_t pfn)
{
    for (unsigned i = 0; i < nr_layers; i++)
        if (ck_bit_test(layers[i].pfns, pfn))
            return &layers[i];
    return NULL;
}

static const uint8_t *page_of(const struct ck_layer *layer, uint64_t pfn)
{
    return layer->image ? layer->image + pfn * CK_PAGE_SIZE : zeros;
}

enum ck_fault ck_deltas_check(const uint8_t *deltas, uint64_t length, uint64_t nr_pfns, uint64_t *at)
{
    const uint8_t *next = deltas, *end = deltas + length;

    for (*at = 0; next < end; ++*at) {
        struct ck_delta_head head;

        if ((size_t)(end - next) < sizeof head)
            return CK_FAULT_TRUNCATED;
        head = read_head(&next);
        if (head.pfn >= nr_pfns)
            return CK_FAULT_PFN;
        if (!head.lines)
            return CK_FAULT_MASK;
        for (uint64_t lines = head.lines; lines; lines &= lines - 1) {
            if (next == end || (size_t)(end - next) < line_size(*next))
                return CK_FAULT_TRUNCATED;
            if (!*next)
                return CK_FAULT_MASK;
            next += line_size(*next);
        }
    }
    return CK_FAULT_NONE;
}

uint64_t ck_deltas_list(const uint8_t *deltas, uint64_t length, uint64_t *pfns, uint64_t *count)
{
    const uint8_t *next = deltas;
    uint64_t max = *count;

    for (*count = 0; *count < max && next < deltas + length; ++*count) {
        struct ck_delta_head head = read_head(&next);

        pfns[*count] = head.pfn;
        for (uint64_t lines = head.lines; lines; lines &= lines - 1)
            next += line_size(*next);
    }
    return (uint64_t)(next - deltas);
}

int64_t ck_deltas_verify(const struct ck_layer *layers, unsigned nr_layers, const struct ck_digest_key *key,
                         const uint8_t *deltas, uint64_t length)
{
    for (const uint8_t *next = deltas; next < deltas + length;) {
        struct ck_delta_head head = read_head(&next);
        const struct ck_layer *layer = layer_of(layers, nr_layers, head.pfn);
        const uint8_t *page;
        uint64_t sum = 0;

        if (!layer)
            return (int64_t)head.pfn;
        page = page_of(layer, head.pfn);
        for (uint64_t lines = head.lines; lines; lines &= lines - 1)
            for (unsigned mask = *next++; mask; mask &= mask - 1, next += WORD) {
                unsigned index = first_word(lines, mask);

                sum += ck_word_sum(key, index, ck_word_at(page, index));
            }
        if ((uint32_t)(sum ^ sum >> 32) != head.base_sum)
            return (int64_t)head.pfn;
    }
    return -1;
}

/* Apply the lines at `next`, and return their end. */
static const uint8_t *patch_page(uint8_t *page, struct ck_checksums *checksums, struct ck_delta_head head,
                                 const uint8_t *next)
{
    uint64_t difference = 0;

    for (uint64_t lines = head.lines; lines; lines &= lines - 1)
        for (unsigned mask = *next++; mask; mask &= mask - 1, next += WORD) {
            unsigned index = first_word(lines, mask);

            if (checksums)
                difference += ck_word_sum(checksums->key, index, ck_word_at(next, 0))
                              - ck_word_sum(checksums->key, index, ck_word_at(page, index));
            memcpy(page + index * WORD, next, WORD);
        }
    if (checksums)
        checksums->sums[head.pfn] += difference;
    return next;
}

void ck_patch(uint8_t *image, struct ck_checksums *checksums, const uint8_t *deltas, uint64_t length)
{
    for (const uint8_t *next = deltas; next < deltas + length;) {
        struct ck_delta_head head = read_head(&next);

        next = patch_page(image + head.pfn * CK_PAGE_SIZE, checksums, head, next);
    }
}

int64_t ck_patch_copies(const struct ck_layer *layers, unsigned nr_layers, const uint8_t *deltas, uint64_t length,
                        uint8_t *pages)
{
    for (const uint8_t *next = deltas; next < deltas + length; pages += CK_PAGE_SIZE) {
        struct ck_delta_head head = read_head(&next);
        const struct ck_layer *layer = layer_of(layers, nr_layers, head.pfn);

        if (!layer)
            return (int64_t)head.pfn;
        memcpy(pages, page_of(layer, head.pfn), CK_PAGE_SIZE);
        /* The copy gets a new checksum, which would hide earlier damage. */
        if (!ck_checksum_matches(layer->checksums, head.pfn, pages))
            return (int64_t)head.pfn;
        next = patch_page(pages, NULL, head, next);
    }
    return -1;
}
