/*
 * Encodes the changes of a page as an entry of a DELTAS frame (docs/reference/wire-protocol.md, section 6), which
 * patch.h applies:
 *
 *   u64 pfn | u32 sum over the replaced words | u64, bit l set if line l changed |
 *   for each such line: u8, bit w set if its word w changed, followed by the new values of those words
 */
#ifndef CHECKPOINTD_DELTA_H
#define CHECKPOINTD_DELTA_H

#include <stdint.h>

#include "digest.h"
#include "simd.h"
#include "scatter.h"

/* Return the size in bytes of the entry for `changes`, which comprise `nr_words` words. */
uint32_t ck_delta_size(const struct ck_changes *changes, uint32_t nr_words);

/* Write that entry to `out`, and apply it to `cached`. Each word of `page` is read once, so the entry and `cached`
 * agree even if the guest or a backend is writing to the page. */
void ck_delta_encode(const struct ck_digest_key *key, uint64_t pfn, const struct ck_changes *changes,
                     const uint8_t *page, uint8_t *cached, uint8_t *out);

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
