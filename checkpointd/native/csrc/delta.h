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

/* The start of an entry. Each of its lines follows as a mask and the changed words. */
struct __attribute__((packed)) ck_delta_head {
    uint64_t pfn;
    uint32_t base_sum;
    uint64_t lines;
};

/* Return the size in bytes of the entry for `changes`, which comprise `nr_words` words. */
uint32_t ck_delta_size(const struct ck_changes *changes, uint32_t nr_words);

/* Write that entry to `out`, and apply it to `cached`. Each word of `page` is read once, so the entry and `cached`
 * agree even if the guest or a backend is writing to the page. */
void ck_delta_encode(const struct ck_digest_key *key, uint64_t pfn, const struct ck_changes *changes,
                     const uint8_t *page, uint8_t *cached, uint8_t *out);

/* XOR `length` bytes of `other` into `data`. This encodes and decodes a DEVICES_DELTA frame. */
void ck_xor(uint8_t *data, const uint8_t *other, uint64_t length);

#endif
