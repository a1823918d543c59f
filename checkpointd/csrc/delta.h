/*
 * Pages as their changes (docs/reference/wire-protocol.md, section 6): a PAGE_DATA record becomes a shorter body, and
 * that, with the pages that the standby holds, the record again.
 *
 *   the record's head and pfn words | one bit for each pfn: it travels as changes | for each pfn with data
 *   either the page, or its changes:
 *      u64, bit l: line l (64 bytes) has changed | for each such line: u8, bit w: word w (8 bytes) has
 *      changed | those words
 */
#ifndef CHECKPOINTD_DELTA_H
#define CHECKPOINTD_DELTA_H

#include <stdint.h>

#include "bitmap.h"
#include "page_cache.h"
#include "simd.h"
#include "scatter.h"

/* The longest body that a record of `length` bytes can get: each page whole, and a bit for each word. */
static inline uint64_t ck_body_size(uint64_t length) { return length + length / 64 + 1; }

struct ck_delta_result {
    uint64_t seen;    /* pages with data that were looked at */
    uint64_t changes; /* pages of these that travel as changes */
    uint64_t nbytes;  /* bytes of the pages looked at */
};

/*
 * Writes the body of a record that ck_arena_seal() made to `out` (ck_body_size() bytes), returns its
 * length; the history then has the pages as they are in the record. With `out` NULL it writes nothing
 * and returns 0, with all else the same.
 *
 * `every`, a power of two: only one set in so many is looked at, and the pfns of the others are forgotten. That shows
 * at a small part of the cost how much would be saved. `out` must be NULL unless `every` is 1.
 */
uint64_t ck_delta_encode(struct ck_page_cache *history, const uint8_t *record, uint32_t every, uint8_t *out,
                   struct ck_delta_result *result);

/* Where the standby has the pages: pfn p at byte p * 4096 of the overlay if it is in `overlaid`, else of
 * the image if it is in `populated`. */
struct ck_delta_base {
    const uint8_t *image;
    const struct ck_bitmap *populated;
    const uint8_t *overlay; /* NULL: there is none */
    const struct ck_bitmap *overlaid;
};

/*
 * Makes the record of `out_length` bytes again. Reads `length` bytes of `body` and writes `out_length` of
 * `out` at most, whatever the body holds; `at` is the index of the pfn word at fault. After CK_FAULT_NONE
 * the record passes ck_record_check().
 */
enum ck_fault ck_delta_decode(const struct ck_delta_base *held, uint64_t nr_pfns, const uint8_t *body,
                        uint64_t length, uint8_t *out, uint64_t out_length, uint64_t *at);

#endif
