/*
 * SIMD implementations of the inner loops: a scalar reference, and one for each instruction set. All return
 * bit-identical results, which self_test() and the tests verify.
 *
 * ck_simd_select() selects one at import time. All other code calls through ck_simd.
 */
#ifndef CHECKPOINTD_SIMD_H
#define CHECKPOINTD_SIMD_H

#include <stdbool.h>
#include <stdint.h>

/* Bytes hashed by one NH step, and u32 words of key it takes: one for each u32 of the block, and
 * four more because the second pass uses the same key shifted by four words (Toeplitz; see
 * digest.h). */
#define CK_NH_BLOCK 4096u
#define CK_NH_KEY_WORDS 1028u

#define CK_LINE 64u /* bytes; pages are compared by cache line */
/* A page with more changed 8-byte words is sent whole: its delta would take half a page, and compress worse. */
#define CK_CHANGED_WORDS_MAX 240u

/* Where two versions of a page differ. */
struct ck_changes {
    uint64_t lines;    /* bit l: line l differs */
    uint8_t words[64]; /* by line, valid for those in `lines`; bit w: its word w differs */
};

struct ck_simd {
    const char *name;

    /* Return whether a page (4096 bytes, any alignment) is all zero. */
    bool (*page_is_zero)(const uint8_t *page);

    /* Compute both NH sums of one full block of any alignment. */
    void (*nh)(const uint32_t key[CK_NH_KEY_WORDS], const uint8_t *block, uint64_t sums[2]);

    /* Count the set bits in nr_words words. */
    uint64_t (*count)(const uint64_t *words, uint64_t nr_words);

    /* Copy a page that this thread will not read soon. `to` is page aligned. The copy is visible to other threads after
     * the next copied(). */
    void (*copy_page)(uint8_t *to, const uint8_t *from);
    void (*copied)(void);

    /* Compare two pages of any alignment, and return the number of words that differ. Beyond CK_CHANGED_WORDS_MAX it
     * stops early, and `changes` is undefined. */
    uint32_t (*compare)(const uint8_t *was, const uint8_t *now, struct ck_changes *changes);
};

/* Index 0 is the scalar reference; NULL beyond the last. Use ck_simd_supported() to check this CPU. */
const struct ck_simd *ck_simd_at(unsigned index);
bool ck_simd_supported(unsigned index);
const char *ck_simd_name(unsigned index);

/* The implementation in use: scalar until ck_simd_select(), whose index must be supported. */
extern const struct ck_simd *ck_simd;
void ck_simd_select(unsigned index);

#endif
