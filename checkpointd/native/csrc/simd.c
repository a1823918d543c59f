#include "strict.h"
#include "simd.h"

#include <stddef.h>
#include <string.h>

#include "hypervisor.h"

static uint64_t load64(const uint8_t *at)
{
    uint64_t value;

    memcpy(&value, at, sizeof value);
    return value;
}

static uint32_t load32(const uint8_t *at)
{
    uint32_t value;

    memcpy(&value, at, sizeof value);
    return value;
}

static bool scalar_page_is_zero(const uint8_t *page)
{
    for (size_t at = 0; at < CK_PAGE_SIZE; at += 32) {
        uint64_t any = load64(page + at) | load64(page + at + 8) | load64(page + at + 16)
                       | load64(page + at + 24);

        if (any)
            return false;
    }
    return true;
}

static void scalar_nh(const uint32_t key[CK_NH_KEY_WORDS], const uint8_t *block, uint64_t sums[2])
{
    for (size_t pass = 0; pass < 2; pass++) {
        const uint32_t *k = key + 4 * pass;
        uint64_t sum = 0;

        for (size_t i = 0; i < CK_NH_BLOCK / 4; i += 2) {
            uint32_t even = load32(block + 4 * i) + k[i];
            uint32_t odd = load32(block + 4 * i + 4) + k[i + 1];

            sum += (uint64_t)even * odd;
        }
        sums[pass] = sum;
    }
}

static uint64_t scalar_count(const uint64_t *words, uint64_t nr_words)
{
    uint64_t count = 0;

    for (uint64_t i = 0; i < nr_words; i++)
        count += (uint64_t)__builtin_popcountll(words[i]);
    return count;
}

static void scalar_copy_page(uint8_t *to, const uint8_t *from) { memcpy(to, from, CK_PAGE_SIZE); }

static void scalar_copied(void) {}

static unsigned scalar_line(const uint8_t *was, const uint8_t *now)
{
    unsigned mask = 0;

    for (unsigned w = 0; w < CK_LINE / 8; w++)
        mask |= (unsigned)(load64(was + 8 * w) != load64(now + 8 * w)) << w;
    return mask;
}

/* Bytes that are first tested for any difference. Most hot pages have none, and the others have few. */
#define SPAN (4 * CK_LINE)

/* `equal` tests one span, and `line` computes the mask of one line. Inlined into each implementation. */
static inline __attribute__((always_inline)) uint32_t compare_by(
    bool (*equal)(const uint8_t *was, const uint8_t *now), unsigned (*line)(const uint8_t *was, const uint8_t *now),
    const uint8_t *was, const uint8_t *now, struct ck_changes *changes)
{
    uint32_t count = 0;

    changes->lines = 0;
    for (unsigned span = 0; span < CK_PAGE_SIZE && count <= CK_CHANGED_WORDS_MAX; span += SPAN) {
        if (equal(was + span, now + span))
            continue;
        for (unsigned at = span; at < span + SPAN; at += CK_LINE) {
            unsigned mask = line(was + at, now + at);

            if (!mask)
                continue;
            changes->lines |= UINT64_C(1) << at / CK_LINE;
            changes->words[at / CK_LINE] = (uint8_t)mask;
            count += (uint32_t)__builtin_popcount(mask);
        }
    }
    return count;
}

static bool scalar_equal(const uint8_t *was, const uint8_t *now) { return memcmp(was, now, SPAN) == 0; }

static uint32_t scalar_compare(const uint8_t *was, const uint8_t *now, struct ck_changes *changes)
{
    return compare_by(scalar_equal, scalar_line, was, now, changes);
}

static const struct ck_simd scalar = {
    "scalar",         scalar_page_is_zero, scalar_nh,     scalar_count,
    scalar_copy_page, scalar_copied,       scalar_compare,
};

#ifdef __x86_64__

#include <immintrin.h>

/* SSE2, which every x86-64 has. Only the loops that the compiler does not vectorise well are written out. */

static __m128i load128(const void *at) { return _mm_loadu_si128(at); }

