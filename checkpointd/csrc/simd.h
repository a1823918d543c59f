/*
 * Kernels: the inner loops worth vector instructions, once in plain C (the reference) and
 * once for each instruction set. All kernels give bit-identical results; self_test() and the tests
 * compare them.
 *
 * A kernel is chosen once, at import, by ck_simd_select(); the rest of the code calls through
 * ck_simd.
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

/* All in bytes. Changes are looked for in units of a cache line (CK_LINE). If the changes of a page take more than
 * CK_CHANGES_MAX, half of it, the page itself travels: the codec behind gains more then. A last line may
 * overrun that limit, so the memory for changes is CK_CHANGES_BUFFER. */
#define CK_LINE 64u
#define CK_CHANGES_MAX 2048u
#define CK_CHANGES_BUFFER (CK_CHANGES_MAX + 1 + CK_LINE)

struct ck_simd {
    const char *name;

    /* One page (4096 bytes, any alignment) all zero? */
    bool (*page_is_zero)(const uint8_t *page);

    /* Both NH sums of one whole block of any alignment. */
    void (*nh)(const uint32_t key[CK_NH_KEY_WORDS], const uint8_t *block, uint64_t sums[2]);

    /* Set bits in nr_words words. */
    uint64_t (*count)(const uint64_t *words, uint64_t nr_words);

    /* One page to where this thread does not read it soon; `to` is page aligned. Others see it
     * after the next copied(). */
    void (*copy_page)(uint8_t *to, const uint8_t *from);
    void (*copied)(void);

    /* The changes from `was` to `now`, as delta.h says, to `out` (CK_CHANGES_BUFFER bytes); returns how many
     * bytes, and `was` is as `now` then. 0: more than CK_CHANGES_MAX, and `was` is neither. Both are page
     * aligned or not. */
    uint32_t (*changes)(uint8_t *was, const uint8_t *now, uint8_t *out);
};

/* Kernel 0 is the scalar reference; NULL beyond the last. A kernel listed here may still be more
 * than this CPU can run: ask ck_simd_supported(). */
const struct ck_simd *ck_simd_at(unsigned index);
bool ck_simd_supported(unsigned index);
const char *ck_simd_name(unsigned index);

/* The one in use; the scalar one until ck_simd_select(), whose index must be one that runs. */
extern const struct ck_simd *ck_simd;
void ck_simd_select(unsigned index);

#endif
