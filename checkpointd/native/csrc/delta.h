/*
 * Delta encoding (docs/reference/wire-protocol.md, section 6). The primary encodes a PAGE_DATA record as a shorter body. The
 * secondary decodes the body against the pages of its replica.
 *
 *   record header and pfn words | one bit per pfn, set for a delta | for each pfn with data, the page or its delta
 *
 *   delta: u64, bit l set if line l (64 bytes) changed | for each such line: u8, bit w set if word w (8 bytes)
 *          changed, followed by those words
 */
#ifndef CHECKPOINTD_DELTA_H
#define CHECKPOINTD_DELTA_H

#include <stdint.h>

#include "arena.h"
#include "bitmap.h"
#include "page_cache.h"
#include "simd.h"
#include "scatter.h"

/* The maximum body size for a record of `length` bytes: all pages in full, and one bit per word. */
static inline uint64_t ck_body_size(uint64_t length) { return length + length / 64 + 1; }

/* Remove the pages for which ck_page_cache_matches() from a sealed arena, and return their number. */
uint64_t ck_delta_drop_unchanged(struct ck_page_cache *cache, struct ck_arena *arena);

struct ck_delta_result {
    uint64_t seen;    /* pages with data that were examined */
    uint64_t changes; /* those of them encoded as deltas */
    uint64_t nbytes;  /* encoded size of the examined pages */
};

/*
 * Encode a record from ck_arena_seal() into `out` (ck_body_size() bytes), update the cache with its pages, and return
 * the length of the body. With `out` NULL, only the cache and `result` are updated, and 0 is returned.
 *
 * `every`, a power of two, samples one cache set in `every` and invalidates the other pfns. This estimates the saving
 * at a fraction of the cost. `out` must be NULL unless `every` is 1.
 */
uint64_t ck_delta_encode(struct ck_page_cache *cache, const uint8_t *record, uint32_t every, uint8_t *out,
                         struct ck_delta_result *result);

/* The secondary's pages: pfn p is at byte p * 4096 of `precopy` if it is in `precopied`, else of the image if it is in
 * `populated`. */
struct ck_delta_base {
    const uint8_t *image;
    const struct ck_bitmap *populated;
    const uint8_t *precopy; /* NULL: there is none */
    const struct ck_bitmap *precopied;
};

/*
 * Decode a body into a record of `out_length` bytes. For any input it reads at most `length` bytes and writes at most
 * `out_length`. `at` is the index of the offending pfn word. After CK_FAULT_NONE the record passes ck_record_check().
 */
enum ck_fault ck_delta_decode(const struct ck_delta_base *base, uint64_t nr_pfns, const uint8_t *body, uint64_t length,
                              uint8_t *out, uint64_t out_length, uint64_t *at);

#endif
