/* See write_records.h. */
#include "strict.h"
#include "write_records.h"

#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

#define SECTOR 512u     /* bytes; the unit of a guest's writes */
#define DISK_SHIFT 60   /* bits of an offset; no disk has 1 EiB */

_Static_assert(CK_DISKS_MAX <= 1u << (64 - DISK_SHIFT), "an address has the disk above the offset");
_Static_assert(SECTOR % sizeof(struct ck_write) == 0, "records have no padding, and a removed sector holds a header");

static uint64_t data_bytes(const struct ck_write *write)
{
    return write->flags & CK_WRITE_ZEROS ? 0 : write->bytes;
}

static bool is_aligned(const struct ck_write *write)
{
    return write->offset % SECTOR == 0 && write->bytes % SECTOR == 0;
}

/* ---- merging ---- */

/* A write, or a part of one. */
struct span {
    uint64_t start, end;    /* see address_of() */
    uint64_t order;         /* the index of its record; a higher one is later */
};

/* Return the start of a write in an address space that contains all disks. */
static uint64_t address_of(const struct ck_write *write)
{
    return (uint64_t)write->disk << DISK_SHIFT | write->offset;
}

static int by_start(const void *left, const void *right)
{
    const struct span *a = left, *b = right;

    return (a->start > b->start) - (a->start < b->start);
}

static int by_order(const void *left, const void *right)
{
    const struct span *a = left, *b = right;

    return a->order == b->order ? by_start(a, b) : (a->order > b->order) - (a->order < b->order);
}

static bool is_later(struct span a, struct span b)
{
    return a.order > b.order;
}

/* A binary heap. items[0] is the latest write. */
struct heap {
    struct span *items;
    uint64_t count;
};

static void push(struct heap *heap, struct span span)
{
    uint64_t at = heap->count++;

    for (; at && is_later(span, heap->items[(at - 1) / 2]); at = (at - 1) / 2)
        heap->items[at] = heap->items[(at - 1) / 2];
    heap->items[at] = span;
}

static void pop(struct heap *heap)
{
    struct span last = heap->items[--heap->count];
    uint64_t at = 0;

    for (uint64_t child = 1; child < heap->count; at = child, child = 2 * at + 1) {
        if (child + 1 < heap->count && is_later(heap->items[child + 1], heap->items[child]))
            child++;
        if (is_later(last, heap->items[child]))
            break;
        heap->items[at] = heap->items[child];
    }
    heap->items[at] = last;
}

/* Store each record's span in `writes`, unless that is NULL. Returns their number, or 0 if one is not aligned. */
static uint64_t list_writes(const struct ck_run *runs, uint32_t nr_runs, struct span *writes)
{
    uint64_t count = 0;

    for (const struct ck_run *run = runs; run < runs + nr_runs; run++) {
        for (uint64_t at = 0; at < run->bytes; count++) {
            const struct ck_write *write = (const struct ck_write *)((const uint8_t *)run->records + at);

            if (!is_aligned(write))
                return 0;
            if (writes)
                writes[count] = (struct span){ address_of(write), address_of(write) + write->bytes, count };
            at += sizeof *write + data_bytes(write);
        }
    }
    return count;
}

/* `writes` are sorted by start. */
static bool any_overlap(const struct span *writes, uint64_t count)
{
    for (uint64_t i = 1; i < count; i++)
        if (writes[i].start < writes[i - 1].end)
            return true;
    return false;
}

/* Sweep over `writes`, which are sorted by start, and store in `live` the parts that no later write covers. Returns
 * their number, which is below 2 * count. `started`: empty, with space for all writes. */
static uint64_t find_live(const struct span *writes, uint64_t count, struct heap started, struct span *live)
{
    uint64_t next = 0, at = 0, found = 0;

    while (next < count || started.count) {
        if (!started.count)
            at = writes[next].start;
        while (next < count && writes[next].start == at)
            push(&started, writes[next++]);
        struct span latest = started.items[0];
        uint64_t end = next < count && writes[next].start < latest.end ? writes[next].start : latest.end;

        if (found && live[found - 1].order == latest.order)
            live[found - 1].end = end;
        else
            live[found++] = (struct span){ at, end, latest.order };
        at = end;
        while (started.count && started.items[0].end <= at)
            pop(&started);
    }
    return found;
}

