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
#define PAGE_TABLE (2u << 20)   /* bytes of memory that one page of a page table is for */
#define BLOCK 4096u             /* bytes; what file systems write at a time */
#define REMEMBERED 8192u        /* blocks of the open epoch that are found again, to write over their records */
#define ZEROS_MAX (32ull << 20) /* bytes of zeros in one record, so that it is written in microseconds */
#define NAP_NS 200000           /* between two looks for room: 0.2 ms, short beside any disk's flush */

/* Positions grow for ever; position % ring_bytes is the place in memory. Records are never split: where one does not
 * fit before the end of the ring, a CK_WRITE_SKIP fills the rest. */
struct ck_write_log {
    struct ck_write_log_state *state;
    uint64_t size;
    uint64_t *regions;
    uint8_t *ring;
    int wanted;
    struct ck_output output;
    uint64_t taken;                 /* the engine's: position behind the last record that was listed */
    /* The writer's: where the open epoch has each block. An entry may be pushed out by another block; its record is then
     * not written over, and a new one follows it. */
    uint64_t told;                  /* the last epoch for which `wanted` was signalled */
    struct remembered { uint64_t epoch, disk, block, position; } remembered[REMEMBERED];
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
    return pages(sizeof(struct ck_write_log_state)) + pages(nr_regions * 8) + ring_bytes;
}

uint64_t ck_write_log_size(const uint64_t *disk_bytes, uint32_t nr_disks, uint64_t ring_bytes)
{
    uint64_t nr_regions = 0;

    for (uint32_t i = 0; i < nr_disks; i++)
        nr_regions += regions_of(disk_bytes[i]);
    return size_of(nr_regions, ring_bytes);
}

int ck_write_log_format(int fd, const uint64_t *disk_bytes, uint32_t nr_disks, uint64_t ring_bytes)
{
    struct ck_write_log *recorder;
    struct ck_write_log_state state = { .nr_disks = nr_disks, .ring_bytes = ring_bytes, .open_epoch = 2 };

    if (nr_disks == 0 || nr_disks > CK_DISKS_MAX || ring_bytes < 4 * CK_WRITE_MAX || ring_bytes & (ring_bytes - 1))
        return -EINVAL;
    for (uint32_t i = 0; i < nr_disks; i++) {
        state.disk_bytes[i] = disk_bytes[i];
        state.first_region[i] = state.nr_regions;
        state.nr_regions += regions_of(disk_bytes[i]);
    }
    /* All memory is taken now: on a full tmpfs, a later write to a page that has none would end the process. */
    if (ftruncate(fd, 0) != 0)
        return -errno;
    int rc = -posix_fallocate(fd, 0, (off_t)size_of(state.nr_regions, ring_bytes));
    if (rc != 0)
        return rc;
    if (pwrite(fd, &state, sizeof state, 0) != sizeof state)
        return -errno;
    rc = ck_write_log_map(fd, -1, &recorder);
    if (rc != 0)
        return rc;
    for (uint64_t i = 0; i < state.nr_regions; i++)
        recorder->regions[i] = 1;
    ck_write_log_free(recorder);
    return 0;
}

static int close_epoch(void *self, uint64_t *closed)
{
    struct ck_write_log *recorder = self;

    *closed = ADD(recorder->state->open_epoch, 1);
    return 0;
}

