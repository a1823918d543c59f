/*
 * Records what a guest writes to its disks, in memory that the engine shares, until the standby has it.
 *
 * The *writer* is the one thread that records. It does so before the guest learns that its write has ended. It belongs
 * to the process that serves the disks, and outlives engines. An engine ends epochs and takes their records. Neither
 * takes a lock.
 *
 * A record gets the number of the epoch that is open after the write has come. So whatever the guest knows to be
 * written when a pause ends an epoch is in that epoch or an earlier one.
 *
 * The memory also has, for each region of each disk, the last epoch that wrote to it. This tells which regions the
 * standby lacks after any loss: of the link, the standby, the engine, or of records that found no room.
 */
#ifndef CHECKPOINTD_WRITE_LOG_H
#define CHECKPOINTD_WRITE_LOG_H

#include <stdint.h>

#include "output.h"

#define CK_DISKS_MAX 16u                /* of one guest */
#define CK_REGION_BYTES (1u << 20)      /* 8 bytes for each: 4 MiB for a disk of 512 GiB */
#define CK_SESSIONS 4u                  /* the secondary's resume point is from one of the last sessions */
#define CK_WRITE_MAX (512u << 10)       /* bytes of data in one record; a frame has room for at least one */
#define CK_WRITE_ZEROS 1u               /* the write is of zeros, and its record has no data */
#define CK_WRITE_SKIP 2u                /* no write: the next record is at the beginning of the ring */

/* One record, in the ring and on the wire. Data follows, and zeros up to a multiple of this struct's size. */
struct ck_write {
    uint32_t disk;          /* its place in the guest's list of disks */
    uint32_t flags;
    uint64_t offset, bytes; /* what was written, on the disk */
    uint64_t epoch;         /* of the recorder's own count */
};

/* The last epoch that the standby's disks have on stable storage. The engine notes it for the next engine. */
struct ck_synced {
    uint8_t session[16];    /* the standby's identifier of the session; 0: nothing was noted */
    uint64_t epoch;         /* of the engine that sent it */
    uint64_t closed;        /* the recorder's number for the same epoch */
};

/* The beginning of the shared memory. The regions follow, and then the ring. Words that both sides touch are accessed
 * with __atomic builtins. */
struct ck_write_log_state {
    uint64_t nr_disks, nr_regions;
    uint64_t disk_bytes[CK_DISKS_MAX], first_region[CK_DISKS_MAX];
    uint64_t ring_bytes;            /* a power of two */
    /* Changed by the engine. */
    uint64_t open_epoch;            /* from 1 on */
    uint64_t taking;                /* 1: writes are recorded. 0: they are only noted by region */
    uint64_t tail;                  /* the ring's memory before this position is free */
    struct ck_synced synced;
    uint64_t sessions[CK_SESSIONS]; /* random numbers of the sessions whose resume points count epochs as this memory
                                     * does (wire/resync_state.py); 0: none */
    /* Changed by the writer. */
    uint64_t head;                  /* the next record's position */
    uint64_t busy;                  /* odd while a write is being recorded */
    uint64_t lost;                  /* 1: a write found no room in the ring, and since then none is recorded */
    uint64_t copy_left;             /* bytes that whoever serves the disks has still to record, because the engine has
                                     * asked for a copy */
    uint64_t copy_from;             /* unless `copy_left` is 0: the first region of that copy, counted across all disks,
                                     * that may not be recorded completely. Stored before `copy_left` */
    /* Changed by the engine. Last, because a leg of the release before has no such word: 0 there. */
    uint64_t copy_stop;             /* the copy rests while `copy_left` is no more than this; 0: it never rests */
};

struct ck_write_log;

/* How many bytes the shared memory of these disks takes. `ring_bytes`: a power of two, of 4 CK_WRITE_MAX at least. */
uint64_t ck_write_log_size(const uint64_t *disk_bytes, uint32_t nr_disks, uint64_t ring_bytes);
/* Make a new file the memory of a recorder: nothing is taken, and each region counts as written in epoch 1. 0 or a
 * negative errno. */
int ck_write_log_format(int fd, const uint64_t *disk_bytes, uint32_t nr_disks, uint64_t ring_bytes);
/* Map the memory of a recorder. `wanted`: an eventfd, signalled once in each epoch whose records fill half of the ring,
 * so that it ends soon; -1: none. Both descriptors stay the caller's. 0 or a negative errno. */
int ck_write_log_map(int fd, int wanted, struct ck_write_log **out);
void ck_write_log_free(struct ck_write_log *recorder);
struct ck_write_log_state *ck_write_log_state(struct ck_write_log *recorder);
/* For each region the last epoch that wrote to it. */
uint64_t *ck_write_log_regions(struct ck_write_log *recorder);

/* ---- the writer ---- */

/* Make this thread the writer, in place of one that is dead. If the dead one was in the midst of a write, this ends
 * that write, because an engine may wait for its end. Whoever asked for it never had an answer, and asks again. */
void ck_write_log_replace_writer(struct ck_write_log *recorder);

/* Record a write, before the guest learns that it has ended. `data` NULL: zeros. If the ring is full, wait for room for
 * `patience_ns`, and then give up recording. */
void ck_write_log_put(struct ck_write_log *recorder, uint32_t disk, uint64_t offset, uint64_t bytes, const void *data,
                     int64_t patience_ns);

/* ---- the engine ---- */

/* Take what is written from now on, and forget all earlier records. 0, or -ETIMEDOUT if the writer stands still in the
 * midst of a write. */
int ck_write_log_start(struct ck_write_log *recorder, int64_t timeout_ns);
/* Take nothing any more. Regions are still noted. */
void ck_write_log_stop(struct ck_write_log *recorder);
/* The table by which a pause ends the open epoch (output.h). Its close() never fails and never waits. */
struct ck_output *ck_write_log_output(struct ck_write_log *recorder);

/* A run of whole records in the ring, one behind the other. */
struct ck_run {
    const void *records;
    uint64_t bytes;
};

/* List the records of all epochs up to `closed` that were not listed before, as runs of `most` bytes at most. Returns
 * how many runs there are, `max` at most; or -ETIMEDOUT as above, or -ENODATA if records are lost. */
int64_t ck_write_log_take(struct ck_write_log *recorder, uint64_t closed, struct ck_run *runs, uint32_t max, uint64_t most,
                         int64_t timeout_ns);
/* The position behind the last record that was listed. */
uint64_t ck_write_log_taken(const struct ck_write_log *recorder);
/* Free the memory of all records before a position, because nobody will read them again. */
void ck_write_log_reclaim(struct ck_write_log *recorder, uint64_t position);

#endif
