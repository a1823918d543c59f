/*
 * Stages pending pages into an arena. Used by pause.c only.
 */
#ifndef CHECKPOINTD_STAGE_H
#define CHECKPOINTD_STAGE_H

#include <errno.h>

#include "pause.h"

/* Pages per call of types(): the limit of Xen's getpageframeinfo3. */
#define CK_BATCH 1024u

/* Record a failure and return false. A positive `rc` violates the hypervisor interface, and becomes -EPROTO. */
static inline bool ck_fail(struct ck_capture_result *out, enum ck_step step, int64_t rc)
{
    out->status = rc < 0 ? (int)rc : -EPROTO;
    out->step = step;
    return false;
}

/* The kind of page that a PAGE_DATA word describes. */
enum ck_content { CK_DATA, CK_NOTHING, CK_INVALID };

static inline enum ck_content ck_content(uint64_t word)
{
    switch (word >> CK_TYPE_SHIFT) {
    case 0: case 1: case 2: case 3: case 4: /* NOTAB; L1TAB..L4TAB of a PV guest */
    case 9: case 10: case 11: case 12:      /* the same, pinned */
        return CK_DATA;
    case CK_TYPE_BROKEN: case CK_TYPE_XTAB:
        return CK_NOTHING;
    default: /* 5..8 are reserved; XALLOC is obsolete */
        return CK_INVALID;
    }
}

static inline const uint8_t *ck_page_of(const uint8_t *base, uint64_t pfn)
{
    return base + pfn % CK_EXTENT_PAGES * CK_PAGE_SIZE;
}

/* Query the types of pfns[0..n) into `words`, and validate the reply. */
bool ck_query_types(const struct ck_capture_request *q, struct ck_capture_result *out, enum ck_step step,
                    const uint64_t *pfns, uint64_t *words, uint32_t n);

/* Stage the pending pages in [first, end) until the arena is full. *next is the pfn at which it stopped. */
bool ck_stage_range(const struct ck_capture_request *q, struct ck_capture_result *out, uint64_t first, uint64_t end,
                    bool precopy, uint64_t *next);

#endif
