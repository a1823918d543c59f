/*
 * The guest's disk: a raw file with a single writer thread.
 *
 * The guest thread submits requests, and collects each one after its block was logged (csrc/write_log.h), written and
 * flushed, in this order. The same thread copies regions for a resync between writes, so the last record of a block
 * always matches the file.
 *
 * Before the first write to a region in an era, the thread puts that era on stable storage in the era map
 * (block/tracking/era_map.py).
 *
 * The guest has no error handling, so a request that fails is retried until the disk is stopped. The write log shows
 * the error and the thread's progress. Only disk_drain(), disk_stop() and disk_find() wait for the storage.
 */
#ifndef EMBEDDED_DISK_H
#define EMBEDDED_DISK_H

#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>

#include "../../../native/csrc/write_log.h"
#include "failpoints.h"
#include "guest.h"

struct disk {
    uint64_t blocks;        /* 0: the guest has no disk, and the other fields are unset */
    int fd;                 /* owned */
    int memory;             /* the write log's file; owned */
    int era_map;            /* owned */
    uint32_t *eras;         /* the content of that file; only the thread uses it */
    struct timespec era_time; /* the modification time that the thread has last given that file */
    int wanted;             /* eventfd: the write log is half full; owned */
    int kick;               /* the guest thread's eventfd */
    struct ck_write_log *wlog;
    struct fault_rules *faults;
    pthread_t thread;
    bool running;

    pthread_mutex_t lock;   /* protects the fields below */
    pthread_cond_t changed;
    bool stopping;
    int failure;            /* negative errno: the last attempt has failed */
    struct disk_io { uint32_t slot; uint64_t block; const void *data; } queued[DISK_SLOTS];
    uint32_t nr_queued;
    uint32_t nr_busy;       /* dequeued, but not yet on the disk */
    uint32_t done[DISK_SLOTS], nr_done;
    bool *wants;            /* for each region: it is still to be copied */
    uint64_t wanted_bytes;  /* the size of these regions */
    uint64_t wanted_from;   /* none of them is before this region */
    uint64_t copied;        /* the next byte to copy; the disk's size: nothing to copy */
    uint64_t copy_end;      /* the write log's position after the copy's last record */
    uint64_t copies;        /* generation counter, so that the thread detects a restarted copy */
    uint32_t era;           /* of the next batch */
    uint64_t batches;       /* completed batches of writes */
};

/* Format the new file `fd` as the write log of a disk of `bytes`. 0 or a negative errno. */
int disk_format_log(int fd, uint64_t bytes);

/* Serve a disk of `bytes` from the file `fd`, which may be larger, with an empty era map. Takes over the three
 * descriptors, except on failure. 0 or a negative errno. */
int disk_init(struct disk *disk, uint64_t bytes, int fd, int memory, int era_map, int kick, struct fault_rules *faults);
int disk_start(struct disk *disk);
/* Wait until all submitted writes are on the disk. 0, or the negative errno of one that has failed. */
int disk_drain(struct disk *disk);
/* Complete all submitted writes that do not fail, stop the thread, and close the descriptors. */
void disk_stop(struct disk *disk);

/* Only the guest thread may call these. `data` must not change until the request is collected. */
void disk_submit(struct disk *disk, uint32_t slot, uint64_t block, const void *data);
/* Return whether a request is done, and store it in `*slot`. */
bool disk_take_done(struct disk *disk, uint32_t *slot);
/* Read the first block that is not all zero, from `block->block` on. If there is none, `block->block` becomes the
 * number of blocks. 0 or a negative errno. */
int disk_find(const struct disk *disk, struct disk_block *block);

/* Return the number of the batch of writes in progress, from 1; 0: there is none. Or the negative errno with which its
 * last attempt has failed. */
int64_t disk_batch(struct disk *disk);
/* Call after the engine has started the write log. The batch in progress may not have been logged. A running copy
 * continues. */
void disk_watch(struct disk *disk);
/* Start a new era, and return its number. The batch in progress belongs to an earlier one. */
uint32_t disk_next_era(struct disk *disk);
/* Add regions to the copy, which runs concurrently with the guest's writes. `bitmap`: a byte for each of `nr`. */
void disk_copy(struct disk *disk, uint64_t first, const uint8_t *bitmap, uint64_t nr);
/* The engine has detached: stop logging and copying. */
void disk_detach(struct disk *disk);

#endif