int ck_write_log_map(int fd, int wanted, struct ck_write_log **out)
{
    struct ck_write_log *recorder = calloc(1, sizeof *recorder);
    struct stat file;

    if (!recorder)
        return -ENOMEM;
    if (fstat(fd, &file) != 0 || file.st_size < (off_t)sizeof(struct ck_write_log_state)) {
        free(recorder);
        return -EINVAL;
    }
    recorder->size = (uint64_t)file.st_size;
    recorder->state = mmap(NULL, recorder->size, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (recorder->state == MAP_FAILED) {
        int error = errno;
        free(recorder);
        return -error;
    }
    if (size_of(recorder->state->nr_regions, recorder->state->ring_bytes) != recorder->size) {
        ck_write_log_free(recorder);
        return -EINVAL;
    }
    recorder->regions = (uint64_t *)((uint8_t *)recorder->state + pages(sizeof *recorder->state));
    recorder->ring = (uint8_t *)recorder->state + recorder->size - recorder->state->ring_bytes;
    recorder->wanted = wanted;
    recorder->output = (struct ck_output){ .self = recorder, .close = close_epoch };
    recorder->taken = LOAD(recorder->state->tail);
    *out = recorder;
    return 0;
}

void ck_write_log_free(struct ck_write_log *recorder)
{
    if (!recorder)
        return;
    munmap(recorder->state, recorder->size);
    free(recorder);
}

struct ck_write_log_state *ck_write_log_state(struct ck_write_log *recorder)
{
    return recorder->state;
}

uint64_t *ck_write_log_regions(struct ck_write_log *recorder)
{
    return recorder->regions;
}

static struct ck_write *record_at(const struct ck_write_log *recorder, uint64_t position)
{
    return (struct ck_write *)(recorder->ring + position % recorder->state->ring_bytes);
}

/* ---- the writer ---- */

static struct remembered *remembered_at(struct ck_write_log *recorder, uint32_t disk, uint64_t block)
{
    return &recorder->remembered[(block + disk * 4099ull) % REMEMBERED];
}

/* Write over the record that the open epoch has of exactly these bytes. False: there is none, or a later record has
 * some of them. */
static bool write_over(struct ck_write_log *recorder, const struct ck_write *write, const void *data)
{
    const struct remembered *first = remembered_at(recorder, write->disk, write->offset / BLOCK);

    for (uint64_t block = write->offset / BLOCK; block * BLOCK < write->offset + write->bytes; block++) {
        const struct remembered *each = remembered_at(recorder, write->disk, block);

        if (each->epoch != write->epoch || each->disk != write->disk || each->block != block
            || each->position != first->position)
            return false;
    }
    struct ck_write *there = record_at(recorder, first->position);

    if (there->offset != write->offset || there->bytes != write->bytes || there->flags != write->flags)
        return false;
    if (data)
        memcpy(there + 1, data, write->bytes);
    return true;
}

/* Append a record. False: the ring has no room. */
static bool append(struct ck_write_log *recorder, const struct ck_write *write, const void *data)
{
    struct ck_write_log_state *state = recorder->state;
    uint64_t size = record_size(data ? write->bytes : 0);
    uint64_t head = state->head, tail = LOAD(state->tail), place = head;
    uint64_t rest = state->ring_bytes - head % state->ring_bytes;

    if (rest < size)
        place += rest;
    if (place + size - tail > state->ring_bytes)
        return false;
    if (place != head)
        *record_at(recorder, head) = (struct ck_write){ .flags = CK_WRITE_SKIP, .epoch = write->epoch };
    struct ck_write *record = record_at(recorder, place);
    *record = *write;
    if (data) {
        memcpy(record + 1, data, write->bytes);
        memset((uint8_t *)(record + 1) + write->bytes, 0, size - sizeof *record - write->bytes);
    }
    for (uint64_t block = write->offset / BLOCK; block * BLOCK < write->offset + write->bytes; block++)
        *remembered_at(recorder, write->disk, block) =
            (struct remembered){ write->epoch, write->disk, block, place };
    STORE(state->head, place + size);
    if (recorder->wanted >= 0 && recorder->told != write->epoch && place + size - tail > state->ring_bytes / 2) {
        recorder->told = write->epoch;
        event_signal(recorder->wanted);
    }
    return true;
}

/* Note and record one write. False: the ring has no room. With `give_up` recording ends then, and the write is done. */
static bool record(struct ck_write_log *recorder, struct ck_write *write, const void *data, bool give_up)
{
    struct ck_write_log_state *state = recorder->state;
    uint64_t first = state->first_region[write->disk] + write->offset / CK_REGION_BYTES;
    uint64_t last = state->first_region[write->disk] + (write->offset + write->bytes - 1) / CK_REGION_BYTES;
    bool done = true;

    STORE(state->busy, (state->busy + 1) | 1);  /* first: see settled(). Odd before: a writer died in the midst of a write */
    write->epoch = LOAD(state->open_epoch);
    for (uint64_t i = first; i <= last; i++)
        STORE(recorder->regions[i], write->epoch);
    if (LOAD(state->taking) && !LOAD(state->lost))
        done = write_over(recorder, write, data) || append(recorder, write, data);
    if (!done && give_up) {
        STORE(state->lost, 1);              /* while busy: else it might end what a begin() has just begun */
        done = true;
    }
    STORE(state->busy, state->busy + 1);
    return done;
}

void ck_write_log_replace_writer(struct ck_write_log *recorder)
{
    const volatile uint8_t *memory = (const uint8_t *)recorder->state;

    /* Whatever the kernel has to allocate for this process is allocated now: private memory, and page tables. */
    memset(recorder->remembered, 0, sizeof recorder->remembered);
    for (uint64_t at = 0; at < recorder->size; at += PAGE_TABLE)
        (void)memory[at];
    if (recorder->state->busy % 2)
        STORE(recorder->state->busy, recorder->state->busy + 1);
}

void ck_write_log_put(struct ck_write_log *recorder, uint32_t disk, uint64_t offset, uint64_t bytes, const void *data,
                     int64_t patience_ns)
{
    const struct timespec nap = { 0, NAP_NS };
    int64_t until = 0;                      /* when to give up; 0: no write had to wait */

    while (bytes) {
        uint64_t most = data ? CK_WRITE_MAX : ZEROS_MAX;
        struct ck_write write = {
            .disk = disk, .flags = data ? 0 : CK_WRITE_ZEROS, .offset = offset, .bytes = bytes < most ? bytes : most,
        };

        while (!record(recorder, &write, data, until && ck_now_ns() >= until)) {
            if (!until)
                until = ck_now_ns() + patience_ns;
            if (ck_now_ns() < until)
                nanosleep(&nap, NULL);
        }
        offset += write.bytes;
        bytes -= write.bytes;
        if (data)
            data = (const uint8_t *)data + write.bytes;
    }
}

/* ---- the engine ---- */

/* Wait until a write that was being recorded is done. One that begins later sees what the engine has stored before. */
static int settled(struct ck_write_log *recorder, int64_t timeout_ns)
{
    uint64_t busy = LOAD(recorder->state->busy);
    int64_t until = ck_now_ns() + timeout_ns;

    while (busy % 2 && LOAD(recorder->state->busy) == busy) {
        if (ck_now_ns() >= until)
            return -ETIMEDOUT;
        sched_yield();
    }
    return 0;
}

int ck_write_log_start(struct ck_write_log *recorder, int64_t timeout_ns)
{
    struct ck_write_log_state *state = recorder->state;

    ck_write_log_stop(recorder);
    ADD(state->open_epoch, 1);              /* so that the writer leaves alone what is forgotten */
    int rc = settled(recorder, timeout_ns);
    if (rc != 0)
        return rc;
    recorder->taken = LOAD(state->head);
    STORE(state->tail, recorder->taken);
    STORE(state->lost, 0);
    STORE(state->taking, 1);
    rc = settled(recorder, timeout_ns);     /* the regions of a write that was not recorded are noted by now */
    if (rc != 0)
        ck_write_log_stop(recorder);
    return rc;
}

void ck_write_log_stop(struct ck_write_log *recorder)
{
    STORE(recorder->state->taking, 0);
}

struct ck_output *ck_write_log_output(struct ck_write_log *recorder)
{
    return &recorder->output;
}

int64_t ck_write_log_take(struct ck_write_log *recorder, uint64_t closed, struct ck_run *runs, uint32_t max, uint64_t most,
                         int64_t timeout_ns)
{
    int64_t n = 0;
    int rc = settled(recorder, timeout_ns);

    if (rc != 0)
        return rc;
    if (LOAD(recorder->state->lost))
        return -ENODATA;
    while (recorder->taken != LOAD(recorder->state->head)) {
        const struct ck_write *write = record_at(recorder, recorder->taken);
        uint64_t size = record_size(write->flags & CK_WRITE_ZEROS ? 0 : write->bytes);

        if (write->epoch > closed)
            break;
        if (write->flags & CK_WRITE_SKIP) {
            recorder->taken += recorder->state->ring_bytes - recorder->taken % recorder->state->ring_bytes;
            continue;
        }
        struct ck_run *last = n ? &runs[n - 1] : NULL;

        if (last && (const uint8_t *)last->records + last->bytes == (const uint8_t *)write && last->bytes + size <= most)
            last->bytes += size;
        else if (n == (int64_t)max)
            break;
        else
            runs[n++] = (struct ck_run){ write, size };
        recorder->taken += size;
    }
    return n;
}

uint64_t ck_write_log_taken(const struct ck_write_log *recorder)
{
    return recorder->taken;
}

void ck_write_log_reclaim(struct ck_write_log *recorder, uint64_t position)
{
    if (position > recorder->state->tail)   /* else a begin() has forgotten these records */
        STORE(recorder->state->tail, position);
}
