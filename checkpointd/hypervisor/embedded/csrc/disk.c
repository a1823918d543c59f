/* See disk.h. */
#include "../../../native/csrc/strict.h"
#include "disk.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "control.h"

#define NANOSECONDS 1000000000ll
#define RING (2ull << 20)           /* bytes; small, so that tests can fill it */
/* How long a write waits for space without backpressure, before the log overflows. */
#define LOG_TIMEOUT_NS 500000000ll     /* 0.5 s */
#define WRITE_START_S 1             /* s; the longest delay expected between two system calls of the disk thread */
#define PIECE (64u << 10)           /* bytes copied at a time */
#define PIECES 4u                   /* copied consecutively; they delay the guest's next write by less than 1 ms */
#define COPY_POLL_NS 1000000ll       /* 1 ms between checks whether a copy may continue; a write ends the wait */
#define RETRY_NS 200000000ll        /* 0.2 s between two attempts at a request that fails */

/* ---- the write log ---- */

int disk_format_log(int fd, uint64_t bytes)
{
    return ck_write_log_format(fd, &bytes, 1, RING);
}

/* ---- the thread ---- */

static uint64_t size_of(const struct disk *disk)
{
    return disk->blocks * DISK_BLOCK;
}

static bool zero(const void *data, uint64_t bytes)
{
    static const uint8_t zeros[DISK_BLOCK];

    for (uint64_t at = 0; at < bytes; at += DISK_BLOCK)
        if (memcmp((const uint8_t *)data + at, zeros, DISK_BLOCK) != 0)
            return false;
    return true;
}

/* Return where the hole at `offset` ends; `offset` if none is known to be there. */
static uint64_t end_of_hole(const struct disk *disk, uint64_t offset)
{
    off_t end = lseek(disk->fd, (off_t)offset, SEEK_DATA);

    if (end < 0 && errno == ENXIO)
        end = lseek(disk->fd, 0, SEEK_END);     /* not the disk's size: the read of a truncated file must fail */
    return end > (off_t)offset ? (uint64_t)end : offset;
}

/* Call before and after each access to the storage, so that an engine can detect one that hangs. */
static void io_step(struct disk *disk)
{
    __atomic_fetch_add(&ck_write_log_state(disk->wlog)->io_steps, 1, __ATOMIC_SEQ_CST);
}

/* Set the era map's modification time to `ahead` seconds from now. */
static int touch_era_map(struct disk *disk, time_t ahead)
{
    struct timespec times[2] = { { .tv_nsec = UTIME_OMIT } };

    clock_gettime(CLOCK_REALTIME, &times[1]);
    times[1].tv_sec += ahead;
    disk->era_time = times[1];
    return futimens(disk->era_map, times) != 0 ? -errno : 0;
}

/* Rewrite the era map if another process has changed it, because the next touch_era_map() would hide that. Returns 1 if
 * it was rewritten, 0, or -errno. */
static int repair_era_map(const struct disk *disk)
{
    size_t bytes = (size_of(disk) + CK_REGION_BYTES - 1) / CK_REGION_BYTES * sizeof *disk->eras;
    struct stat status;

    if (fstat(disk->era_map, &status) != 0)
        return -errno;
    if (status.st_mtim.tv_sec == disk->era_time.tv_sec && status.st_mtim.tv_nsec == disk->era_time.tv_nsec)
        return 0;
    ssize_t n = pwrite(disk->era_map, disk->eras, bytes, 0);
    return n == (ssize_t)bytes ? 1 : n < 0 ? -errno : -ENOSPC;
}

/* Put the era of a batch's regions on stable storage. */
static int write_intent(struct disk *disk, const struct disk_io *writes, uint32_t nr, uint32_t era)
{
    int rc = repair_era_map(disk);
    bool changed = rc > 0;

    if (rc < 0)
        return rc;
    for (uint32_t i = 0; i < nr; i++) {
        uint64_t region = writes[i].block * DISK_BLOCK / CK_REGION_BYTES;

        if (disk->eras[region] == era)
            continue;
        ssize_t n = pwrite(disk->era_map, &era, sizeof era, (off_t)(region * sizeof era));
        if (n != sizeof era)
            return n < 0 ? -errno : -ENOSPC;
        disk->eras[region] = era;
        changed = true;
    }
    if (changed && (rc = touch_era_map(disk, 0)) != 0)
        return rc;
    return changed && fdatasync(disk->era_map) != 0 ? -errno : 0;
}

/* Write one block. Wherever this process is killed, the volume's change time is not after the era map's modification
 * time, so a later change time proves a write by another process (block/tracking/change_log.py). */
