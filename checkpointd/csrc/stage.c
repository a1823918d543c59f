#include "strict.h"
#include "stage.h"

#include <string.h>

#include "simd.h"

#define GROUP CK_BATCH /* pages that are found before they are copied */
#define GRAIN 32u  /* pages that one thread copies before it looks for more: some 20 us */

/* Ask for the types of pfns[0..n), into words, and check that the answer is about them. */
bool ck_query_types(const struct ck_capture_request *q, struct ck_capture_result *out, enum ck_step step,
                      const uint64_t *pfns, uint64_t *words, uint32_t n)
{
    const struct ck_hypervisor *hypervisor = q->mappings->hypervisor;
    int rc;

    memcpy(words, pfns, n * sizeof *words);
    rc = hypervisor->types(hypervisor->domain, words, n);
    if (rc)
        return ck_fail(out, step, rc);
    for (uint32_t i = 0; i < n; i++)
        if (words[i] << 4 >> 4 != pfns[i] || ck_content(words[i]) == CK_INVALID)
            return ck_fail(out, CK_STEP_STAGE, -EPROTO);
    return true;
}

/* Does the secondary have this page as it is now? */
static bool is_known(const struct ck_capture_request *q, uint64_t pfn, const uint8_t *page)
{
    static const uint8_t none[CK_DIGEST_SIZE];
    const uint8_t *theirs;
    uint8_t ours[CK_DIGEST_SIZE];

    if (!q->known)
        return false;
    theirs = q->known + pfn * CK_DIGEST_SIZE;
    if (memcmp(theirs, none, sizeof none) == 0)
        return false;
    ck_digest(q->key, page, CK_PAGE_SIZE, ours);
    return memcmp(theirs, ours, sizeof ours) == 0;
}

/* The secondary will get another version, so this one must not count as known if it comes back. A digest that is zero
 * already is only read, which takes no memory where no digest has come. */
static void forget_known(const struct ck_capture_request *q, uint64_t pfn)
{
    static const uint8_t none[CK_DIGEST_SIZE];
    uint8_t *theirs;

    if (!q->known)
        return;
    theirs = q->known + pfn * CK_DIGEST_SIZE;
    if (memcmp(theirs, none, sizeof none) != 0)
        memset(theirs, 0, sizeof none);
}

/* Pages that are found and not copied yet. The thread that pauses and its helpers look at them and copy them in
 * groups. What a group leaves in the arena is the same, however many threads there are. */
struct group {
    const struct ck_capture_request *request;
    uint32_t n;
    struct {
        uint64_t word;
        const uint8_t *page;
        uint64_t place; /* in the arena */
        enum { IS_DATA, IS_ZERO, IS_KNOWN } what;
    } entries[GROUP];
};

/* Bring the first lines of a page on their way while the one before it is copied. Most of the gain
 * is the address translation, which the processor's own prefetcher never begins for a page that it
 * was not led to. Measured: scattered pages take a quarter less time with 2 to 16 lines, and hardly
 * less with all 64. */
static void prefetch(const uint8_t *page)
{
    for (unsigned line = 0; line < 8; line++)
        __builtin_prefetch(page + line * 64);
}

static void look_at(void *context, uint32_t first, uint32_t end)
{
    struct group *group = context;
    const struct ck_capture_request *q = group->request;

    for (uint32_t i = first; i < end; i++) {
        const uint8_t *page = group->entries[i].page;

        if (i + 1 < end)
            prefetch(group->entries[i + 1].page);
        if (is_known(q, group->entries[i].word & CK_PFN_MASK, page))
            group->entries[i].what = IS_KNOWN;
        else if (q->detect_zero && ck_simd->page_is_zero(page))
            group->entries[i].what = IS_ZERO;
        else
            group->entries[i].what = IS_DATA;
    }
}

static void copy(void *context, uint32_t first, uint32_t end)
{
    const struct group *group = context;

    for (uint32_t i = first; i < end; i++) {
        if (i + 1 < end)
            prefetch(group->entries[i + 1].page);
        if (group->entries[i].what == IS_DATA)
            ck_arena_put(group->request->arena, group->entries[i].place, group->entries[i].word,
                         group->entries[i].page);
    }
    ck_simd->copied();
}

/* Put the group's pages into the arena, in their order. */
static void flush(struct group *group, struct ck_capture_result *out)
{
    const struct ck_capture_request *q = group->request;
    struct ck_arena *arena = q->arena;

    ck_copy_threads_run(q->copy_threads, look_at, group, group->n, GRAIN);
    for (uint32_t i = 0; i < group->n; i++) {
        uint64_t word = group->entries[i].word;

        switch (group->entries[i].what) {
        case IS_KNOWN: out->known++; continue;
        case IS_ZERO: arena->zero[arena->zeros++] = word; break;
        case IS_DATA: group->entries[i].place = arena->pages++; break;
        }
        forget_known(q, word & CK_PFN_MASK);
    }
    ck_copy_threads_run(q->copy_threads, copy, group, group->n, GRAIN);
    group->n = 0;
}

