/*
 * Staging: pending pages into an arena. For pause.c only.
 */
#ifndef CHECKPOINTD_STAGE_H
#define CHECKPOINTD_STAGE_H

#include <errno.h>

#include "pause.h"

/* Pages of one call of types(): the most that Xen's getpageframeinfo3 takes. */
#define CK_BATCH 1024u

/* Note a failure; a positive answer where only 0 means success breaks the port's contract. Returns
 * false. */
static inline bool ck_fail(struct ck_capture_result *out, enum ck_step step, int64_t rc)
{
    out->status = rc < 0 ? (int)rc : -EPROTO;
    out->step = step;
    return false;
}

/* What lies behind a pfn, by its PAGE_DATA word. */
enum ck_content { CK_DATA, CK_NOTHING, CK_INVALID };

static inline enum ck_content ck_content(uint64_t word)
{
    switch (word >> CK_TYPE_SHIFT) {
    case 0: case 1: case 2: case 3: case 4: /* NOTAB; L1TAB..L4TAB of a PV guest */
    case 9: case 10: case 11: case 12:      /* the same, pinned */
        return CK_DATA;
    case CK_TYPE_BROKEN: case CK_TYPE_XTAB:
        return CK_NOTHING;
    default: /* 5..8 are reserved; XALLOC is of senders long gone */
        return CK_INVALID;
    }
}

static inline const uint8_t *ck_page_of(const uint8_t *base, uint64_t pfn)
{
    return base + pfn % CK_EXTENT_PAGES * CK_PAGE_SIZE;
}

/* Ask for the types of pfns[0..n), into words, and check that the answer is about them. */
bool ck_query_types(const struct ck_capture_request *q, struct ck_capture_result *out, enum ck_step step,
                  const uint64_t *pfns, uint64_t *words, uint32_t n);

/* Stage what is pending in [first, end), as far as there is room; *next is where it stopped. */
bool ck_stage_range(const struct ck_capture_request *q, struct ck_capture_result *out, uint64_t first,
                    uint64_t end, bool live, uint64_t *next);

#endif