/* Two pairs at once: the low and the high half of each 64-bit lane are the two factors. */
static __m128i sse2_products(__m128i message, __m128i key)
{
    __m128i sum = _mm_add_epi32(message, key);

    return _mm_mul_epu32(sum, _mm_shuffle_epi32(sum, _MM_SHUFFLE(3, 3, 1, 1)));
}

static uint64_t sse2_sum(__m128i lanes)
{
    return (uint64_t)_mm_cvtsi128_si64(_mm_add_epi64(lanes, _mm_unpackhi_epi64(lanes, lanes)));
}

static void sse2_nh(const uint32_t key[CK_NH_KEY_WORDS], const uint8_t *block, uint64_t sums[2])
{
    __m128i first = _mm_setzero_si128(), second = _mm_setzero_si128(), current = load128(key);

#pragma GCC unroll 8
    for (size_t i = 0; i < CK_NH_BLOCK / 4; i += 4) {
        __m128i message = load128(block + 4 * i), next = load128(key + i + 4);

        first = _mm_add_epi64(first, sse2_products(message, current));
        second = _mm_add_epi64(second, sse2_products(message, next));
        current = next;
    }
    sums[0] = sse2_sum(first);
    sums[1] = sse2_sum(second);
}

static __m128i sse2_same(const uint8_t *was, const uint8_t *now) { return _mm_cmpeq_epi32(load128(was), load128(now)); }

static inline bool sse2_equal(const uint8_t *was, const uint8_t *now)
{
    __m128i same = sse2_same(was, now);

    for (unsigned at = 16; at < SPAN; at += 16)
        same = _mm_and_si128(same, sse2_same(was + at, now + at));
    return _mm_movemask_epi8(same) == 0xffff;
}

/* SSE2 compares only half words. Their results are packed to a byte each, and then compared in pairs. */
static inline unsigned sse2_line(const uint8_t *was, const uint8_t *now)
{
    __m128i low = _mm_packs_epi32(sse2_same(was, now), sse2_same(was + 16, now + 16));
    __m128i high = _mm_packs_epi32(sse2_same(was + 32, now + 32), sse2_same(was + 48, now + 48));
    __m128i words = _mm_cmpeq_epi16(_mm_packs_epi16(low, high), _mm_set1_epi16(-1));

    return ~(unsigned)_mm_movemask_epi8(_mm_packs_epi16(words, words)) & 0xff;
}

static uint32_t sse2_compare(const uint8_t *was, const uint8_t *now, struct ck_changes *changes)
{
    return compare_by(sse2_equal, sse2_line, was, now, changes);
}

static const struct ck_simd sse2 = {
    "sse2",           scalar_page_is_zero, sse2_nh,      scalar_count,
    scalar_copy_page, scalar_copied,       sse2_compare,
};

#define AVX2 __attribute__((target("avx2,popcnt")))

AVX2 static __m256i load256(const void *at) { return _mm256_loadu_si256(at); }

AVX2 static bool avx2_page_is_zero(const uint8_t *page)
{
    /* Two cache lines per step: most non-zero pages have data near the start. */
    for (size_t at = 0; at < CK_PAGE_SIZE; at += 128) {
        __m256i any = _mm256_or_si256(
            _mm256_or_si256(load256(page + at), load256(page + at + 32)),
            _mm256_or_si256(load256(page + at + 64), load256(page + at + 96)));

        if (!_mm256_testz_si256(any, any))
            return false;
    }
    return true;
}

/* Four pairs at once: the low and the high half of each 64-bit lane are the two factors. */
AVX2 static __m256i nh_products(__m256i message, const uint32_t *key)
{
    __m256i sum = _mm256_add_epi32(message, load256(key));

    return _mm256_mul_epu32(sum, _mm256_srli_epi64(sum, 32));
}

AVX2 static uint64_t sum_lanes(__m256i lanes)
{
    return sse2_sum(_mm_add_epi64(_mm256_castsi256_si128(lanes), _mm256_extracti128_si256(lanes, 1)));
}

