#include "strict.h"
#include "pause.h"

#include <errno.h>
#include <string.h>

#include "bitmap.h"
#include "clock.h"
#include "stage.h"

/* The smallest dirty set for which waking the copy threads pays off. */
#define MIN_PARALLEL_PAGES 512u

/* Returns the time since *mark, and moves the mark. */
static int64_t lap(int64_t *mark)
{
    int64_t then = *mark;

    *mark = ck_now_ns();
    return *mark - then;
}

/* Return all staged pages to `pending`, and clear the arena. */
static void roll_back(const struct ck_capture_request *q, struct ck_capture_result *out)
{
    ck_bitmap_or(q->pending, q->carried);
    ck_bitmap_clear(q->carried);
    if (q->arena->deltas) /* they have been applied to the cache */
        ck_page_cache_clear(q->cache);
    ck_arena_clear(q->arena);
    out->pages = out->deltas = out->zeros = out->gone = out->uncached = out->unchanged = out->written = 0;
    out->known = out->audited = 0;
    out->cursor = q->cursor;
}

static int merge_log(const struct ck_hypervisor *hypervisor, struct ck_bitmap *pending, int mode)
{
    int rc = hypervisor->harvest(hypervisor->domain, pending, mode);

    if (rc < 0 && rc != -EAGAIN)
        ck_bitmap_fill(pending); /* the log is lost: any page may be dirty */
    ck_bitmap_trim(pending);
    return rc;
}

/* Invalidate stale mappings, and merge the hypervisor's dirty log into `pending`, unless the request skips it. */
static bool harvest(const struct ck_capture_request *q, struct ck_capture_result *out, int mode)
{
    struct ck_mappings *cache = q->mappings;
    const struct ck_hypervisor *hypervisor = cache->hypervisor;
    int64_t changes = mode & CK_HARVEST_FINAL ? ck_mappings_detect_changes(cache)
                                              : ck_mappings_refresh(cache);
    int rc;

    ck_mappings_take_changed(cache, q->pending);
    if (changes < 0)
        return ck_fail(out, CK_STEP_P2M, changes);
    rc = q->skip_log ? 0 : merge_log(hypervisor, q->pending, mode);
    if (rc)
        return ck_fail(out, CK_STEP_HARVEST, rc);
    out->dirty = ck_bitmap_count(q->pending);
    return true;
}

static void seal(const struct ck_capture_request *q, struct ck_capture_result *out)
{
    const struct ck_mappings_stats *mappings = &q->mappings->stats;

    if (mappings->evicted && mappings->mapped_extents)
        out->mapping_fill = (double)out->extents / (double)mappings->mapped_extents;
    ck_arena_seal(q->arena);
    out->pages = q->arena->pages;
    out->zeros = q->arena->zeros;
    out->gone = q->arena->nr_gone;
    out->deltas = q->arena->deltas;
    out->written = out->pages + out->deltas + out->zeros + out->gone;
    if (out->unchanged > q->hot)
        out->written += out->unchanged - q->hot;
}

/* Update the cache with the pages that were not staged as deltas. This is not part of the pause, because the cache's
 * memory is allocated on demand. Zero pages are worth their space only if they stay in the log. */
static void update_cache(const struct ck_capture_request *q)
{
    static const uint8_t zeros[CK_PAGE_SIZE];
    const struct ck_arena *arena = q->arena;

    if (!q->cache)
        return;
    for (uint64_t i = 0; i < arena->zeros; i++) {
        if (q->keep_log)
            ck_page_cache_store(q->cache, arena->zero[i] & CK_PFN_MASK, zeros);
        else
            ck_page_cache_invalidate(q->cache, arena->zero[i] & CK_PFN_MASK);
    }
    for (uint64_t i = 0, word; i < arena->pages; i++) {
        const uint8_t *page = ck_arena_get(arena, i, &word);

        ck_page_cache_store(q->cache, word & CK_PFN_MASK, page);
    }
    ck_simd->copied();
}

static bool write_context(const struct ck_capture_request *q, struct ck_capture_result *out)
{
    const struct ck_hypervisor *hypervisor = q->mappings->hypervisor;
    struct ck_arena *arena = q->arena;
    int64_t length = hypervisor->context(hypervisor->domain, arena->context,
                                         arena->context_capacity);

    if (length < 0 || (uint64_t)length > arena->context_capacity)
        return ck_fail(out, CK_STEP_CONTEXT, length);
    arena->context_length = (uint64_t)length;
    return true;
}