static int write_block(struct disk *disk, const void *data, uint64_t offset)
{
    int rc = touch_era_map(disk, WRITE_START_S);

    if (rc != 0)
        return rc;
    ssize_t n = pwrite(disk->fd, data, DISK_BLOCK, (off_t)offset);
    int failure = n == DISK_BLOCK ? 0 : n < 0 ? -errno : -ENOSPC;

    rc = touch_era_map(disk, 0);    /* a failed write may also change the volume's time */
    return failure ? failure : rc;
}

/* Write one batch. Each block is logged first, so that every completed write is in the log. `*logged`: how many
 * of them earlier attempts have logged. All are written again, because a failed flush may drop any of them. */
static int write_batch(struct disk *disk, const struct disk_io *writes, uint32_t nr, uint32_t era, uint32_t *logged)
{
    /* No timeout limits a request here, so only disk epochs need a delay before the ring is full. */
    if (__atomic_load_n(&ck_write_log_state(disk->wlog)->mirror_limit, __ATOMIC_SEQ_CST))
        ck_write_log_delay(disk->wlog, LOG_TIMEOUT_NS);
    io_step(disk);
    int rc = write_intent(disk, writes, nr, era);
    io_step(disk);
    if (rc != 0)
        return rc;
    for (uint32_t i = 0; i < nr; i++) {
        uint64_t offset = writes[i].block * DISK_BLOCK;

        fault_pass(disk->faults, FAULT_DISK_STAMP);
        if (i == *logged) {
            ck_write_log_put(disk->wlog, 0, offset, DISK_BLOCK, writes[i].data, LOG_TIMEOUT_NS);
            ++*logged;
        }
        fault_pass(disk->faults, FAULT_DISK_RECORDED);
        io_step(disk);
        rc = write_block(disk, writes[i].data, offset);
        io_step(disk);
        if (rc != 0)
            return rc;
        fault_pass(disk->faults, FAULT_DISK_WRITTEN);
    }
    io_step(disk);
    rc = fdatasync(disk->fd) != 0 ? -errno : 0;
    io_step(disk);
    if (rc == 0)
        fault_pass(disk->faults, FAULT_DISK_DONE);
    return rc;
}

static uint64_t end_of_region(const struct disk *disk, uint64_t offset)
{
    uint64_t end = (offset / CK_REGION_BYTES + 1) * CK_REGION_BYTES;

    return end < size_of(disk) ? end : size_of(disk);
}

/* Update the copy's progress, and continue with the current region or the first requested one. The lock is held. */
static void find_region(struct disk *disk)
{
    uint64_t done = disk->copied < size_of(disk) ? disk->copied % CK_REGION_BYTES : 0;

    if (!disk->wanted_bytes) {
        disk->copied = size_of(disk);
        done = 0;
    } else if (!done) {
        while (!disk->wants[disk->wanted_from])
            disk->wanted_from++;
        disk->copied = disk->wanted_from * CK_REGION_BYTES;
    }
    STORE(ck_write_log_state(disk->wlog)->copy_left, disk->wanted_bytes - done);
}

/* A copy leaves a quarter of the ring for the guest's writes. If those keep the ring full, the copy continues whenever
 * the secondary has its records up to the position `previous`. */
static bool copy_allowance(const struct disk *disk, uint64_t previous)
{
    const struct ck_write_log_state *state = ck_write_log_state(disk->wlog);
    uint64_t tail = LOAD(state->tail);

    return state->copy_left > LOAD(state->copy_stop)
           && (state->head - tail + 3 * PIECE < RING / 4 * 3 || tail >= previous);
}

/* Log one piece of the copy. The lock is held, except during the I/O. */
static int copy_piece(struct disk *disk)
{
    uint8_t data[PIECE];
    uint64_t at = disk->copied, copies = disk->copies;
    uint64_t bytes = end_of_region(disk, at) - at;
    int rc = 0;

    bytes = bytes < PIECE ? bytes : PIECE;
    pthread_mutex_unlock(&disk->lock);
    fault_pass(disk->faults, FAULT_DISK_COPY);
    io_step(disk);
    bool hole = end_of_hole(disk, at) >= at + bytes;
    ssize_t n = hole ? (ssize_t)bytes : pread(disk->fd, data, bytes, (off_t)at);
    io_step(disk);
    if (n == (ssize_t)bytes)
        ck_write_log_put(disk->wlog, 0, at, bytes, hole || zero(data, bytes) ? NULL : data, LOG_TIMEOUT_NS);
    else
        rc = n < 0 ? -errno : -EIO;
    pthread_mutex_lock(&disk->lock);
    if (rc == 0 && disk->copies == copies) {
        disk->copied = at + bytes;
        if (disk->copied == end_of_region(disk, at)) {
            disk->wants[at / CK_REGION_BYTES] = false;
            disk->wanted_bytes -= disk->copied - at / CK_REGION_BYTES * CK_REGION_BYTES;
        }
        find_region(disk);
    }
    return rc;
}