AVX2 static void avx2_nh(const uint32_t key[CK_NH_KEY_WORDS], const uint8_t *block, uint64_t sums[2])
{
    __m256i first = _mm256_setzero_si256(), second = _mm256_setzero_si256();

    for (size_t i = 0; i < CK_NH_BLOCK / 4; i += 8) {
        __m256i message = load256(block + 4 * i);

        first = _mm256_add_epi64(first, nh_products(message, key + i));
        second = _mm256_add_epi64(second, nh_products(message, key + i + 4));
    }
    sums[0] = sum_lanes(first);
    sums[1] = sum_lanes(second);
}

/* Same source as the scalar count, but compiled to the popcnt instruction. */
AVX2 static uint64_t avx2_count(const uint64_t *words, uint64_t nr_words)
{
    uint64_t count = 0;

    for (uint64_t i = 0; i < nr_words; i++)
        count += (uint64_t)__builtin_popcountll(words[i]);
    return count;
}

/* Non-temporal stores: `to` is not read into the cache, and the guest's working set is not evicted. On uncached pages,
 * scattered or not, this measured 25% faster than memcpy. */
AVX2 static void avx2_copy_page(uint8_t *to, const uint8_t *from)
{
    for (size_t at = 0; at < CK_PAGE_SIZE; at += 128) {
        __m256i a = load256(from + at), b = load256(from + at + 32);
        __m256i c = load256(from + at + 64), d = load256(from + at + 96);

        _mm256_stream_si256((__m256i *)(to + at), a);
        _mm256_stream_si256((__m256i *)(to + at + 32), b);
        _mm256_stream_si256((__m256i *)(to + at + 64), c);
        _mm256_stream_si256((__m256i *)(to + at + 96), d);
    }
}

/* Streaming stores are weakly ordered until this fence. */
static void sse_copied(void) { _mm_sfence(); }

AVX2 static inline bool avx2_equal(const uint8_t *was, const uint8_t *now)
{
    __m256i any = _mm256_setzero_si256();

    for (unsigned at = 0; at < SPAN; at += 32)
        any = _mm256_or_si256(any, _mm256_xor_si256(load256(was + at), load256(now + at)));
    return _mm256_testz_si256(any, any);
}

AVX2 static inline unsigned avx2_same(const uint8_t *was, const uint8_t *now)
{
    __m256i same = _mm256_cmpeq_epi64(load256(was), load256(now));

    return (unsigned)_mm256_movemask_pd(_mm256_castsi256_pd(same));
}

AVX2 static inline unsigned avx2_line(const uint8_t *was, const uint8_t *now)
{
    return (avx2_same(was, now) | avx2_same(was + 32, now + 32) << 4) ^ 0xff;
}

AVX2 static uint32_t avx2_compare(const uint8_t *was, const uint8_t *now, struct ck_changes *changes)
{
    return compare_by(avx2_equal, avx2_line, was, now, changes);
}

static const struct ck_simd avx2 = {
    "avx2",         avx2_page_is_zero, avx2_nh,      avx2_count,
    avx2_copy_page, sse_copied,        avx2_compare,
};

static bool avx2_supported(void)
{
    return __builtin_cpu_supports("avx2") && __builtin_cpu_supports("popcnt");
}

static const struct ck_simd *const implementations[] = {&scalar, &sse2, &avx2};

bool ck_simd_supported(unsigned index) { return ck_simd_at(index) && (ck_simd_at(index) != &avx2 || avx2_supported()); }

#else

static const struct ck_simd *const implementations[] = {&scalar};

bool ck_simd_supported(unsigned index) { return index == 0; }

#endif

const struct ck_simd *ck_simd = &scalar;

const struct ck_simd *ck_simd_at(unsigned index)
{
    return index < sizeof implementations / sizeof *implementations ? implementations[index] : NULL;
}

const char *ck_simd_name(unsigned index)
{
    const struct ck_simd *simd = ck_simd_at(index);

    return simd ? simd->name : NULL;
}

void ck_simd_select(unsigned index) { ck_simd = ck_simd_at(index); }