static bool write_devices(const struct ck_capture_request *q, struct ck_capture_result *out)
{
    const struct ck_hypervisor *hypervisor = q->mappings->hypervisor;
    struct ck_arena *arena = q->arena;
    int64_t length = hypervisor->devices(hypervisor->domain, arena->devices, CK_DEVICES_SIZE);

    if (length < 0 || length > CK_DEVICES_SIZE)
        return ck_fail(out, CK_STEP_DEVICES, length);
    arena->devices_length = (uint64_t)length;
    return true;
}

/* List the pages of [first, end) that the replica should already have as they are now: `max` at most. */
static uint32_t list_clean(const struct ck_capture_request *q, uint64_t first, uint64_t end, uint64_t *pfns,
                           uint32_t max)
{
    const struct ck_bitmap *populated = &q->mappings->populated;
    uint32_t found = 0;

    for (uint64_t i = first / 64; i * 64 < end && found < max; i++) {
        uint64_t clean = populated->words[i] & ~q->carried->words[i];

        if (q->audit)
            clean &= q->audit->words[i];
        if (clean)
            found += ck_word_list(clean, i == first / 64 ? first % 64 : 0,
                                  end - i * 64 < 64 ? end - i * 64 : 64, i * 64, pfns + found,
                                  max - found);
        else if ((i + 1) % CK_BLOCK_WORDS == 0) /* holes, most of a PVH guest's map */
            i = ck_bitmap_next_block(populated, (i + 1) / CK_BLOCK_WORDS) * CK_BLOCK_WORDS - 1;
    }
    return found;
}

/* Take the digests of a sample of clean pages, to detect writes that the dirty log has missed (invariant 10).
 * At most audit_capacity pages are examined, whatever their types. */
static bool audit(const struct ck_capture_request *q, struct ck_capture_result *out)
{
    struct ck_mappings *cache = q->mappings;
    struct ck_arena *arena = q->arena;
    uint64_t pfns[CK_BATCH], words[CK_BATCH];
    uint32_t n = list_clean(q, q->cursor, cache->nr_pfns, pfns, arena->audit_capacity);

    if (n < arena->audit_capacity)
        n += list_clean(q, 0, q->cursor, pfns + n, arena->audit_capacity - n);
    if (n == 0)
        return true;
    if (!ck_query_types(q, out, CK_STEP_AUDIT, pfns, words, n))
        return false;
    for (uint32_t i = 0; i < n; i++) {
        struct ck_audit *entry = &arena->audit[arena->audited];
        const uint8_t *base;
        int rc;

        if (ck_content(words[i]) != CK_DATA)
            continue;
        rc = ck_mappings_extent(cache, pfns[i], &base);
        if (rc)
            return ck_fail(out, CK_STEP_AUDIT, rc);
        entry->pfn = pfns[i];
        ck_digest(q->key, ck_page_of(base, pfns[i]), CK_PAGE_SIZE, entry->digest);
        arena->audited++;
    }
    out->audited = arena->audited;
    out->cursor = (pfns[n - 1] + 1) % cache->nr_pfns;
    return true;
}

static void close_outputs(const struct ck_capture_request *q, struct ck_capture_result *out)
{
    for (uint32_t i = 0; i < q->nr_outputs; i++) {
        const struct ck_output *output = q->outputs[i];
        int rc = output->close(output->self, &out->closed[i]);

        if (rc) {
            ck_fail(out, CK_STEP_OUTPUT, rc);
            return;
        }
        out->nr_closed++;
    }
}

/* The work that is done while the guest is suspended. */
static void checkpoint(const struct ck_capture_request *q, struct ck_capture_result *out, int64_t mark)
{
    uint64_t end;
    bool ok = harvest(q, out, CK_HARVEST_FINAL | (q->keep_log ? CK_HARVEST_PEEK : CK_HARVEST_CLEAN));

    out->harvest_ns = lap(&mark);
    if (!ok)
        return;
    if (out->dirty > q->arena->capacity + q->hot) {
        out->status = CK_TOO_MANY;
        return;
    }
    if (out->dirty >= MIN_PARALLEL_PAGES)
        ck_copy_threads_wake(q->copy_threads);
    ok = ck_stage_range(q, out, 0, q->mappings->nr_pfns, false, &end);
    ck_copy_threads_sleep(q->copy_threads);
    if (ok && ck_bitmap_any(q->pending)) { /* hot pages have filled the arena */
        out->status = CK_TOO_MANY;
        ok = false;
    }
    if (ok)
        seal(q, out);
    out->stage_ns = lap(&mark);
    if (!ok)
        return;
    /* After the pages: for a dying domain Xen returns success and an old dirty bitmap, so only reading the registers
     * fails such an epoch. */
    ok = write_context(q, out);
    out->context_ns = lap(&mark);
    if (!ok)
        return;
    ok = audit(q, out);
    out->audit_ns = lap(&mark);
    if (!ok)
        return;
    /* Last, because the device model has been saving its state in parallel since the guest was suspended. */
    ok = write_devices(q, out);
    out->devices_ns = lap(&mark);
    if (!ok)
        return;
    close_outputs(q, out);
    out->output_ns = lap(&mark);
}