static void wait_briefly(struct disk *disk, int64_t ns)
{
    struct timespec until;

    clock_gettime(CLOCK_MONOTONIC, &until);
    until.tv_nsec += ns;
    until.tv_sec += until.tv_nsec / NANOSECONDS;
    until.tv_nsec %= NANOSECONDS;
    pthread_cond_timedwait(&disk->changed, &disk->lock, &until);
}

/* Publish the result of an attempt, and delay the next one after an error. The lock is held. */
static void attempted(struct disk *disk, int rc)
{
    disk->failure = rc;
    STORE(ck_write_log_state(disk->wlog)->io_error, (uint64_t)-rc);
    if (rc != 0 && !disk->stopping) {
        pthread_cond_broadcast(&disk->changed);
        wait_briefly(disk, RETRY_NS);
    }
}

/* Write all queued requests, and wake the guest thread. The lock is held, except during the I/O. Returns 0, or a
 * negative errno if the disk was stopped while they failed. */
static int write_queued(struct disk *disk)
{
    struct disk_io writes[DISK_SLOTS];
    uint32_t nr = disk->nr_busy = disk->nr_queued, era = disk->era, logged = 0;
    int rc;

    memcpy(writes, disk->queued, nr * sizeof *writes);
    disk->nr_queued = 0;
    do {
        pthread_mutex_unlock(&disk->lock);
        rc = write_batch(disk, writes, nr, era, &logged);
        pthread_mutex_lock(&disk->lock);
        attempted(disk, rc);
    } while (rc != 0 && !disk->stopping);
    for (uint32_t i = 0; i < nr && rc == 0; i++)
        disk->done[disk->nr_done++] = writes[i].slot;
    disk->nr_busy = 0;
    disk->batches++;
    pthread_cond_broadcast(&disk->changed);
    event_signal(disk->kick);
    return rc;
}

static bool copies(const struct disk *disk)
{
    return disk->copied < size_of(disk) && !LOAD(ck_write_log_state(disk->wlog)->lost);
}

/* Log up to PIECES pieces of the copy, if allowed. False: none. The lock is held. */
static bool copy_some(struct disk *disk)
{
    uint64_t previous = disk->copy_end;
    uint32_t done = 0;
    int rc = 0;

    while (rc == 0 && done < PIECES && copies(disk) && copy_allowance(disk, previous)) {
        rc = copy_piece(disk);
        disk->copy_end = ck_write_log_state(disk->wlog)->head;
        done++;
    }
    attempted(disk, rc);
    return done > 0;
}

/* The guest's writes have priority. A few pieces of the copy follow each batch, so that it cannot starve. */
static void *run_disk(void *argument)
{
    struct disk *disk = argument;

    pthread_mutex_lock(&disk->lock);
    while (disk->nr_queued || !disk->stopping) {
        if (disk->nr_queued && write_queued(disk) != 0)
            break;
        if (copy_some(disk) || disk->nr_queued || disk->stopping)
            continue;
        if (copies(disk))
            wait_briefly(disk, COPY_POLL_NS);
        else
            pthread_cond_wait(&disk->changed, &disk->lock);
    }
    pthread_mutex_unlock(&disk->lock);
    return NULL;
}

/* ---- for the guest's host ---- */

int disk_init(struct disk *disk, uint64_t bytes, int fd, int memory, int era_map, int kick, struct fault_rules *faults)
{
    if (bytes < DISK_BLOCK)
        return -EINVAL;
    disk->wants = calloc(bytes / CK_REGION_BYTES + 1, sizeof *disk->wants);
    disk->eras = calloc(bytes / CK_REGION_BYTES + 1, sizeof *disk->eras);
    disk->wanted = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    int rc = -ENOMEM;
    if (disk->wants && disk->eras && disk->wanted >= 0)
        rc = ck_write_log_map(memory, disk->wanted, &disk->wlog);
    if (rc != 0) {      /* the process exits, which frees the rest (host.py) */
        disk->wanted = -1;
        return rc;
    }
    disk->blocks = bytes / DISK_BLOCK;
    disk->copied = size_of(disk);
    disk->fd = fd;
    disk->memory = memory;
    disk->era_map = era_map;
    disk->era = 1;
    disk->kick = kick;
    disk->faults = faults;
    pthread_mutex_init(&disk->lock, NULL);
    pthread_condattr_t monotonic;
    pthread_condattr_init(&monotonic);
    pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
    pthread_cond_init(&disk->changed, &monotonic);
    pthread_condattr_destroy(&monotonic);
    return 0;
}

