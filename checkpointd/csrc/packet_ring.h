/*
 * Frames that a guest has sent, held in a ring until their epoch is released.
 *
 * One thread puts frames in, the writer. Another one takes out what may leave, the reader. Neither ever waits for the
 * other or takes a lock. Whoever has the state may close, release, shut or open it at any time, also from another
 * process: all of that is in `struct ck_hold_state`, which may lie in shared memory.
 *
 * A frame gets the number of the epoch that is open after the frame was read. So a frame that was sent before an epoch
 * was closed may count as one of the next, and waits longer. A frame that was sent later never counts as one of before.
 *
 * The ring is bounded in bytes. A frame that does not fit is dropped and counted, and never leaves early.
 */
#ifndef CHECKPOINTD_HOLD_H
#define CHECKPOINTD_HOLD_H

#include <stdbool.h>
#include <stdint.h>

/* All words are accessed with __atomic builtins. */
struct ck_hold_state {
    uint64_t shut;          /* 1: frames are held until released. 0: they leave at once */
    uint64_t open_epoch;    /* the epoch to which frames that are sent now belong; from 1 on */
    uint64_t released;      /* the frames of every epoch up to this one may leave */
    uint64_t held_frames;
    uint64_t held_bytes;    /* memory that held frames take in the ring, each with its struct ck_frame */
    uint64_t limit_bytes;
    uint64_t dropped_frames, released_frames;   /* in total */
};

void ck_hold_begin(struct ck_hold_state *state, uint64_t limit_bytes);

/* ---- for whoever has the state ---- */

/* End the open epoch, shut the output, and return the number of the epoch that has ended. */
uint64_t ck_hold_close(struct ck_hold_state *state);
/* Hold every frame that is sent from now on. */
void ck_hold_shut(struct ck_hold_state *state);
/* Let out all closed epochs up to and including `closed`. Wake the reader after this and after ck_hold_open(): by
 * ck_hold_wake(), or by the eventfd of ck_hold_leaves(). */
void ck_hold_release(struct ck_hold_state *state, uint64_t closed);
/* Let out everything, and hold nothing from now on. */
void ck_hold_open(struct ck_hold_state *state);

/* ---- the ring ---- */

struct ck_hold;

/* One frame in the ring. */
struct ck_frame {
    uint64_t epoch;         /* 0: sent while the output was open */
    uint32_t bytes;
    uint32_t source;        /* where it came from, as the writer said */
    uint8_t data[];
};

/* A ring that holds up to `state->limit_bytes` in frames of `most` bytes each at most. The state is begun, and stays the
 * caller's. 0 or a negative errno. */
int ck_hold_new(struct ck_hold_state *state, uint32_t most, struct ck_hold **out);
void ck_hold_free(struct ck_hold *hold);

/* The eventfd that wakes the reader from ck_hold_rest(). */
int ck_hold_leaves(const struct ck_hold *hold);
/* An eventfd that becomes readable when a frame waits in the open epoch: by the first frame of each epoch. */
int ck_hold_waits(const struct ck_hold *hold);
/* Make the reader look. Any thread may call this. */
void ck_hold_wake(struct ck_hold *hold);

/* The writer: the place for the next frame, with room for `most` bytes. There always is one. */
void *ck_hold_room(struct ck_hold *hold);
/* The writer: the frame at that place is complete. False: it does not fit the limit, and was dropped and counted. */
bool ck_hold_put(struct ck_hold *hold, uint32_t bytes, uint32_t source);

/* The reader: the oldest frame if it may leave, else NULL. It stays there until ck_hold_taken(). */
const struct ck_frame *ck_hold_next(struct ck_hold *hold);
/* The reader is done with that frame, which has left if `sent`, and otherwise is counted as dropped. */
void ck_hold_taken(struct ck_hold *hold, bool sent);
/* The reader: sleep until something may leave, or until ck_hold_wake(). */
void ck_hold_rest(struct ck_hold *hold);

#endif
