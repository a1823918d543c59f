/*
 * Applies an epoch's records to the replica's memory image (pfn p at byte p * 4096), on the secondary.
 *
 * Each record or list is validated once, on arrival (ck_record_check, ck_words_check). After that nothing here can
 * fail, so an acknowledged epoch can always be committed (invariant 1). No function writes outside the image and the
 * bitmap, provided that the check passed with the same nr_pfns.
 *
 * Images are page aligned. Invariant of image and `populated`: the memory of a page that is not populated is all zero.
 */
#ifndef CHECKPOINTD_SCATTER_H
#define CHECKPOINTD_SCATTER_H

#include <stdbool.h>
#include <stdint.h>
#include <string.h>

#include "bitmap.h"
#include "digest.h"
#include "hypervisor.h"

/* Results of the checks. native/image.py has a message for each. */
enum ck_fault {
    CK_FAULT_NONE,
    CK_FAULT_SHORT,    /* shorter than the header */
    CK_FAULT_TYPE,     /* not a PAGE_DATA record */
    CK_FAULT_LENGTH,   /* the length field does not match the buffer */
    CK_FAULT_RESERVED, /* a reserved field is not zero */
    CK_FAULT_COUNT,    /* no pfns, or more than fit */
    CK_FAULT_WORD,     /* reserved bits of a pfn word are set */
    CK_FAULT_KIND,     /* a page type that is reserved, never sent, or not allowed in this list */
    CK_FAULT_PFN,      /* pfn out of range */
    CK_FAULT_DATA,     /* the amount of page data does not match the types */
    CK_FAULT_MASK,     /* a mask of a delta is zero */
    CK_FAULT_TRUNCATED,
};

/* The checksums of an image. That of a page is the sum of ck_word_sum() over its words, so a delta updates it without
 * reading the other words, and damage to those remains detectable. */
struct ck_checksums {
    const struct ck_digest_key *key;
    uint64_t *sums; /* by pfn */
};

/* Return element i of a list of pfn words of any alignment. */
static inline uint64_t ck_word_at(const uint8_t *words, uint64_t i)
{
    uint64_t word;

    memcpy(&word, words + i * sizeof word, sizeof word);
    return word;
}

/* Whether a page follows for this pfn word: 0x0-0x4 and 0x9-0xc carry data; 0x5-0x8 are reserved and 0xe (XALLOC)
 * is never sent. */
static inline bool ck_word_has_data(uint64_t word)
{
    return 0x1e1f >> (word >> CK_TYPE_SHIFT) & 1;
}

/* Check a record of any alignment. Reads at most `length` bytes. `at` is the index of the offending word, if any. */
enum ck_fault ck_record_check(const uint8_t *record, uint64_t length, uint64_t nr_pfns, uint64_t *at);

/* Check a list of `count` pfn words. All must have a type with data if `with_data`, and without data otherwise. */
enum ck_fault ck_words_check(const uint8_t *words, uint64_t count, int with_data, uint64_t nr_pfns, uint64_t *at);

/* Add the pfns of checked words. */
void ck_mark(struct ck_bitmap *pfns, const uint8_t *words, uint64_t count);

/* Add to `missing` the extents (CK_EXTENT_PAGES pages) in which checked words name pages with data, except those in
 * `reserved`. Both have a bit for each extent of the guest. Returns whether there are any. */
bool ck_mark_extents(struct ck_bitmap *missing, const struct ck_bitmap *reserved, const uint8_t *words, uint64_t count);

/* Copy the pages of a checked record into the image, and drop those that it lists as unpopulated. Updates the
 * `checksums` unless NULL. */
void ck_scatter(uint8_t *image, struct ck_bitmap *populated, struct ck_checksums *checksums, const uint8_t *record);

/* Make these pages zero and populated. */
void ck_zero_pages(uint8_t *image, struct ck_bitmap *populated, const uint8_t *words, uint64_t count);

/* Make these pages zero and unpopulated. */
void ck_drop_pages(uint8_t *image, struct ck_bitmap *populated, const uint8_t *words, uint64_t count);

/* Copy each page in `precopied` from `precopy`, an image of the same size; mark it populated. */
void ck_merge(uint8_t *image, const uint8_t *precopy, const struct ck_bitmap *precopied, struct ck_bitmap *populated);

/* The counterparts of ck_scatter(), ck_zero_pages() and ck_merge() that change only checksums. */
void ck_checksum_record(struct ck_checksums *checksums, const uint8_t *record);
void ck_checksum_zeros(struct ck_checksums *checksums, const uint8_t *words, uint64_t count);
void ck_checksum_merge(struct ck_checksums *into, const struct ck_checksums *from, const struct ck_bitmap *precopied);

/* Whether `page` has the checksum of this pfn. */
bool ck_checksum_matches(const struct ck_checksums *checksums, uint64_t pfn, const uint8_t *page);

/* Compare `count` AUDIT entries (u64 pfn, digest) with the image. Writes the pfns that differ or are not populated to
 * `differing`, and returns their number. */
uint64_t ck_audit(const uint8_t *image, const struct ck_bitmap *populated, const struct ck_digest_key *key,
                  const uint8_t *entries, uint64_t count, uint64_t *differing);

/* Write the digests of the populated pages among `count` from pfn `first`, and skip the entries of the others. Updates
 * the `checksums` unless NULL. Returns the number of entries up to the last populated page. `nr_threads` further
 * threads share the work. */
uint32_t ck_digest_image(const uint8_t *image, const struct ck_bitmap *populated, struct ck_checksums *checksums,
                         const struct ck_digest_key *key, uint64_t first, uint32_t count, uint8_t *digests,
                         uint32_t nr_threads);

/* Replace the mapping of an image with a shared one of this file. 0 or a negative errno. */
int ck_map_file(uint8_t *image, uint64_t length, int fd);

/* Populate this process's page tables for an allocated range of an image, so that writes take no faults. Both arguments
 * are multiples of the page size. 0, or a negative errno (-EINVAL before Linux 5.14). */
int ck_prefault(uint8_t *image, uint64_t length);

/* Free a page aligned range of private anonymous memory, which then reads as zeros. */
void ck_free_private(uint8_t *memory, uint64_t length);

/* Remove a range of an image from the page tables, in steps. A single call for a large guest would block the other
 * threads' memory allocation for seconds. The data stays in the file. */
void ck_unmap_in_steps(uint8_t *image, uint64_t length);

#endif
