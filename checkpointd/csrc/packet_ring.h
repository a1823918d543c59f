/*
 * Frames that a guest has sent, held in a ring until their epoch is released.
 *
 * One thread puts frames in, the writer. Another one takes out what may leave, the reader. Neither ever waits for the
 * other or takes a lock. Whoever has the state may close, release, shut or open it at any time, also from another
 * process: all of that is in `struct ck_packet_ring_state`, which may lie in shared memory.
 *
 * A frame gets the number of the epoch that is open after the frame was read. So a frame that was sent before an epoch
 * was closed may count as one of the next, and waits longer. A frame that was sent later never counts as one of before.
 *
 * The ring is bounded in bytes. A frame that does not fit is dropped and counted, and never leaves early.
 */
#ifndef CHECKPOINTD_PACKET_RING_H
#define CHECKPOINTD_PACKET_RING_H

#include <stdbool.h>
#include <stdint.h>

/* All words are accessed with __atomic builtins. */
struct ck_packet_ring_state {
    uint64_t plugged;       /* 1: frames are held until released. 0: they leave at once */
    uint64_t open_epoch;    /* the epoch to which frames that are sent now belong; from 1 on */
    uint64_t released;      /* the frames of every epoch up to this one may leave */
    uint64_t buffered_frames;
    uint64_t buffered_bytes;    /* memory that held frames take in the ring, each with its struct ck_frame */
    uint64_t limit_bytes;
    uint64_t dropped_frames, released_frames;   /* in total */
};

void ck_packet_ring_init_state(struct ck_packet_ring_state *state, uint64_t limit_bytes);

/* ---- for whoever has the state ---- */

/* End the open epoch, shut the output, and return the number of the epoch that has ended. */
uint64_t ck_packet_ring_close_epoch(struct ck_packet_ring_state *state);
/* Hold every frame that is sent from now on. */
void ck_packet_ring_plug(struct ck_packet_ring_state *state);
/* Let out all closed epochs up to and including `closed`. Wake the reader after this and after ck_packet_ring_unplug(): by
 * ck_packet_ring_wake(), or by the eventfd of ck_packet_ring_wake_fd(). */
void ck_packet_ring_release(struct ck_packet_ring_state *state, uint64_t closed);
/* Let out everything, and hold nothing from now on. */
void ck_packet_ring_unplug(struct ck_packet_ring_state *state);

/* ---- the ring ---- */

struct ck_packet_ring;

/* One frame in the ring. */
struct ck_frame {
    uint64_t epoch;         /* 0: sent while the output was open */
    uint32_t bytes;
    uint32_t source;        /* where it came from, as the writer said */
    uint8_t data[];
};

/* A ring that holds up to `state->limit_bytes` in frames of `most` bytes each at most. The state is begun, and stays the
 * caller's. 0 or a negative errno. */
int ck_packet_ring_new(struct ck_packet_ring_state *state, uint32_t most, struct ck_packet_ring **out);
void ck_packet_ring_free(struct ck_packet_ring *hold);

/* The eventfd that wakes the reader from ck_packet_ring_wait(). */
int ck_packet_ring_wake_fd(const struct ck_packet_ring *hold);
/* An eventfd that becomes readable when a frame waits in the open epoch: by the first frame of each epoch. */
int ck_packet_ring_pending_fd(const struct ck_packet_ring *hold);
/* Make the reader look. Any thread may call this. */
void ck_packet_ring_wake(struct ck_packet_ring *hold);

/* The writer: the place for the next frame, with room for `most` bytes. There always is one. */
void *ck_packet_ring_reserve(struct ck_packet_ring *hold);
/* The writer: the frame at that place is complete. False: it does not fit the limit, and was dropped and counted. */
bool ck_packet_ring_put(struct ck_packet_ring *hold, uint32_t bytes, uint32_t source);

/* The reader: the oldest frame if it may leave, else NULL. It stays there until ck_packet_ring_pop(). */
const struct ck_frame *ck_packet_ring_peek(struct ck_packet_ring *hold);
/* The reader is done with that frame, which has left if `sent`, and otherwise is counted as dropped. */
void ck_packet_ring_pop(struct ck_packet_ring *hold, bool sent);
/* The reader: sleep until something may leave, or until ck_packet_ring_wake(). */
void ck_packet_ring_wait(struct ck_packet_ring *hold);

#endif
