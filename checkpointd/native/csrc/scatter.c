#include "strict.h"
#include "scatter.h"

#include <errno.h>
#include <stdbool.h>
#include <string.h>
#include <sys/mman.h>

#include "arena.h"
#include "copy_threads.h"
#include "hypervisor.h"
#include "simd.h"

#ifndef MADV_POPULATE_WRITE
#define MADV_POPULATE_WRITE 23 /* asm-generic/mman-common.h */
#endif

static bool has_none(uint64_t word)
{
    return word >> CK_TYPE_SHIFT == CK_TYPE_BROKEN || word >> CK_TYPE_SHIFT == CK_TYPE_XTAB;
}

static enum ck_fault check_word(uint64_t word, uint64_t nr_pfns)
{
    if (word << 4 >> 4 & ~CK_PFN_MASK)
        return CK_FAULT_WORD;
    if (!ck_word_has_data(word) && !has_none(word))
        return CK_FAULT_KIND;
    return (word & CK_PFN_MASK) < nr_pfns ? CK_FAULT_NONE : CK_FAULT_PFN;
}

enum ck_fault ck_record_check(const uint8_t *record, uint64_t length, uint64_t nr_pfns, uint64_t *at)
{
    uint32_t fields[4]; /* type, length, count, reserved */
    uint64_t data = 0;
    enum ck_fault fault;

    *at = 0;
    if (length < CK_RECORD_HEAD)
        return CK_FAULT_SHORT;
    memcpy(fields, record, sizeof fields);
    if (fields[0] != CK_RECORD_PAGE_DATA)
        return CK_FAULT_TYPE;
    if (fields[1] != length - 8)
        return CK_FAULT_LENGTH;
    if (fields[3] != 0)
        return CK_FAULT_RESERVED;
    if (fields[2] == 0 || fields[2] > (length - CK_RECORD_HEAD) / sizeof(uint64_t))
        return CK_FAULT_COUNT;
    for (; *at < fields[2]; ++*at) {
        uint64_t word = ck_word_at(record + CK_RECORD_HEAD, *at);

        if ((fault = check_word(word, nr_pfns)) != CK_FAULT_NONE)
            return fault;
        data += ck_word_has_data(word);
    }
    if (length != CK_RECORD_HEAD + fields[2] * sizeof(uint64_t) + data * CK_PAGE_SIZE)
        return CK_FAULT_DATA;
    return CK_FAULT_NONE;
}

enum ck_fault ck_words_check(const uint8_t *words, uint64_t count, int with_data, uint64_t nr_pfns, uint64_t *at)
{
    enum ck_fault fault;

    for (*at = 0; *at < count; ++*at) {
        uint64_t word = ck_word_at(words, *at);

        if ((fault = check_word(word, nr_pfns)) != CK_FAULT_NONE)
            return fault;
        if (ck_word_has_data(word) != (with_data != 0))
            return CK_FAULT_KIND;
    }
    return CK_FAULT_NONE;
}

void ck_mark(struct ck_bitmap *pfns, const uint8_t *words, uint64_t count)
{
    for (uint64_t i = 0; i < count; i++)
        ck_bit_set(pfns, ck_word_at(words, i) & CK_PFN_MASK);
}

bool ck_mark_extents(struct ck_bitmap *missing, const struct ck_bitmap *reserved, const uint8_t *words, uint64_t count)
{
    bool any = false;

    for (uint64_t i = 0; i < count; i++) {
        uint64_t word = ck_word_at(words, i), extent = (word & CK_PFN_MASK) >> CK_EXTENT_SHIFT;

        if (ck_word_has_data(word) && !ck_bit_test(reserved, extent)) {
            ck_bit_set(missing, extent);
            any = true;
        }
    }
    return any;
}

/* An unpopulated page is already zero, and writing to it would allocate a frame. */
static void zero_page(uint8_t *image, const struct ck_bitmap *populated, uint64_t pfn)
{
    if (ck_bit_test(populated, pfn))
        memset(image + pfn * CK_PAGE_SIZE, 0, CK_PAGE_SIZE);
}

