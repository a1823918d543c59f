/*
 * The write log keeps a guest's disk writes in shared memory until the secondary has them.
 *
 * The *writer* is the one thread that appends records, before each write completes in the guest. It belongs to the
 * process that serves the disks, and outlives the primary. The primary closes epochs and takes their records. Neither
 * takes a lock.
 *
 * A record is tagged with the epoch that is open after the write has arrived. Every write that the guest has seen
 * complete before a pause is therefore in that epoch or an earlier one.
 *
 * The log also stores the last epoch that wrote to each region of each disk. This identifies the regions to resync
 * after the loss of the link, the secondary or the primary, or after an overflow. For a learner, each region has a
 * *mask* of its written blocks, because whole regions would multiply scattered writes by 256.
 *
 * A writer that is faster than the secondary waits for space (*backpressure*). The primary enables that with a lease,
 * which it renews. Without a lease the log overflows instead, so a dead or hung primary does not block the guest.
 */
#ifndef CHECKPOINTD_WRITE_LOG_H
#define CHECKPOINTD_WRITE_LOG_H

#include <stdint.h>

#include "output.h"

#define CK_DISKS_MAX 16u                /* per guest */
#define CK_REGION_BYTES (1u << 20)      /* 16 bytes per region: 8 MiB for a disk of 512 GiB */
#define CK_MASK_BLOCK_BYTES (16u << 10) /* for each of the 64 bits of a region's mask */
#define CK_SESSIONS 4u                  /* the secondary's resume point is from one of the last sessions */
#define CK_WRITE_MAX (512u << 10)       /* maximum data bytes per record; a frame holds at least one record */
#define CK_WRITE_ZEROS 1u               /* a write of zeros; the record has no data */
#define CK_WRITE_SKIP 2u                /* padding: the next record is at the start of the ring */

/* One record, in the ring and on the wire. Data follows, and zeros up to a multiple of this struct's size. */
struct ck_write {
    uint32_t disk;          /* index in the guest's list of disks */
    uint32_t flags;
    uint64_t offset, bytes; /* the range written on the disk */
    uint64_t epoch;         /* in the write log's numbering */
};

/* The last epoch on the secondary's stable storage. Kept here so that it survives a restart of the primary. */
struct ck_synced {
    uint8_t session[16];    /* the secondary's session identifier; 0: not set */
    uint64_t epoch;         /* in the numbering of the primary that sent it */
    uint64_t closed;        /* the same epoch in the write log's numbering */
};

/* The header of the shared memory, followed by the regions, their masks and the ring. Fields that both processes use
 * are accessed with __atomic builtins. */
struct ck_write_log_state {
    uint64_t nr_disks, nr_regions;
    uint64_t disk_bytes[CK_DISKS_MAX], first_region[CK_DISKS_MAX];
    uint64_t ring_bytes;            /* a power of two */
    /* Changed by the primary. */
    uint64_t open_epoch;            /* starts at 1 */
    uint64_t taking;                /* 1: writes are logged. 0: only their regions are marked */
    uint64_t tail;                  /* the ring's memory before this position is free */
    struct ck_synced synced;
    uint64_t sessions[CK_SESSIONS]; /* random identifiers of the sessions whose resume points use this log's epoch
                                     * numbers; 0: unused */
    /* Changed by the writer. */
    uint64_t head;                  /* the next record's position */
    uint64_t busy;                  /* odd while a write is being recorded */
    uint64_t lost;                  /* 1: the ring has overflowed, and logging has stopped */
    uint64_t copy_left;             /* bytes of the requested resync copy that are still to be logged */
    uint64_t refused_reads;         /* reads of a disk that have reached the NBD server (nbd_server.h) */
    /* Changed by a writer that also accesses the volume, as an embedded guest's host does. */
    uint64_t io_steps;              /* grows when a call to the storage starts and when it returns: odd in between */
    uint64_t io_error;              /* the errno of the request that is being retried; 0: there is none */
    /* Set by any process, and cleared by the primary. */
    uint64_t failed[CK_DISKS_MAX];  /* 1: the guest may have received an I/O error from this disk's volume */
    /* Changed by the primary. */
    uint64_t copy_stop;             /* the copy pauses while `copy_left` is at most this; 0: never */
    int64_t lease_end_ns;           /* backpressure applies until this time of ck_now_ns() */
    uint64_t soft_limit;            /* bytes of records above which ck_write_log_delay() waits */
    uint64_t mirror_limit;          /* replaces `soft_limit` while disk epochs carry the writes; 0: they do not */
    /* Changed by the writer. */
    uint64_t waiting;               /* 1: it waits until the primary frees records */
};

