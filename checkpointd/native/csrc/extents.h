/*
 * The combined result of a sequence of writes to one disk: sorted extents that do not overlap. The last write wins.
 *
 * Any number of threads may read a list, or one may change it. Different lists are independent, although they share
 * data. After -ENOMEM a list is valid, and has only some of the new writes.
 */
#ifndef CHECKPOINTD_EXTENTS_H
#define CHECKPOINTD_EXTENTS_H

#include <stdbool.h>
#include <stdint.h>

struct ck_disk_extent {
    uint64_t start, end;    /* bytes; start < end */
    const uint8_t *data;    /* immutable and reference-counted; NULL: zeros */
};

/* All zeros is an empty list. */
struct ck_extents {
    struct ck_disk_extent *items;
    uint64_t count, capacity;
    uint64_t size;          /* bytes of data; zeros take none */
};

/* An entry of the extent table in the journal and the undo log. */
struct ck_extent_entry {
    uint16_t disk, has_data;
    uint32_t reserved;
    uint64_t start, end;
};

/* A position in a list. All zeros is its start. */
struct ck_extents_cursor {
    uint64_t index;
    uint64_t done;          /* bytes of that extent */
};

/* Free the content of a list, which is empty afterwards. */
void ck_extents_clear(struct ck_extents *list);

/* Add a write, with a copy of its data; NULL: zeros. 0, -EINVAL unless start < end, or -ENOMEM. */
int ck_extents_add(struct ck_extents *list, uint64_t start, uint64_t end, const uint8_t *data);
/* Add the extents of another list as later writes, in linear time. 0 or -ENOMEM. */
int ck_extents_update(struct ck_extents *list, const struct ck_extents *later);
/* Add the writes to `disk` among `length` bytes of untrusted records (struct ck_write), in order. `epochs` is widened
 * to include their lowest and highest epoch. 0, -ENOMEM, or -EINVAL if a record is truncated, empty or ends beyond
 * 2^64; the list is then unchanged. */
int ck_extents_add_records(struct ck_extents *list, uint32_t disk, const uint8_t *records, uint64_t length,
                           uint64_t epochs[2]);

/* Return whether all extents start and end at multiples of `sector` bytes, which is not 0. */
bool ck_extents_aligned(const struct ck_extents *list, uint64_t sector);
/* Write `list->count` entries to `table`. */
void ck_extents_table(const struct ck_extents *list, uint16_t disk, struct ck_extent_entry *table);
/* Copy the content at the cursor to `out`, up to `room` bytes in up to `max` runs, and advance the cursor. A run
 * consists of adjacent extents. `zeros`: extents of zeros are expanded instead of skipped. Stores the offset and the
 * length of each run, and returns their number; 0: the end of the list. */
uint32_t ck_extents_gather(const struct ck_extents *list, struct ck_extents_cursor *cursor, bool zeros, uint8_t *out,
                           uint64_t room, uint64_t *offsets, uint64_t *lengths, uint32_t max);

/* Find the zeros in `count` runs, whose content is consecutive in `data`. Stores in `found` the offset and the length
 * of each sequence of whole, aligned blocks of zeros, and returns their number. That is at most the number of blocks
 * in `data`. `block` is in bytes, and not 0. */
uint64_t ck_runs_find_zeros(const uint8_t *data, const uint64_t *offsets, const uint64_t *lengths, uint64_t count,
                            uint64_t block, uint64_t *found);

#endif
