/*
 * The guest's disk: a raw file, and the thread that alone writes to it.
 *
 * The guest thread submits requests, and takes each one back once its block is on the disk: recorded for the standby
 * (csrc/write_log.h), written and flushed, in this order. The same thread copies regions of the disk for an engine, in
 * between. So the last record of a block always has what the file has.
 *
 * Before the first write to a region in an era, the thread puts that era on stable storage in the era map
 * (block/tracking/era_map.py).
 */
#ifndef EMBEDDED_DISK_H
#define EMBEDDED_DISK_H

#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>

#include "../../../csrc/write_log.h"
#include "fault.h"
#include "guest.h"

struct disk {
    uint64_t blocks;        /* 0: the guest has no disk, and nothing below is there */
    int fd;                 /* owned */
    int memory;             /* the recorder's file; owned */
    int era_map;            /* owned */
    uint32_t *eras;         /* the content of that file; only the thread uses it */
    int wanted;             /* eventfd: the record is half full; owned */
    int kick;               /* the guest thread's eventfd */
    struct ck_write_log *recorder;
    struct fault_rules *faults;
    pthread_t thread;
    bool running;

    pthread_mutex_t lock;   /* all below */
    pthread_cond_t changed;
    bool stopping;
    int failure;            /* negative errno: the file cannot be read or written, and the thread has ended */
    struct disk_order { uint32_t slot; uint64_t block; const void *data; } queued[DISK_SLOTS];
    uint32_t nr_queued;
    uint32_t nr_busy;       /* taken off the queue, and still not on the disk */
    uint32_t done[DISK_SLOTS], nr_done;
    bool *wants;            /* for each region: the copy still has to record it */
    uint64_t copied;        /* the next byte to copy; the disk's size: none is wanted */
    uint64_t copies;        /* begun so far, so that the thread sees that another one has begun */
    uint32_t era;           /* of the next batch */
    uint64_t batches;       /* how many batches of writes have come to the disk */
};

/* Make the new file `fd` the memory of a recorder for a disk of so many bytes. 0 or a negative errno. */
int disk_memory(int fd, uint64_t bytes);

/* Serve a disk of `bytes` from the file `fd`, which may be larger, with an empty era map. Takes over the three
 * descriptors, except on failure. 0 or a negative errno. */
int disk_init(struct disk *disk, uint64_t bytes, int fd, int memory, int era_map, int kick, struct fault_rules *faults);
int disk_start(struct disk *disk);
/* Wait until all that was submitted is on the disk. 0, or the negative errno that keeps it from that. */
int disk_settle(struct disk *disk);
/* Bring all that was submitted to the disk, end the thread, and close all. */
void disk_stop(struct disk *disk);

/* Only the guest thread may call these. `data` must not change until the request was taken back. */
void disk_submit(struct disk *disk, uint32_t slot, uint64_t block, const void *data);
/* 1: the request in `*slot` is done. 0: none is. Or the negative errno with which the disk has failed. */
int disk_take_done(struct disk *disk, uint32_t *slot);
/* Read the first block that is not all zero, from `block->block` on. If there is none, `block->block` becomes the number
 * of blocks. 0 or a negative errno. */
int disk_find(const struct disk *disk, struct disk_block *block);

/* The engine has begun to take records. Return once writes that were under way, and may not be recorded, are on the disk.
 * A copy that is under way goes on. */
void disk_watch(struct disk *disk);
/* Start a new era, and return its number once all writes of earlier eras are recorded and on the disk. */
uint32_t disk_next_era(struct disk *disk);
/* Record these regions, too, while the guest writes on. */
void disk_copy(struct disk *disk, const uint64_t *regions, uint64_t nr);
/* The engine has gone: record nothing any more. */
void disk_detach(struct disk *disk);

#endif
