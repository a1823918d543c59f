/* See write_log.h. */
#include "strict.h"
#include "write_log.h"

#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "clock.h"
#include "event.h"

#define LOAD(word) __atomic_load_n(&(word), __ATOMIC_SEQ_CST)
#define STORE(word, value) __atomic_store_n(&(word), (value), __ATOMIC_SEQ_CST)
#define ADD(word, value) __atomic_fetch_add(&(word), (value), __ATOMIC_SEQ_CST)

#define PAGE 4096u
#define PAGE_TABLE (2u << 20)   /* bytes mapped by one page-table page */
#define BLOCK 4096u             /* bytes; the usual file system block */
#define INDEX_SIZE 8192u        /* indexed blocks of the open epoch, whose records can be overwritten */
#define ZEROS_MAX (32ull << 20) /* bytes of zeros in one record, so that it is written in microseconds */
#define POLL_INTERVAL_NS 200000 /* for ring space: 0.2 ms, short compared with any disk's flush */

/* Positions increase monotonically, and position % ring_bytes is the offset in memory. Records are never split: if one
 * does not fit before the end of the ring, a CK_WRITE_SKIP fills the remainder. */
struct ck_write_log {
    struct ck_write_log_state *state;
    uint64_t size;
    uint64_t *regions, *masks;
    uint8_t *ring;
    int wanted;
    struct ck_output output;
    uint64_t taken;                 /* primary only: the position after the last listed record */
    /* Writer only. */
    uint64_t signalled;             /* the last epoch for which `wanted` was signalled */
    /* The record of each block in the open epoch. After a hash collision, a new record is appended instead. */
    struct block_entry { uint64_t epoch, disk, block, position; } index[INDEX_SIZE];
};

static uint64_t pages(uint64_t bytes)
{
    return (bytes + PAGE - 1) / PAGE * PAGE;
}

static uint64_t record_size(uint64_t data_bytes)
{
    return (sizeof(struct ck_write) + data_bytes + sizeof(struct ck_write) - 1) / sizeof(struct ck_write)
           * sizeof(struct ck_write);
}

static uint64_t regions_of(uint64_t disk_bytes)
{
    return (disk_bytes + CK_REGION_BYTES - 1) / CK_REGION_BYTES;
}

/* ---- the memory ---- */

static uint64_t size_of(uint64_t nr_regions, uint64_t ring_bytes)
{
    return pages(sizeof(struct ck_write_log_state)) + pages(nr_regions * 16) + ring_bytes;
}

int ck_write_log_format(int fd, const uint64_t *disk_bytes, uint32_t nr_disks, uint64_t ring_bytes)
{
    struct ck_write_log *wlog;
    struct ck_write_log_state state = { .nr_disks = nr_disks, .ring_bytes = ring_bytes, .open_epoch = 2 };

    if (nr_disks == 0 || nr_disks > CK_DISKS_MAX || ring_bytes < 4 * CK_WRITE_MAX || ring_bytes & (ring_bytes - 1))
        return -EINVAL;
    for (uint32_t i = 0; i < nr_disks; i++) {
        state.disk_bytes[i] = disk_bytes[i];
        state.first_region[i] = state.nr_regions;
        state.nr_regions += regions_of(disk_bytes[i]);
    }
    /* Allocate everything now: on a full tmpfs, a later page fault would kill the process. */
    if (ftruncate(fd, 0) != 0)
        return -errno;
    int rc = -posix_fallocate(fd, 0, (off_t)size_of(state.nr_regions, ring_bytes));
    if (rc != 0)
        return rc;
    if (pwrite(fd, &state, sizeof state, 0) != sizeof state)
        return -errno;
    rc = ck_write_log_map(fd, -1, &wlog);
    if (rc != 0)
        return rc;
    for (uint64_t i = 0; i < state.nr_regions; i++)
        wlog->regions[i] = 1;
    ck_write_log_free(wlog);
    return 0;
}

static int close_epoch(void *self, uint64_t *closed)
{
    struct ck_write_log *wlog = self;

    *closed = ADD(wlog->state->open_epoch, 1);
    return 0;
}

