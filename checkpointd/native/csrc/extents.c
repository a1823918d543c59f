/* See extents.h. */
#include "strict.h"
#include "extents.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "write_log.h"

/* ---- data ---- */

/* Precedes the data of an extent. Lists of different threads may share it, so it is accessed with __atomic builtins. */
static uint64_t *references(const uint8_t *data)
{
    return (uint64_t *)(uintptr_t)data - 1;
}

/* Make an extent with a copy of `data`, which may be NULL. */
static int make(struct ck_disk_extent *extent, uint64_t start, uint64_t end, const uint8_t *data)
{
    uint64_t *block;

    *extent = (struct ck_disk_extent){ start, end, NULL };
    if (!data)
        return 0;
    if (end - start > SIZE_MAX - sizeof *block || !(block = malloc(sizeof *block + (end - start))))
        return -ENOMEM;
    *block = 1;
    extent->data = memcpy(block + 1, data, end - start);
    return 0;
}

/* Copy a part of an extent. A reference would keep the overwritten part in memory, beyond the list's `size`. */
static int cut(struct ck_disk_extent *part, const struct ck_disk_extent *whole, uint64_t start, uint64_t end)
{
    return make(part, start, end, whole->data ? whole->data + (start - whole->start) : NULL);
}

static void release(const struct ck_disk_extent *extent)
{
    if (extent->data && __atomic_sub_fetch(references(extent->data), 1, __ATOMIC_ACQ_REL) == 0)
        free(references(extent->data));
}

static uint64_t size_of(const struct ck_disk_extent *extent)
{
    return extent->data ? extent->end - extent->start : 0;
}

/* ---- changing a list ---- */

void ck_extents_clear(struct ck_extents *list)
{
    for (uint64_t i = 0; i < list->count; i++)
        release(&list->items[i]);
    free(list->items);
    *list = (struct ck_extents){ 0 };
}

static int reserve(struct ck_extents *list, uint64_t count)
{
    struct ck_disk_extent *items;

    if (count <= list->capacity)
        return 0;
    if (count < 2 * list->capacity)
        count = 2 * list->capacity;
    if (!(items = realloc(list->items, count * sizeof *items)))
        return -ENOMEM;
    list->items = items;
    list->capacity = count;
    return 0;
}

/* Return the index of the first extent that ends after `offset`. */
static uint64_t search(const struct ck_extents *list, uint64_t offset)
{
    uint64_t low = 0, high = list->count;

    while (low < high) {
        uint64_t middle = low + (high - low) / 2;

        if (list->items[middle].end > offset)
            high = middle;
        else
            low = middle + 1;
    }
    return low;
}

/* Replace what an extent overlaps. Consumes its reference, also on failure, which leaves the list unchanged. */
static int insert(struct ck_extents *list, struct ck_disk_extent extent)
{
    struct ck_disk_extent parts[3]; /* what remains on the left, the extent, and what remains on the right */
    uint64_t first = search(list, extent.start), last = first, count = 0;
    int status = reserve(list, list->count + 2);

    while (last < list->count && list->items[last].start < extent.end)
        last++;
    if (!status && first < last && list->items[first].start < extent.start)
        status = cut(&parts[count++], &list->items[first], list->items[first].start, extent.start);
    parts[count++] = extent;
    if (!status && first < last && list->items[last - 1].end > extent.end)
        status = cut(&parts[count++], &list->items[last - 1], extent.end, list->items[last - 1].end);
    if (status) {
        while (count)
            release(&parts[--count]);
        return status;
    }
    for (uint64_t i = first; i < last; i++) {
        list->size -= size_of(&list->items[i]);
        release(&list->items[i]);
    }
    memmove(&list->items[first + count], &list->items[last], (list->count - last) * sizeof extent);
    for (uint64_t i = 0; i < count; i++) {
        list->items[first + i] = parts[i];
        list->size += size_of(&parts[i]);
    }
    list->count = list->count - (last - first) + count;
    return 0;
}

int ck_extents_add(struct ck_extents *list, uint64_t start, uint64_t end, const uint8_t *data)
{
    struct ck_disk_extent extent;
    int status = start < end ? make(&extent, start, end, data) : -EINVAL;

    return status ? status : insert(list, extent);
}