static bool begin(const struct ck_capture_request *q, struct ck_capture_result *out)
{
    memset(out, 0, sizeof *out);
    out->cursor = q->cursor;
    if (ck_bitmap_any(q->carried))
        return ck_fail(out, CK_STEP_ARENA, -EBUSY);
    ck_arena_clear(q->arena);
    return true;
}

/* The device model may have changed the guest during checkpoint(). Stop it, and start over. */
static void repeat_checkpoint(const struct ck_capture_request *q, struct ck_capture_result *out)
{
    const struct ck_hypervisor *hypervisor = q->mappings->hypervisor;
    int rc;

    roll_back(q, out);
    out->status = 0;
    out->step = CK_STEP_NONE;
    out->extents = 0;
    ck_mappings_drop_stale(q->mappings);
    rc = hypervisor->suspend(hypervisor->domain, q->suspend_timeout_ns);
    if (rc)
        ck_fail(out, CK_STEP_SUSPEND, rc);
    else
        checkpoint(q, out, ck_now_ns());
}

void ck_pause(const struct ck_capture_request *q, struct ck_capture_result *out)
{
    const struct ck_hypervisor *hypervisor = q->mappings->hypervisor;
    bool is_brief = hypervisor->suspend_briefly && !q->keep_suspended;
    int64_t mark = ck_now_ns(), stopped, resuming;
    int rc;

    if (!begin(q, out))
        return;
    rc = (is_brief ? hypervisor->suspend_briefly : hypervisor->suspend)(hypervisor->domain, q->suspend_timeout_ns);
    out->suspend_ns = lap(&mark);
    stopped = mark;
    if (rc)
        ck_fail(out, CK_STEP_SUSPEND, rc); /* the guest may have suspended anyway: it is resumed below */
    else
        checkpoint(q, out, mark);
    if (is_brief && out->step == CK_STEP_DEVICES && out->status == -EAGAIN)
        repeat_checkpoint(q, out);

    resuming = ck_now_ns();
    if (!q->keep_suspended || out->status) {
        out->resume_status = hypervisor->resume(hypervisor->domain);
        if (out->resume_status > 0)
            out->resume_status = 0; /* it had suspended late */
    }
    mark = ck_now_ns();
    out->resume_ns = mark - resuming;
    out->stopped_ns = mark - stopped;

    /* The guest is running again, so this adds no downtime. An extent that cannot be unmapped is retried later. */
    ck_mappings_drop_stale(q->mappings);
    if (out->status)
        roll_back(q, out);
    else
        update_cache(q);
    if (!out->status && out->resume_status)
        out->step = CK_STEP_RESUME;
    out->remaining = ck_bitmap_count(q->pending);
}

void ck_precopy(const struct ck_capture_request *q, struct ck_capture_result *out)
{
    int64_t mark = ck_now_ns();
    uint64_t nr_pfns = q->mappings->nr_pfns;
    bool ok;

    if (!begin(q, out))
        return;
    ok = harvest(q, out, CK_HARVEST_CLEAN);
    out->harvest_ns = lap(&mark);
    if (q->known) /* the digests limit the sync, not the link */
        ck_copy_threads_wake(q->copy_threads);
    ok = ok && ck_stage_range(q, out, q->cursor, nr_pfns, true, &out->cursor);
    if (ok && out->cursor == nr_pfns)
        ok = ck_stage_range(q, out, 0, q->cursor, true, &out->cursor);
    ck_copy_threads_sleep(q->copy_threads);
    if (ok)
        seal(q, out);
    else
        roll_back(q, out);
    out->stage_ns = lap(&mark);
    update_cache(q);
    ck_mappings_take_changed(q->mappings, q->pending); /* changes during this iteration */
    out->remaining = ck_bitmap_count(q->pending);
}

uint64_t ck_count_dirty(void *table, struct ck_bitmap *pending)
{
    merge_log(table, pending, CK_HARVEST_PEEK);
    return ck_bitmap_count(pending);
}

int ck_resume_late(void *table)
{
    const struct ck_hypervisor *hypervisor = table;

    return hypervisor->resume(hypervisor->domain);
}