static uint64_t checksum_of(const struct ck_checksums *checksums, const uint8_t *page)
{
    uint64_t sums[2];

    ck_simd->nh(checksums->key->words, page, sums);
    return sums[0];
}

void ck_scatter(uint8_t *image, struct ck_bitmap *populated, struct ck_checksums *checksums, const uint8_t *record)
{
    uint32_t count;
    const uint8_t *words = record + CK_RECORD_HEAD, *data;

    memcpy(&count, record + 8, sizeof count);
    data = words + count * sizeof(uint64_t);
    for (uint32_t i = 0; i < count; i++) {
        uint64_t word = ck_word_at(words, i), pfn = word & CK_PFN_MASK;

        if (ck_word_has_data(word)) {
            ck_simd->copy_page(image + pfn * CK_PAGE_SIZE, data);
            if (checksums) /* now, while the page is in the first-level cache */
                checksums->sums[pfn] = checksum_of(checksums, data);
            ck_bit_set(populated, pfn);
            data += CK_PAGE_SIZE;
        } else {
            zero_page(image, populated, pfn);
            ck_bit_clear(populated, pfn);
        }
    }
    ck_simd->copied();
}

void ck_zero_pages(uint8_t *image, struct ck_bitmap *populated, const uint8_t *words, uint64_t count)
{
    for (uint64_t i = 0; i < count; i++) {
        uint64_t pfn = ck_word_at(words, i) & CK_PFN_MASK;

        zero_page(image, populated, pfn);
        ck_bit_set(populated, pfn);
    }
}

void ck_drop_pages(uint8_t *image, struct ck_bitmap *populated, const uint8_t *words, uint64_t count)
{
    for (uint64_t i = 0; i < count; i++) {
        uint64_t pfn = ck_word_at(words, i) & CK_PFN_MASK;

        zero_page(image, populated, pfn);
        ck_bit_clear(populated, pfn);
    }
}

void ck_merge(uint8_t *image, const uint8_t *precopy, const struct ck_bitmap *precopied, struct ck_bitmap *populated)
{
    for (uint64_t i = 0; i < ck_bitmap_words(precopied->nr_bits); i++)
        for (uint64_t bits = precopied->words[i]; bits; bits &= bits - 1) {
            uint64_t at = (i * 64 + (uint64_t)__builtin_ctzll(bits)) * CK_PAGE_SIZE;

            ck_simd->copy_page(image + at, precopy + at);
        }
    ck_simd->copied();
    ck_bitmap_or(populated, precopied);
}

void ck_checksum_record(struct ck_checksums *checksums, const uint8_t *record)
{
    uint32_t count;
    const uint8_t *words = record + CK_RECORD_HEAD, *data;

    memcpy(&count, record + 8, sizeof count);
    data = words + count * sizeof(uint64_t);
    for (uint32_t i = 0; i < count; i++) {
        uint64_t word = ck_word_at(words, i);

        if (ck_word_has_data(word)) {
            checksums->sums[word & CK_PFN_MASK] = checksum_of(checksums, data);
            data += CK_PAGE_SIZE;
        }
    }
}

void ck_checksum_zeros(struct ck_checksums *checksums, const uint8_t *words, uint64_t count)
{
    static const uint8_t zeros[CK_PAGE_SIZE] = {0};
    uint64_t checksum = checksum_of(checksums, zeros);

    for (uint64_t i = 0; i < count; i++)
        checksums->sums[ck_word_at(words, i) & CK_PFN_MASK] = checksum;
}

void ck_checksum_merge(struct ck_checksums *into, const struct ck_checksums *from, const struct ck_bitmap *precopied)
{
    for (uint64_t i = 0; i < ck_bitmap_words(precopied->nr_bits); i++)
        for (uint64_t bits = precopied->words[i]; bits; bits &= bits - 1) {
            uint64_t pfn = i * 64 + (uint64_t)__builtin_ctzll(bits);

            into->sums[pfn] = from->sums[pfn];
        }
}

