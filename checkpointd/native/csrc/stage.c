#include "strict.h"
#include "stage.h"

#include <string.h>

#include "delta.h"
#include "simd.h"

#define GROUP CK_BATCH /* pages collected before they are copied */
#define GRAIN 32u  /* pages per chunk of a copy thread: about 20 us */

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

/* Return whether the secondary has the current version of this page. */
static bool is_known(const struct ck_capture_request *q, uint64_t pfn, const uint8_t *page)
{
    static const uint8_t none[CK_DIGEST_SIZE];
    const uint8_t *remote;
    uint8_t local[CK_DIGEST_SIZE];

    if (!q->known)
        return false;
    remote = q->known + pfn * CK_DIGEST_SIZE;
    if (memcmp(remote, none, sizeof none) == 0)
        return false;
    ck_digest(q->key, page, CK_PAGE_SIZE, local);
    return memcmp(remote, local, sizeof local) == 0;
}

/* The secondary will receive another version, so the old one must not count as known if the page reverts to it. A zero
 * digest is not rewritten, so that untouched parts of the table stay unallocated. */
static void invalidate_known(const struct ck_capture_request *q, uint64_t pfn)
{
    static const uint8_t none[CK_DIGEST_SIZE];
    uint8_t *remote;

    if (!q->known)
        return;
    remote = q->known + pfn * CK_DIGEST_SIZE;
    if (memcmp(remote, none, sizeof none) != 0)
        memset(remote, 0, sizeof none);
}

enum form { AS_DATA, AS_ZERO, AS_DELTA, UNCHANGED, KNOWN };

struct entry {
    uint64_t word;
    const uint8_t *page;
    enum form form;
    uint8_t *cached; /* NULL: the delta cache does not have the page */
    uint64_t index;  /* AS_DATA: in the arena */
    /* AS_DELTA: */
    struct ck_changes changes;
    uint32_t nr_words;
    uint8_t *delta;
};

/* Pages collected for copying. The pausing thread and the copy threads classify and copy them together. The arena's
 * content does not depend on the number of threads. */
struct group {
    const struct ck_capture_request *request;
    uint32_t n;
    struct entry entries[GROUP];
};

/* Prefetch the first lines of a page while the previous one is copied. Most of the gain is the address translation,
 * which the hardware prefetcher does not start across pages. Measured on scattered pages: 25% less time with 2 to 16
 * lines, and hardly any gain with all 64. */
static void prefetch(const uint8_t *page)
{
    for (unsigned line = 0; line < 8; line++)
        __builtin_prefetch(page + line * 64);
}

static enum form choose_form(const struct ck_capture_request *q, struct entry *entry)
{
    uint64_t pfn = entry->word & CK_PFN_MASK;

    entry->cached = q->cache ? ck_page_cache_find(q->cache, pfn) : NULL;
    if (entry->cached) {
        entry->nr_words = ck_simd->compare(entry->cached, entry->page, &entry->changes);
        if (entry->nr_words <= CK_CHANGED_WORDS_MAX)
            return entry->nr_words ? AS_DELTA : UNCHANGED;
    } else if (is_known(q, pfn, entry->page)) {
        return KNOWN;
    }
    return q->detect_zero && ck_simd->page_is_zero(entry->page) ? AS_ZERO : AS_DATA;
}

static void classify(void *context, uint32_t first, uint32_t end)
{
    struct group *group = context;

    for (uint32_t i = first; i < end; i++) {
        if (i + 1 < end)
            prefetch(group->entries[i + 1].page);
        group->entries[i].form = choose_form(group->request, &group->entries[i]);
    }
}

static void copy(void *context, uint32_t first, uint32_t end)
{
    const struct group *group = context;
    const struct ck_capture_request *q = group->request;

    for (uint32_t i = first; i < end; i++) {
        const struct entry *e = &group->entries[i];

        if (i + 1 < end && e[1].form == AS_DATA)
            prefetch(e[1].page);
        if (e->form == AS_DATA)
            ck_arena_put(q->arena, e->index, e->word, e->page);
        else if (e->form == AS_DELTA)
            ck_delta_encode(q->key, e->word & CK_PFN_MASK, &e->changes, e->page, e->cached, e->delta);
    }
    ck_simd->copied();
}

/* Put the group's pages into the arena, in their order. */
static void flush(struct group *group, struct ck_capture_result *out)
{
    const struct ck_capture_request *q = group->request;
    struct ck_arena *arena = q->arena;

    ck_copy_threads_run(q->copy_threads, classify, group, group->n, GRAIN);
    for (uint32_t i = 0; i < group->n; i++) {
        struct entry *e = &group->entries[i];

        switch (e->form) {
        case KNOWN: out->known++; continue;
        case UNCHANGED: out->unchanged++; continue;
        case AS_ZERO: arena->zero[arena->zeros++] = e->word; break;
        case AS_DATA: e->index = arena->pages++; break;
        case AS_DELTA: e->delta = ck_arena_add_delta(arena, ck_delta_size(&e->changes, e->nr_words)); break;
        }
        out->uncached += !e->cached;
        invalidate_known(q, e->word & CK_PFN_MASK);
    }
    ck_copy_threads_run(q->copy_threads, copy, group, group->n, GRAIN);
    group->n = 0;
}