struct ck_write_log;

/* Format a new file as a stopped write log, with each region marked as written in epoch 1. 0 or a negative errno.
 * `ring_bytes`: a power of two, at least 4 * CK_WRITE_MAX. */
int ck_write_log_format(int fd, const uint64_t *disk_bytes, uint32_t nr_disks, uint64_t ring_bytes);
/* Map a write log. `wanted`: an eventfd that requests a checkpoint, signalled once in each epoch in which the ring is
 * more than half full, or has half of `mirror_limit`; -1: none.
 * The caller keeps both descriptors. 0 or a negative errno. */
int ck_write_log_map(int fd, int wanted, struct ck_write_log **out);
void ck_write_log_free(struct ck_write_log *wlog);
struct ck_write_log_state *ck_write_log_state(struct ck_write_log *wlog);
/* For each region the last epoch that wrote to it. */
uint64_t *ck_write_log_regions(struct ck_write_log *wlog);
/* For `nr` of those regions from `first` on, store 1 in `bitmap` if that epoch is after `closed`, and otherwise 0. */
void ck_write_log_written(struct ck_write_log *wlog, uint64_t closed, uint64_t first, uint64_t nr, uint8_t *bitmap);
/* Set all bits in the masks of `nr` regions from `first` on. */
void ck_write_log_fill_masks(struct ck_write_log *wlog, uint64_t first, uint64_t nr);
/* Add those masks to `masks`, and store 1 in `bitmap` for each that is not empty. With `clear`, empty each atomically.
 * A write may set its bits before it has reached the volume. */
void ck_write_log_collect(struct ck_write_log *wlog, uint64_t first, uint64_t nr, int clear, uint64_t *masks,
                          uint8_t *bitmap);
/* Return the number of bits in those of `nr` masks that have 1 in `bitmap`. */
uint64_t ck_write_log_count_blocks(const uint64_t *masks, const uint8_t *bitmap, uint64_t nr);

/* ---- the writer ---- */

/* Make this thread the writer, replacing a dead one. Ends any interrupted write, because the primary may be waiting for
 * it. That write was never acknowledged, so it will be resubmitted. */
void ck_write_log_replace_writer(struct ck_write_log *wlog);

/* Log a write, before it completes in the guest. `data` NULL: zeros. If the ring is full, wait for space until both
 * `timeout_ns` and the lease have expired, then set `lost`. */
void ck_write_log_put(struct ck_write_log *wlog, uint32_t disk, uint64_t offset, uint64_t bytes, const void *data,
                      int64_t timeout_ns);

/* Wait for up to `timeout_ns` while there is a lease and the records exceed the soft limit. A writer whose requests
 * have a time limit calls this between them, so that many short waits replace a long one. Returns 1 if it has waited. */
int ck_write_log_delay(struct ck_write_log *wlog, int64_t timeout_ns);

/* ---- the primary ---- */

/* Discard all records and start logging. 0, or -ETIMEDOUT if the writer is stalled in a write. */
int ck_write_log_start(struct ck_write_log *wlog, int64_t timeout_ns);
/* Stop logging. Regions are still marked. */
void ck_write_log_stop(struct ck_write_log *wlog);
/* The table through which a pause closes the open epoch (output.h). Its close() never fails or blocks. */
struct ck_output *ck_write_log_output(struct ck_write_log *wlog);

/* A contiguous run of complete records in the ring. The writer no longer accesses them. */
struct ck_run {
    void *records;
    uint64_t bytes;
};

/* List the new records of all epochs up to `closed`, as up to `max` runs of at most `most` bytes. Returns the number of
 * runs, -ETIMEDOUT as above, or -ENODATA if records were lost. */
int64_t ck_write_log_take(struct ck_write_log *wlog, uint64_t closed, struct ck_run *runs, uint32_t max, uint64_t most,
                          int64_t timeout_ns);
/* Return the position after the last listed record. */
uint64_t ck_write_log_taken(const struct ck_write_log *wlog);
/* Free all records before `position`. */
void ck_write_log_reclaim(struct ck_write_log *wlog, uint64_t position);

#endif
