/*
 * Applies the payload of a DELTAS frame (docs/reference/wire-protocol.md, section 6) on the secondary.
 *
 * ck_deltas_check() validates a payload on arrival, and accepts any input. All other functions require a payload that
 * has passed it, and images and bitmaps of the same nr_pfns. ck_deltas_verify() compares the base pages before the ack,
 * and ck_patch() changes them in the commit. Both read only the changed words.
 */
#ifndef CHECKPOINTD_PATCH_H
#define CHECKPOINTD_PATCH_H

#include <stdint.h>

#include "bitmap.h"
#include "digest.h"
#include "scatter.h"

/* An image with base pages. Of a list of layers, the first that has a pfn supplies its page. */
struct ck_layer {
    const uint8_t *image; /* NULL: all its pages are zero */
    const struct ck_bitmap *pfns;
    const struct ck_checksums *checksums;
};

/* Check the structure and the bounds. `at` is the index of the offending entry. */
enum ck_fault ck_deltas_check(const uint8_t *deltas, uint64_t length, uint64_t nr_pfns, uint64_t *at);

/* List the pfns of the first `*count` entries at most, and set `*count` to their number. Returns their bytes. */
uint64_t ck_deltas_list(const uint8_t *deltas, uint64_t length, uint64_t *pfns, uint64_t *count);

/* Return the first pfn whose page is in no layer or does not have the entry's base sum, or -1. */
int64_t ck_deltas_verify(const struct ck_layer *layers, unsigned nr_layers, const struct ck_digest_key *key,
                         const uint8_t *deltas, uint64_t length);

/* Write the changed words to the image, and update the `checksums` unless NULL. The pages must be populated. */
void ck_patch(uint8_t *image, struct ck_checksums *checksums, const uint8_t *deltas, uint64_t length);

/* Write a patched copy of each entry's page to `pages`, consecutively. Returns the first pfn whose page is in no layer
 * or has a wrong checksum, or -1. */
int64_t ck_patch_copies(const struct ck_layer *layers, unsigned nr_layers, const uint8_t *deltas, uint64_t length,
                        uint8_t *pages);

#endif