static void stage_page(struct group *group, struct ck_capture_result *out, uint64_t word,
                       const uint8_t *base)
{
    const struct ck_capture_request *q = group->request;
    uint64_t pfn = word & CK_PFN_MASK;

    if (ck_content(word) == CK_NOTHING) {
        ck_bit_clear(&q->mappings->populated, pfn);
        /* `theirs` keeps its bit: nobody knows yet whether this part will arrive. */
        if (ck_bit_test(&q->mappings->theirs, pfn))
            q->arena->gone[q->arena->nr_gone++] = word;
        forget_known(q, pfn);
        return;
    }
    ck_bit_set(&q->mappings->populated, pfn);
    ck_bit_set(&q->mappings->theirs, pfn);
    group->entries[group->n].word = word;
    group->entries[group->n].page = ck_page_of(base, pfn);
    if (++group->n == GROUP)
        flush(group, out);
}

/* Live only: are words[0..n), of the one extent that is mapped at `base`, still what their types said?
 * Frames may have changed between the types and the mapping, and
 * a page that has gone is a hole now. The news of it may have come while another extent of the same
 * batch was looked at: what this round has heard so far is in `changed`. */
static bool still_true(const struct ck_capture_request *q, struct ck_capture_result *out, const uint64_t *words,
                       uint32_t n, const uint8_t *base, bool *same)
{
    const struct ck_mappings *cache = q->mappings;
    int64_t changes = ck_mappings_refresh(q->mappings);

    if (changes < 0)
        return ck_fail(out, CK_STEP_P2M, changes);
    *same = ck_mappings_peek(cache, words[0] & CK_PFN_MASK) == base;
    for (uint32_t i = 0; i < n; i++)
        *same &= !ck_bit_test(&cache->changed, words[i] & CK_PFN_MASK);
    return true;
}

/* Stage words[0..n), whose pfns lie in one extent. *same, live: false if they are not what they were
 * any more, and nothing is done. */
static bool stage_run(struct group *group, struct ck_capture_result *out, const uint64_t *words, uint32_t n,
                      bool live, bool *same)
{
    const struct ck_capture_request *q = group->request;
    const uint8_t *base = NULL;
    uint32_t with_data = 0;

    *same = true;
    while (with_data < n && ck_content(words[with_data]) != CK_DATA)
        with_data++;
    if (with_data < n) { /* else there is nothing to map */
        uint64_t pfn = words[with_data] & CK_PFN_MASK;
        int rc;

        if (live || !ck_mappings_ready(q->mappings, pfn))
            flush(group, out); /* before any extent goes, also one that those pages are in */
        rc = ck_mappings_extent(q->mappings, pfn, &base);
        if (rc)
            return ck_fail(out, CK_STEP_MAP, rc);
        if (live && !still_true(q, out, words, n, base, same))
            return false;
        if (!*same)
            return true;
    }
    for (uint32_t i = 0; i < n; i++)
        stage_page(group, out, words[i], base);
    return true;
}

/* *done: how many were staged. Live it may be fewer than n: once the guest's map has changed, what
 * follows would be mapped in vain, for the hypervisor may not say what has changed. */
static bool stage_batch(const struct ck_capture_request *q, struct ck_capture_result *out, const uint64_t *pfns,
                        uint32_t n, bool live, uint32_t *done)
{
    struct group group = {.request = q};
    uint64_t words[CK_BATCH];
    bool ok = true, same = true;

    *done = 0;

    for (uint32_t i = 0; i < n; i++) {
        ck_bit_clear(q->pending, pfns[i]);
        ck_bit_set(q->carried, pfns[i]);
    }
    if (!ck_query_types(q, out, CK_STEP_TYPES, pfns, words, n))
        return false;
    for (uint32_t i = 0, next; ok && i < n; i = next) {
        for (next = i + 1; next < n && pfns[next] >> CK_EXTENT_SHIFT == pfns[i] >> CK_EXTENT_SHIFT;)
            next++;
        ok = stage_run(&group, out, words + i, next - i, live, &same);
        if (!same)
            break;
        *done = next;
    }
    if (!ok)
        return false;
    for (uint32_t i = *done; i < n; i++) { /* for the next round */
        ck_bit_clear(q->carried, pfns[i]);
        ck_bit_set(q->pending, pfns[i]);
    }
    flush(&group, out);
    return true;
}

/* Pages that may still be taken, whatever they turn out to be. */
static uint32_t room(const struct ck_capture_request *q)
{
    const struct ck_arena *arena = q->arena;
    uint64_t used = arena->pages > arena->zeros ? arena->pages : arena->zeros;

    used = used > arena->nr_gone ? used : arena->nr_gone;
    return arena->capacity - used < CK_BATCH ? (uint32_t)(arena->capacity - used) : CK_BATCH;
}

/* Stage what is pending in [first, end), as far as there is room; *next is where it stopped. */
bool ck_stage_range(const struct ck_capture_request *q, struct ck_capture_result *out, uint64_t first,
                        uint64_t end, bool live, uint64_t *next)
{
    uint64_t pfns[CK_BATCH];
    uint64_t scan_limit = 0;

    for (*next = first; *next < end && room(q) > 0;) {
        uint32_t n = ck_bitmap_list(q->pending, *next, end, pfns, room(q)), done;

        if (n == 0) {
            *next = end;
            break;
        }
        if (!stage_batch(q, out, pfns, n, live, &done))
            return false;
        *next = done < n ? pfns[done] : pfns[n - 1] + 1;
        scan_limit += done;
        if (live && (done < n || (q->scan_limit && scan_limit >= q->scan_limit)))
            break;
    }
    return true;
}