int disk_start(struct disk *disk)
{
    int rc = disk->blocks ? pthread_create(&disk->thread, NULL, run_disk, disk) : 0;

    disk->running = disk->blocks && rc == 0;
    return -rc;
}

int disk_drain(struct disk *disk)
{
    if (!disk->running)
        return 0;
    pthread_mutex_lock(&disk->lock);
    while ((disk->nr_queued || disk->nr_busy) && !disk->failure)
        pthread_cond_wait(&disk->changed, &disk->lock);
    int rc = disk->failure;
    pthread_mutex_unlock(&disk->lock);
    return rc;
}

void disk_stop(struct disk *disk)
{
    if (!disk->blocks)
        return;
    if (disk->running) {
        pthread_mutex_lock(&disk->lock);
        disk->stopping = true;
        pthread_cond_broadcast(&disk->changed);
        pthread_mutex_unlock(&disk->lock);
        pthread_join(disk->thread, NULL);
    }
    ck_write_log_free(disk->wlog);
    free(disk->wants);
    free(disk->eras);
    close(disk->era_map);
    close(disk->wanted);
    close(disk->memory);
    close(disk->fd);
}

void disk_submit(struct disk *disk, uint32_t slot, uint64_t block, const void *data)
{
    pthread_mutex_lock(&disk->lock);
    disk->queued[disk->nr_queued++] = (struct disk_io){ slot, block, data };
    pthread_cond_broadcast(&disk->changed);
    pthread_mutex_unlock(&disk->lock);
}

bool disk_take_done(struct disk *disk, uint32_t *slot)
{
    if (!disk->blocks)
        return false;
    pthread_mutex_lock(&disk->lock);
    bool found = disk->nr_done > 0;
    if (found) {
        *slot = disk->done[0];
        memmove(disk->done, disk->done + 1, --disk->nr_done * sizeof *disk->done);
    }
    pthread_mutex_unlock(&disk->lock);
    return found;
}

int disk_find(const struct disk *disk, struct disk_block *block)
{
    while ((block->block = end_of_hole(disk, block->block * DISK_BLOCK) / DISK_BLOCK) < disk->blocks) {
        ssize_t n = pread(disk->fd, block->data, DISK_BLOCK, (off_t)(block->block * DISK_BLOCK));

        if (n != DISK_BLOCK)
            return n < 0 ? -errno : -EIO;
        if (!zero(block->data, DISK_BLOCK))
            return 0;
        block->block++;
    }
    block->block = disk->blocks;
    return 0;
}

/* ---- for an engine ---- */

int64_t disk_batch(struct disk *disk)
{
    pthread_mutex_lock(&disk->lock);
    int64_t batch = !disk->nr_busy ? 0 : disk->failure ? disk->failure : (int64_t)disk->batches + 1;

    pthread_mutex_unlock(&disk->lock);
    return batch;
}

uint32_t disk_next_era(struct disk *disk)
{
    pthread_mutex_lock(&disk->lock);
    uint32_t era = ++disk->era;

    pthread_mutex_unlock(&disk->lock);
    return era;
}

void disk_watch(struct disk *disk)
{
    pthread_mutex_lock(&disk->lock);
    disk->copies++;
    disk->copied = size_of(disk);   /* the records of the current region may have been lost */
    find_region(disk);
    pthread_cond_broadcast(&disk->changed);
    pthread_mutex_unlock(&disk->lock);
}

void disk_copy(struct disk *disk, uint64_t first, const uint8_t *bitmap, uint64_t nr)
{
    pthread_mutex_lock(&disk->lock);
    if (!disk->wanted_bytes || first < disk->wanted_from)
        disk->wanted_from = first;
    for (uint64_t i = 0; i < nr; i++) {
        uint64_t at = (first + i) * CK_REGION_BYTES;

        if (bitmap[i] && at < size_of(disk) && !disk->wants[first + i]) {
            disk->wants[first + i] = true;
            disk->wanted_bytes += end_of_region(disk, at) - at;
        }
    }
    find_region(disk);
    pthread_cond_broadcast(&disk->changed);
    pthread_mutex_unlock(&disk->lock);
}

void disk_detach(struct disk *disk)
{
    if (!disk->blocks)
        return;
    ck_write_log_stop(disk->wlog);
    pthread_mutex_lock(&disk->lock);
    disk->copies++;
    memset(disk->wants, 0, (size_of(disk) / CK_REGION_BYTES + 1) * sizeof *disk->wants);
    disk->wanted_bytes = 0;
    find_region(disk);
    pthread_mutex_unlock(&disk->lock);
}