int ck_extents_update(struct ck_extents *list, const struct ck_extents *later)
{
    struct ck_extents merged = { .size = list->size };
    uint64_t moved = 0;
    int status;

    if (!later->count)
        return 0;
    /* A write adds at most two extents, so the array does not grow below. */
    if ((status = reserve(&merged, list->count + 2 * later->count)))
        return status;
    /* Each write is inserted before the extents behind it are moved, so insert() shifts at most one. */
    for (uint64_t i = 0; i < later->count && !status; i++) {
        struct ck_disk_extent extent = later->items[i];

        while (moved < list->count && list->items[moved].start < extent.end)
            merged.items[merged.count++] = list->items[moved++];
        if (extent.data)
            __atomic_add_fetch(references(extent.data), 1, __ATOMIC_RELAXED);
        status = insert(&merged, extent);
    }
    while (moved < list->count)
        merged.items[merged.count++] = list->items[moved++];
    free(list->items);
    *list = merged;
    return status;
}

int ck_extents_add_records(struct ck_extents *list, uint32_t disk, const uint8_t *records, uint64_t length,
                           uint64_t epochs[2])
{
    struct ck_extents added = { 0 }; /* separate, because each insertion into a long list would shift half of it */
    int status = 0;

    for (uint64_t at = 0; at < length && !status;) {
        struct ck_write record;
        const uint8_t *data = NULL;

        status = -EINVAL;
        if (length - at < sizeof record)
            break;
        memcpy(&record, records + at, sizeof record);
        at += sizeof record;
        if (!record.bytes || record.bytes > UINT64_MAX - record.offset)
            break;
        if (!(record.flags & CK_WRITE_ZEROS)) {
            if (record.bytes > length - at)
                break;
            data = records + at;
            at += record.bytes;
        }
        status = 0;
        if (record.disk != disk)
            continue;
        epochs[0] = record.epoch < epochs[0] ? record.epoch : epochs[0];
        epochs[1] = record.epoch > epochs[1] ? record.epoch : epochs[1];
        status = ck_extents_add(&added, record.offset, record.offset + record.bytes, data);
    }
    if (!status)
        status = ck_extents_update(list, &added);
    ck_extents_clear(&added);
    return status;
}

/* ---- reading a list ---- */

bool ck_extents_aligned(const struct ck_extents *list, uint64_t sector)
{
    for (uint64_t i = 0; i < list->count; i++)
        if (list->items[i].start % sector || list->items[i].end % sector)
            return false;
    return true;
}

void ck_extents_table(const struct ck_extents *list, uint16_t disk, struct ck_extent_entry *table)
{
    for (uint64_t i = 0; i < list->count; i++) {
        const struct ck_disk_extent *extent = &list->items[i];

        table[i] = (struct ck_extent_entry){ disk, extent->data != NULL, 0, extent->start, extent->end };
    }
}

uint32_t ck_extents_gather(const struct ck_extents *list, struct ck_extents_cursor *cursor, bool zeros, uint8_t *out,
                           uint64_t room, uint64_t *offsets, uint64_t *lengths, uint32_t max)
{
    uint32_t runs = 0;

    for (; cursor->index < list->count && room; cursor->index++, cursor->done = 0) {
        const struct ck_disk_extent *extent = &list->items[cursor->index];
        uint64_t start = extent->start + cursor->done, left = extent->end - start, step = left < room ? left : room;

        if (!extent->data && !zeros)
            continue;
        if (!runs || offsets[runs - 1] + lengths[runs - 1] != start) {
            if (runs == max)
                break;
            offsets[runs] = start;
            lengths[runs++] = 0;
        }
        if (extent->data)
            memcpy(out, extent->data + cursor->done, step);
        else
            memset(out, 0, step);
        lengths[runs - 1] += step;
        cursor->done += step;
        out += step;
        room -= step;
        if (step < left)
            break;
    }
    return runs;
}

/* ---- runs ---- */

static bool is_zero(const uint8_t *data, uint64_t length)
{
    return !data[0] && memcmp(data, data + 1, length - 1) == 0;
}

uint64_t ck_runs_find_zeros(const uint8_t *data, const uint64_t *offsets, const uint64_t *lengths, uint64_t count,
                            uint64_t block, uint64_t *found)
{
    uint64_t words = 0;

    for (uint64_t run = 0; run < count; data += lengths[run++]) {
        bool follows_zeros = false;

        for (uint64_t at = (block - offsets[run] % block) % block; at + block <= lengths[run]; at += block) {
            bool zero = is_zero(data + at, block);

            if (zero && follows_zeros) {
                found[words - 1] += block;
            } else if (zero) {
                found[words++] = offsets[run] + at;
                found[words++] = block;
            }
            follows_zeros = zero;
        }
    }
    return words / 2;
}