int ck_write_log_map(int fd, int wanted, struct ck_write_log **out)
{
    struct ck_write_log *wlog = calloc(1, sizeof *wlog);
    struct stat file;

    if (!wlog)
        return -ENOMEM;
    if (fstat(fd, &file) != 0 || file.st_size < (off_t)sizeof(struct ck_write_log_state)) {
        free(wlog);
        return -EINVAL;
    }
    wlog->size = (uint64_t)file.st_size;
    wlog->state = mmap(NULL, wlog->size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (wlog->state == MAP_FAILED) {
        int error = errno;
        free(wlog);
        return -error;
    }
    if (size_of(wlog->state->nr_regions, wlog->state->ring_bytes) != wlog->size) {
        ck_write_log_free(wlog);
        return -EINVAL;
    }
    wlog->regions = (uint64_t *)((uint8_t *)wlog->state + pages(sizeof *wlog->state));
    wlog->masks = wlog->regions + wlog->state->nr_regions;
    wlog->ring = (uint8_t *)wlog->state + wlog->size - wlog->state->ring_bytes;
    wlog->wanted = wanted;
    wlog->output = (struct ck_output){ .self = wlog, .close = close_epoch };
    wlog->taken = LOAD(wlog->state->tail);
    *out = wlog;
    return 0;
}

void ck_write_log_free(struct ck_write_log *wlog)
{
    if (!wlog)
        return;
    munmap(wlog->state, wlog->size);
    free(wlog);
}

struct ck_write_log_state *ck_write_log_state(struct ck_write_log *wlog)
{
    return wlog->state;
}

uint64_t *ck_write_log_regions(struct ck_write_log *wlog)
{
    return wlog->regions;
}

void ck_write_log_written(struct ck_write_log *wlog, uint64_t closed, uint64_t first, uint64_t nr, uint8_t *bitmap)
{
    for (uint64_t i = 0; i < nr; i++)
        bitmap[i] = LOAD(wlog->regions[first + i]) > closed;
}

void ck_write_log_fill_masks(struct ck_write_log *wlog, uint64_t first, uint64_t nr)
{
    for (uint64_t i = first; i < first + nr; i++)
        STORE(wlog->masks[i], UINT64_MAX);
}

void ck_write_log_collect(struct ck_write_log *wlog, uint64_t first, uint64_t nr, int clear, uint64_t *masks,
                          uint8_t *bitmap)
{
    for (uint64_t i = 0; i < nr; i++) {
        uint64_t *shared = &wlog->masks[first + i], mask = LOAD(*shared);

        if (mask) {
            masks[i] |= clear ? __atomic_exchange_n(shared, 0, __ATOMIC_SEQ_CST) : mask;
            bitmap[i] = 1;
        }
    }
}

uint64_t ck_write_log_count_blocks(const uint64_t *masks, const uint8_t *bitmap, uint64_t nr)
{
    uint64_t count = 0;

    for (uint64_t i = 0; i < nr; i++)
        if (bitmap[i])
            count += (uint64_t)__builtin_popcountll(masks[i]);
    return count;
}

static struct ck_write *record_at(const struct ck_write_log *wlog, uint64_t position)
{
    return (struct ck_write *)(wlog->ring + position % wlog->state->ring_bytes);
}

/* ---- the writer ---- */

static struct block_entry *index_entry(struct ck_write_log *wlog, uint32_t disk, uint64_t block)
{
    return &wlog->index[(block + disk * 4099ull) % INDEX_SIZE];
}

/* Overwrite the open epoch's record of exactly this range. False: there is none, or a later record overlaps it. */
static bool overwrite(struct ck_write_log *wlog, const struct ck_write *write, const void *data)
{
    const struct block_entry *first = index_entry(wlog, write->disk, write->offset / BLOCK);

    for (uint64_t block = write->offset / BLOCK; block * BLOCK < write->offset + write->bytes; block++) {
        const struct block_entry *each = index_entry(wlog, write->disk, block);

        if (each->epoch != write->epoch || each->disk != write->disk || each->block != block
            || each->position != first->position)
            return false;
    }
    struct ck_write *there = record_at(wlog, first->position);

    if (there->offset != write->offset || there->bytes != write->bytes || there->flags != write->flags)
        return false;
    if (data)
        memcpy(there + 1, data, write->bytes);
    return true;
}

/* Append a record. False: the ring is full. */
static bool append(struct ck_write_log *wlog, const struct ck_write *write, const void *data)
{
    struct ck_write_log_state *state = wlog->state;
    uint64_t size = record_size(data ? write->bytes : 0);
    uint64_t head = state->head, tail = LOAD(state->tail), place = head;
    uint64_t rest = state->ring_bytes - head % state->ring_bytes;

    if (rest < size)
        place += rest;
    if (place + size - tail > state->ring_bytes)
        return false;
    if (place != head)
        *record_at(wlog, head) = (struct ck_write){ .flags = CK_WRITE_SKIP, .epoch = write->epoch };
    struct ck_write *record = record_at(wlog, place);
    *record = *write;
    if (data) {
        memcpy(record + 1, data, write->bytes);
        memset((uint8_t *)(record + 1) + write->bytes, 0, size - sizeof *record - write->bytes);
    }
    for (uint64_t block = write->offset / BLOCK; block * BLOCK < write->offset + write->bytes; block++)
        *index_entry(wlog, write->disk, block) =
            (struct block_entry){ write->epoch, write->disk, block, place };
    STORE(state->head, place + size);
    uint64_t limit = LOAD(state->mirror_limit);

    if (wlog->wanted >= 0 && wlog->signalled != write->epoch
        && place + size - tail > (limit ? limit : state->ring_bytes) / 2) {
        wlog->signalled = write->epoch;
        event_signal(wlog->wanted);
    }
    return true;
}

/* Mark the regions of one write, and log it. If the ring is full: return false, or with `expired` set `lost`. */
static bool record(struct ck_write_log *wlog, struct ck_write *write, const void *data, bool expired)
{
    struct ck_write_log_state *state = wlog->state;
    uint64_t first = state->first_region[write->disk] + write->offset / CK_REGION_BYTES;
    uint64_t last = state->first_region[write->disk] + (write->offset + write->bytes - 1) / CK_REGION_BYTES;
    bool done = true;

    STORE(state->busy, (state->busy + 1) | 1);  /* first, see wait_for_writer(). Already odd if a writer died */
    write->epoch = LOAD(state->open_epoch);
    for (uint64_t i = first; i <= last; i++) {
        uint64_t low = i == first ? write->offset / CK_MASK_BLOCK_BYTES % 64 : 0;
        uint64_t high = i == last ? (write->offset + write->bytes - 1) / CK_MASK_BLOCK_BYTES % 64 : 63;

        STORE(wlog->regions[i], write->epoch);
        __atomic_fetch_or(&wlog->masks[i], (UINT64_MAX << low) & (UINT64_MAX >> (63 - high)), __ATOMIC_SEQ_CST);
    }
    if (LOAD(state->taking) && !LOAD(state->lost))
        done = overwrite(wlog, write, data) || append(wlog, write, data);
    if (!done && expired) {
        STORE(state->lost, 1);              /* while busy, so that it cannot undo a concurrent ck_write_log_start() */
        done = true;
    }
    STORE(state->busy, state->busy + 1);
    return done;
}

void ck_write_log_replace_writer(struct ck_write_log *wlog)
{
    const volatile uint8_t *memory = (const uint8_t *)wlog->state;

    /* Prefault private memory and page tables, so that the kernel allocates nothing later. */
    memset(wlog->index, 0, sizeof wlog->index);
    for (uint64_t at = 0; at < wlog->size; at += PAGE_TABLE)
        (void)memory[at];
    if (wlog->state->busy % 2)
        STORE(wlog->state->busy, wlog->state->busy + 1);
    STORE(wlog->state->waiting, 0);
}

static bool has_lease(const struct ck_write_log_state *state)
{
    return ck_now_ns() < LOAD(state->lease_end_ns);
}

static void wait_briefly(struct ck_write_log_state *state)
{
    const struct timespec interval = { 0, POLL_INTERVAL_NS };

    STORE(state->waiting, 1);
    nanosleep(&interval, NULL);
    STORE(state->waiting, 0);
}

static bool must_delay(const struct ck_write_log_state *state)
{
    uint64_t limit = LOAD(state->mirror_limit);

    return state->head - LOAD(state->tail) > (limit ? limit : LOAD(state->soft_limit)) && LOAD(state->taking)
           && !LOAD(state->lost) && has_lease(state);
}

int ck_write_log_delay(struct ck_write_log *wlog, int64_t timeout_ns)
{
    if (!must_delay(wlog->state))
        return 0;
    for (int64_t until = ck_now_ns() + timeout_ns; must_delay(wlog->state) && ck_now_ns() < until;)
        wait_briefly(wlog->state);
    return 1;
}

void ck_write_log_put(struct ck_write_log *wlog, uint32_t disk, uint64_t offset, uint64_t bytes, const void *data,
                      int64_t timeout_ns)
{
    int64_t until = 0;                      /* deadline; 0: no write has had to wait */

    while (bytes) {
        uint64_t most = data ? CK_WRITE_MAX : ZEROS_MAX;
        struct ck_write write = {
            .disk = disk, .flags = data ? 0 : CK_WRITE_ZEROS, .offset = offset, .bytes = bytes < most ? bytes : most,
        };

        while (!record(wlog, &write, data, until && ck_now_ns() >= until && !has_lease(wlog->state))) {
            if (!until)
                until = ck_now_ns() + timeout_ns;
            wait_briefly(wlog->state);
        }
        offset += write.bytes;
        bytes -= write.bytes;
        if (data)
            data = (const uint8_t *)data + write.bytes;
    }
}

/* ---- the primary ---- */

/* Wait for the write in progress. Any later write sees the primary's earlier stores. */
static int wait_for_writer(struct ck_write_log *wlog, int64_t timeout_ns)
{
    uint64_t busy = LOAD(wlog->state->busy);
    int64_t until = ck_now_ns() + timeout_ns;

    while (busy % 2 && LOAD(wlog->state->busy) == busy) {
        if (ck_now_ns() >= until)
            return -ETIMEDOUT;
        sched_yield();
    }
    return 0;
}

int ck_write_log_start(struct ck_write_log *wlog, int64_t timeout_ns)
{
    struct ck_write_log_state *state = wlog->state;

    ck_write_log_stop(wlog);
    ADD(state->open_epoch, 1);              /* so that the writer does not overwrite discarded records */
    int rc = wait_for_writer(wlog, timeout_ns);
    if (rc != 0)
        return rc;
    wlog->taken = LOAD(state->head);
    STORE(state->tail, wlog->taken);
    STORE(state->lost, 0);
    STORE(state->taking, 1);
    rc = wait_for_writer(wlog, timeout_ns);     /* any unlogged write has marked its regions by now */
    if (rc != 0)
        ck_write_log_stop(wlog);
    return rc;
}

void ck_write_log_stop(struct ck_write_log *wlog)
{
    STORE(wlog->state->taking, 0);
}

struct ck_output *ck_write_log_output(struct ck_write_log *wlog)
{
    return &wlog->output;
}

int64_t ck_write_log_take(struct ck_write_log *wlog, uint64_t closed, struct ck_run *runs, uint32_t max, uint64_t most,
                          int64_t timeout_ns)
{
    int64_t n = 0;
    int rc = wait_for_writer(wlog, timeout_ns);

    if (rc != 0)
        return rc;
    if (LOAD(wlog->state->lost))
        return -ENODATA;
    while (wlog->taken != LOAD(wlog->state->head)) {
        struct ck_write *write = record_at(wlog, wlog->taken);
        uint64_t size = record_size(write->flags & CK_WRITE_ZEROS ? 0 : write->bytes);

        if (write->epoch > closed)
            break;
        if (write->flags & CK_WRITE_SKIP) {
            wlog->taken += wlog->state->ring_bytes - wlog->taken % wlog->state->ring_bytes;
            continue;
        }
        struct ck_run *last = n ? &runs[n - 1] : NULL;

        if (last && (const uint8_t *)last->records + last->bytes == (const uint8_t *)write
            && last->bytes + size <= most)
            last->bytes += size;
        else if (n == (int64_t)max)
            break;
        else
            runs[n++] = (struct ck_run){ write, size };
        wlog->taken += size;
    }
    return n;
}

uint64_t ck_write_log_taken(const struct ck_write_log *wlog)
{
    return wlog->taken;
}

void ck_write_log_reclaim(struct ck_write_log *wlog, uint64_t position)
{
    if (position > wlog->state->tail)   /* otherwise ck_write_log_start() has already discarded them */
        STORE(wlog->state->tail, position);
}