static void stage_page(struct group *group, struct ck_capture_result *out, uint64_t word, const uint8_t *base)
{
    const struct ck_capture_request *q = group->request;
    uint64_t pfn = word & CK_PFN_MASK;

    if (ck_content(word) == CK_NOTHING) {
        ck_bit_clear(&q->mappings->populated, pfn);
        /* `in_replica` keeps its bit, because this part may never arrive. */
        if (ck_bit_test(&q->mappings->in_replica, pfn))
            q->arena->gone[q->arena->nr_gone++] = word;
        invalidate_known(q, pfn);
        if (q->cache)
            ck_page_cache_invalidate(q->cache, pfn);
        return;
    }
    ck_bit_set(&q->mappings->populated, pfn);
    ck_bit_set(&q->mappings->in_replica, pfn);
    group->entries[group->n].word = word;
    group->entries[group->n].page = ck_page_of(base, pfn);
    if (++group->n == GROUP)
        flush(group, out);
}

/* Pre-copy only: check that the types in words[0..n), of the extent mapped at `base`, are still valid. Frames may have
 * changed between types() and map(), leaving holes. Such a change may have been reported while another extent of the
 * batch was processed; `changed` has all changes reported during this iteration. */
static bool revalidate(const struct ck_capture_request *q, struct ck_capture_result *out, const uint64_t *words,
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

/* Stage words[0..n), whose pfns are in one extent. In pre-copy, clears *same and stages nothing if they have
 * changed. */
static bool stage_run(struct group *group, struct ck_capture_result *out, const uint64_t *words, uint32_t n,
                      bool precopy, bool *same)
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

        if (precopy || !ck_mappings_ready(q->mappings, pfn))
            flush(group, out); /* before an extent with collected pages can be evicted */
        rc = ck_mappings_extent(q->mappings, pfn, &base);
        if (rc)
            return ck_fail(out, CK_STEP_MAP, rc);
        out->extents++;
        if (precopy && !revalidate(q, out, words, n, base, same))
            return false;
        if (!*same)
            return true;
    }
    for (uint32_t i = 0; i < n; i++)
        stage_page(group, out, words[i], base);
    return true;
}

/* *done: the number of pages staged. Pre-copy stops early after a p2m change: the hypervisor may not report which pfns
 * have changed, so further mappings would be wasted. */
static bool stage_batch(const struct ck_capture_request *q, struct ck_capture_result *out, const uint64_t *pfns,
                        uint32_t n, bool precopy, uint32_t *done)
{
    struct group group; /* no initialiser, which would clear its 120 KiB */
    uint64_t words[CK_BATCH];
    bool ok = true, same = true;

    group.request = q;
    group.n = *done = 0;

    for (uint32_t i = 0; i < n; i++) {
        ck_bit_clear(q->pending, pfns[i]);
        ck_bit_set(q->carried, pfns[i]);
    }
    if (!ck_query_types(q, out, CK_STEP_TYPES, pfns, words, n))
        return false;
    for (uint32_t i = 0, next; ok && i < n; i = next) {
        for (next = i + 1; next < n && pfns[next] >> CK_EXTENT_SHIFT == pfns[i] >> CK_EXTENT_SHIFT;)
            next++;
        ok = stage_run(&group, out, words + i, next - i, precopy, &same);
        if (!same)
            break;
        *done = next;
    }
    if (!ok)
        return false;
    for (uint32_t i = *done; i < n; i++) { /* for the next iteration */
        ck_bit_clear(q->carried, pfns[i]);
        ck_bit_set(q->pending, pfns[i]);
    }
    flush(&group, out);
    return true;
}

/* The number of pages that fit in the next batch, whatever their types. */
static uint32_t batch_capacity(const struct ck_capture_request *q)
{
    const struct ck_arena *arena = q->arena;
    uint64_t used = ck_arena_used(arena), most;

    used = used > arena->zeros ? used : arena->zeros;
    used = used > arena->nr_gone ? used : arena->nr_gone;
    most = q->page_limit && q->page_limit < CK_BATCH ? q->page_limit : CK_BATCH;
    return (uint32_t)(arena->capacity - used < most ? arena->capacity - used : most);
}

static bool has_page_limit(const struct ck_capture_request *q)
{
    return q->page_limit && q->arena->pages + q->arena->deltas >= q->page_limit;
}

bool ck_stage_range(const struct ck_capture_request *q, struct ck_capture_result *out, uint64_t first, uint64_t end,
                    bool precopy, uint64_t *next)
{
    uint64_t pfns[CK_BATCH];
    uint64_t scanned = 0;

    for (*next = first; *next < end && batch_capacity(q) > 0 && !has_page_limit(q);) {
        uint32_t n = ck_bitmap_list(q->pending, *next, end, pfns, batch_capacity(q)), done;

        if (n == 0) {
            *next = end;
            break;
        }
        if (!stage_batch(q, out, pfns, n, precopy, &done))
            return false;
        *next = done < n ? pfns[done] : pfns[n - 1] + 1;
        scanned += done;
        if (precopy && (done < n || (q->scan_limit && scanned >= q->scan_limit)))
            break;
    }
    return true;
}
