/*
 * The pause and the pre-copy iteration. Each is one call that does not enter Python, allocate or log.
 *
 * A dirty bit always has an owner (invariant 3): the hypervisor's log, until harvest ORs it into `pending`; `pending`,
 * until its page is staged; then `carried`, the bitmap of that arena, until the caller clears it after the ack. On any
 * failure, `carried` is merged back into `pending` and the arena is cleared. If the hypervisor's log is lost (harvest
 * or p2m_changes fails with an error other than -EAGAIN), every bit of `pending` is set.
 *
 * With a delta cache, a dirty page that equals its cached copy is omitted, and one with few changes becomes a delta. So
 * a pause need not clean the log. A failed call leaves the cache valid. If the part of a successful call is not applied
 * to the replica, the caller must clear the cache.
 */
#ifndef CHECKPOINTD_PAUSE_H
#define CHECKPOINTD_PAUSE_H

#include <stdbool.h>
#include <stdint.h>

#include "arena.h"
#include "digest.h"
#include "copy_threads.h"
#include "mappings.h"
#include "output.h"
#include "page_cache.h"

#define CK_TOO_MANY 1 /* status: the changed pages do not fit the arena */

/* The step at which a call failed. */
enum ck_step {
    CK_STEP_NONE,
    CK_STEP_ARENA, /* -EBUSY: `carried` is not empty; nothing was done */
    CK_STEP_SUSPEND,
    CK_STEP_P2M,
    CK_STEP_HARVEST,
    CK_STEP_TYPES,
    CK_STEP_MAP,
    CK_STEP_STAGE, /* -EPROTO: types() returned a word that is invalid in a PAGE_DATA record */
    CK_STEP_CONTEXT,
    CK_STEP_AUDIT, /* types() or map() for the audit */
    CK_STEP_DEVICES,
    CK_STEP_OUTPUT,
    CK_STEP_RESUME, /* see resume_status; the epoch is complete, but the guest may still be suspended */
};

/* All bitmaps have the cache's nr_pfns bits. */
struct ck_capture_request {
    struct ck_mappings *mappings;
    struct ck_bitmap *pending;
    struct ck_bitmap *carried; /* empty */
    struct ck_arena *arena;    /* overwritten */
    struct ck_page_cache *cache;     /* NULL: all pages are staged whole */
    const struct ck_digest_key *key; /* of the audit, of deltas, and of `known` */
    const struct ck_bitmap *audit; /* pause: what to audit; NULL: all that was ever staged */
    uint8_t *known;        /* pre-copy: digests of the secondary's pages, CK_DIGEST_SIZE bytes per pfn, zero if unknown;
                            * zeroed for each page that is staged. NULL: none is known */
    struct ck_copy_threads *copy_threads; /* pause: NULL for none */
    uint64_t cursor;       /* start pfn of the audit (pause) or of staging (pre-copy) */
    uint64_t scan_limit;   /* pre-copy: stop soon after scanning this many pages; 0: no limit */
    uint64_t page_limit;   /* pre-copy: stop soon after staging this many pages and deltas; 0: no limit */
    const struct ck_output *const *outputs; /* pause: closed in this order (output.h) */
    uint32_t nr_outputs;   /* CK_OUTPUTS_MAX at most */
    int64_t suspend_timeout_ns;
    uint64_t hot;          /* pause: pages that the last one has left in the log, and that may be unchanged */
    bool keep_log;         /* pause: do not clean the dirty log, so that its pages stay writable */
    bool skip_log;         /* pre-copy: neither read nor clean the dirty log */
    bool keep_suspended;   /* pause: leave the guest suspended on success */
    bool detect_zero;
};

struct ck_capture_result {
    int status; /* 0, CK_TOO_MANY, or negative errno */
    int resume_status;
    enum ck_step step;

    /* CLOCK_MONOTONIC nanoseconds; stopped_ns: from the return of suspend() to that of resume(). */
    int64_t suspend_ns, harvest_ns, stage_ns, context_ns, audit_ns, devices_ns, output_ns, resume_ns, stopped_ns;

    uint64_t pages, deltas, zeros, gone; /* staged: whole, as deltas, all zero, unpopulated */
    uint64_t uncached;  /* those of `pages` and `zeros` that the cache did not have */
    uint64_t unchanged; /* omitted because they equal the cache; their bits are in `carried` */
    uint64_t written;   /* the staged pages, and the unchanged ones beyond `hot` */
    uint64_t known;     /* skipped because the secondary has them; their bits are in `carried` */
    uint64_t dirty;     /* bits in `pending` after the harvest */
    uint64_t remaining; /* bits in `pending` at the end */
    uint64_t extents;   /* that were read; one that spans two batches counts twice */
    double mapping_fill; /* their share of the mapping cache; 0 as long as that has evicted nothing */
    uint64_t audited;
    uint64_t cursor; /* for the next call of the same kind */
    uint32_t nr_closed; /* outputs that were closed: all, or those before the one that failed */
    uint64_t closed[CK_OUTPUTS_MAX]; /* the epoch number that each of them returned */
};

/* One epoch: suspend, harvest FINAL, stage everything, context, audit, devices, close the outputs, resume.
 * If devices() returns -EAGAIN, the steps up to it are repeated once.
 * The guest is resumed on every path that called suspend(), except after a success with `keep_suspended`. */
void ck_pause(const struct ck_capture_request *request, struct ck_capture_result *outcome);

/* One pre-copy iteration while the guest runs: harvest CLEAN, then stage as much as fits, from the cursor upwards with
 * wraparound. The remainder stays in `pending`. */
void ck_precopy(const struct ck_capture_request *request, struct ck_capture_result *outcome);

/* Resume a guest that has suspended after suspend() timed out. Returns 1 if it had suspended, 0 if not, or a negative
 * errno. `table` is a struct ck_hypervisor. */
int ck_resume_late(void *table);

/* Merge the dirty log into `pending` without clearing it, while the guest runs. Returns the bits in `pending`. A lost
 * log sets them all, and the next harvest reports the error. */
uint64_t ck_count_dirty(void *table, struct ck_bitmap *pending);

#endif