bool ck_checksum_matches(const struct ck_checksums *checksums, uint64_t pfn, const uint8_t *page)
{
    return checksums->sums[pfn] == checksum_of(checksums, page);
}

uint64_t ck_audit(const uint8_t *image, const struct ck_bitmap *populated, const struct ck_digest_key *key,
                  const uint8_t *entries, uint64_t count, uint64_t *differing)
{
    uint64_t found = 0;

    for (uint64_t i = 0; i < count; i++, entries += sizeof(uint64_t) + CK_DIGEST_SIZE) {
        uint64_t pfn = ck_word_at(entries, 0);
        uint8_t digest[CK_DIGEST_SIZE];

        if (pfn < populated->nr_bits && ck_bit_test(populated, pfn)) {
            ck_digest(key, image + pfn * CK_PAGE_SIZE, CK_PAGE_SIZE, digest);
            if (!memcmp(digest, entries + sizeof pfn, sizeof digest))
                continue;
        }
        differing[found++] = pfn;
    }
    return found;
}

struct digest_job {
    const uint8_t *image;
    const struct ck_bitmap *populated;
    struct ck_checksums *checksums;
    const struct ck_digest_key *key;
    uint64_t first;
    uint8_t *digests;
};

static void digest_chunk(void *context, uint32_t first, uint32_t end)
{
    const struct digest_job *job = context;

    for (uint64_t i = first; i < end; i++) {
        uint64_t pfn = job->first + i;
        const uint8_t *page = job->image + pfn * CK_PAGE_SIZE;

        if (!ck_bit_test(job->populated, pfn))
            continue;
        ck_digest(job->key, page, CK_PAGE_SIZE, job->digests + i * CK_DIGEST_SIZE);
        if (job->checksums) /* now, while the page is in the first-level cache */
            job->checksums->sums[pfn] = checksum_of(job->checksums, page);
    }
}

uint32_t ck_digest_image(const uint8_t *image, const struct ck_bitmap *populated, struct ck_checksums *checksums,
                         const struct ck_digest_key *key, uint64_t first, uint32_t count, uint8_t *digests,
                         uint32_t nr_threads)
{
    struct digest_job job = {image, populated, checksums, key, first, digests};
    struct ck_copy_threads *threads = NULL;

    while (count && (first + count > populated->nr_bits || !ck_bit_test(populated, first + count - 1)))
        count--;
    if (count > CK_EXTENT_PAGES)
        ck_copy_threads_new(nr_threads, &threads); /* if that fails, the caller does all the work */
    ck_copy_threads_wake(threads);
    ck_copy_threads_run(threads, digest_chunk, &job, count, CK_EXTENT_PAGES);
    ck_copy_threads_free(threads);
    return count;
}

int ck_map_file(uint8_t *image, uint64_t length, int fd)
{
    return mmap(image, length, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, fd, 0) == MAP_FAILED ? -errno : 0;
}

int ck_prefault(uint8_t *image, uint64_t length)
{
    return madvise(image, length, MADV_POPULATE_WRITE) ? -errno : 0;
}

void ck_free_private(uint8_t *memory, uint64_t length)
{
    const int dontneed_locked = 24; /* MADV_DONTNEED_LOCKED of Linux 5.18: the range stays locked against swapping */

    if (madvise(memory, length, dontneed_locked))
        ck_unmap_in_steps(memory, length);
}

void ck_unmap_in_steps(uint8_t *image, uint64_t length)
{
    const uint64_t step = 64ull << 20; /* bytes; takes milliseconds in a PV dom0 */

    for (uint64_t at = 0; at < length; at += step) {
        uint64_t bytes = length - at < step ? length - at : step;

        munlock(image + at, bytes); /* madvise() refuses locked memory */
        madvise(image + at, bytes, MADV_DONTNEED);
    }
}