/* Store a part of a write as a record at `to`, and return the end of that. `data`: of the entire write. */
static uint8_t *store_part(uint8_t *to, struct ck_write write, const uint8_t *data, uint64_t start, uint64_t end)
{
    uint64_t skipped = start - address_of(&write);

    write.offset += skipped;
    write.bytes = end - start;
    memcpy(to, &write, sizeof write);
    if (data_bytes(&write))
        memmove(to + sizeof write, data + skipped, write.bytes);
    return to + sizeof write + data_bytes(&write);
}

/* Replace each record by its live parts, which are sorted by order. The output never overtakes the input, because at
 * least a sector is removed between two parts. Zeros have no data to remove, so their record is not split. */
static void compact(struct ck_run *runs, uint32_t nr_runs, const struct span *live, uint64_t nr_live)
{
    uint64_t order = 0, next = 0;

    for (struct ck_run *run = runs; run < runs + nr_runs; run++) {
        uint8_t *base = run->records, *to = base;

        for (const uint8_t *from = base; from < base + run->bytes; order++) {
            const struct ck_write write = *(const struct ck_write *)from;
            const uint8_t *data = from + sizeof write;
            uint64_t first = next;

            while (next < nr_live && live[next].order == order)
                next++;
            if (data_bytes(&write)) {
                for (uint64_t i = first; i < next; i++)
                    to = store_part(to, write, data, live[i].start, live[i].end);
            } else if (first < next) {
                to = store_part(to, write, NULL, live[first].start, live[next - 1].end);
            }
            from = data + data_bytes(&write);
        }
        run->bytes = (uint64_t)(to - base);
    }
}

void ck_write_records_merge(struct ck_run *runs, uint32_t nr_runs)
{
    uint64_t count = list_writes(runs, nr_runs, NULL);
    /* One allocation: `count` writes, a heap of as many, and twice as many live parts. */
    struct span *writes = count > 1 ? malloc(4 * count * sizeof *writes) : NULL;

    if (!writes)
        return;
    list_writes(runs, nr_runs, writes);
    qsort(writes, count, sizeof *writes, by_start);
    if (any_overlap(writes, count)) {
        struct span *live = writes + 2 * count;
        uint64_t nr_live = find_live(writes, count, (struct heap){ .items = writes + count }, live);

        qsort(live, nr_live, sizeof *live, by_order);
        compact(runs, nr_runs, live, nr_live);
    }
    free(writes);
}

/* ---- validation ---- */

const char *ck_write_records_check(const uint8_t *records, uint64_t length, const uint64_t *disk_bytes,
                                   uint32_t nr_disks, struct ck_write *record)
{
    uint64_t epoch = 0;

    for (uint64_t at = 0; at < length; at += sizeof *record + data_bytes(record)) {
        uint64_t left = length - at;

        *record = (struct ck_write){ 0 };
        memcpy(record, records + at, left < sizeof *record ? left : sizeof *record);
        if (left < sizeof *record || data_bytes(record) > left - sizeof *record)
            return "is truncated";
        if (record->flags & ~CK_WRITE_ZEROS)
            return "has unknown flags";
        if (record->disk >= nr_disks)
            return "names an unknown disk";
        if (!record->bytes)
            return "is empty";
        if (!is_aligned(record))
            return "is not aligned to sectors";
        if (record->offset > disk_bytes[record->disk] || record->bytes > disk_bytes[record->disk] - record->offset)
            return "ends beyond its disk";
        if (data_bytes(record) > CK_WRITE_MAX)
            return "has too much data";
        if (record->epoch < epoch)
            return "follows one of a later epoch";
        epoch = record->epoch;
    }
    return NULL;
}
