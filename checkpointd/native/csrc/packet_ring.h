/*
 * A lock-free ring that buffers a guest's frames until their epoch is released.
 *
 * It has one writer thread and one reader thread, and neither blocks the other. Any thread or process may close,
 * release, plug or unplug at any time through `struct ck_packet_ring_state`, which may be in shared memory.
 *
 * A frame is tagged with the epoch that is open after it was read. A frame sent just before a close may thus be
 * assigned to the next epoch, which only delays it. A frame is never assigned to an earlier epoch.
 *
 * The ring is bounded in bytes. A frame that does not fit is dropped and counted, never released early.
 *
 * For COLO, the buffered frames of each epoch are numbered from 1, and a prefix of them can be released before the
 * epoch is. A feed socket receives a copy of each numbered frame (net/packet_feed.py).
 */
#ifndef CHECKPOINTD_PACKET_RING_H
#define CHECKPOINTD_PACKET_RING_H

#include <stdbool.h>
#include <stdint.h>

/* All words are accessed with __atomic builtins. */
struct ck_packet_ring_state {
    uint64_t plugged;           /* 1: frames are buffered until released. 0: they pass immediately */
    uint64_t open_epoch;        /* the epoch of newly sent frames; starts at 1 */
    uint64_t released;          /* frames of all epochs up to this one may be transmitted */
    /* An epoch and a frame number, packed into one word so that they change together. */
    uint64_t numbered;          /* the newest numbered frame */
    uint64_t matched;           /* the frames of this epoch up to this number may be transmitted */
    uint64_t buffered_frames;
    uint64_t buffered_bytes;    /* ring memory in use, including each struct ck_frame */
    uint64_t limit_bytes;
    uint64_t dropped_frames, released_frames;   /* totals */
    uint64_t waited_us;         /* the total time that the released frames have spent in the ring */
    int64_t numbered_ns;        /* when the newest numbered frame was put, by CLOCK_MONOTONIC */
};

void ck_packet_ring_init_state(struct ck_packet_ring_state *state, uint64_t limit_bytes);

/* ---- control ---- */

/* Plug the ring, close the open epoch, and return its number. */
uint64_t ck_packet_ring_close_epoch(struct ck_packet_ring_state *state);
/* Buffer all frames from now on. */
void ck_packet_ring_plug(struct ck_packet_ring_state *state);
/* Release all closed epochs up to and including `closed`. After this and after ck_packet_ring_unplug(), wake the reader
 * with ck_packet_ring_wake() or through ck_packet_ring_wake_fd(). */
void ck_packet_ring_release(struct ck_packet_ring_state *state, uint64_t closed);
/* Release the first `count` frames of `epoch`, which may be open. They follow the frames of earlier epochs, which this
 * does not release. Does nothing if it names a frame beyond the newest one. Wake the reader afterwards. */
void ck_packet_ring_release_frames(struct ck_packet_ring_state *state, uint64_t epoch, uint64_t count);
/* Release all frames and stop buffering. */
void ck_packet_ring_unplug(struct ck_packet_ring_state *state);
/* Return the ns since the newest frame of the open epoch was buffered; -1: that epoch has none. */
int64_t ck_packet_ring_quiet_ns(const struct ck_packet_ring_state *state);

/* ---- the ring ---- */

struct ck_packet_ring;

/* One frame in the ring. */
struct ck_frame {
    uint64_t epoch;         /* 0: sent while unplugged */
    int64_t put_ns;         /* by CLOCK_MONOTONIC */
    uint32_t bytes;
    uint32_t source;        /* as passed to ck_packet_ring_put() */
    uint8_t data[];
};

/* Create a ring of `state->limit_bytes` for frames of up to `most` bytes. The state must be initialised, and remains
 * owned by the caller. 0 or a negative errno. */
int ck_packet_ring_new(struct ck_packet_ring_state *state, uint32_t most, struct ck_packet_ring **out);
void ck_packet_ring_free(struct ck_packet_ring *ring);

/* The eventfd that wakes the reader from ck_packet_ring_wait(). */
int ck_packet_ring_wake_fd(const struct ck_packet_ring *ring);
/* An eventfd that is signalled by the first buffered frame of each epoch. */
int ck_packet_ring_pending_fd(const struct ck_packet_ring *ring);
/* Wake the reader. Any thread may call this. */
void ck_packet_ring_wake(struct ck_packet_ring *ring);

/* Writer: return a buffer of `most` bytes for the next frame. Never fails. */
void *ck_packet_ring_reserve(struct ck_packet_ring *ring);
/* Writer: commit the frame in that buffer. False: it exceeds the limit, and was dropped and counted, without a number.
 * `interface` is for the frame's feed record. */
bool ck_packet_ring_put(struct ck_packet_ring *ring, uint32_t bytes, uint32_t source, uint16_t interface);

/* Reader: return the oldest frame if it is released, else NULL. It stays in the ring until ck_packet_ring_pop(). */
const struct ck_frame *ck_packet_ring_peek(struct ck_packet_ring *ring);
/* Reader: remove that frame. It is counted as released if `sent`, else as dropped. */
void ck_packet_ring_pop(struct ck_packet_ring *ring, bool sent);
/* Reader: sleep until a frame is released, or until ck_packet_ring_wake(). */
void ck_packet_ring_wait(struct ck_packet_ring *ring);

/* ---- the packet feed ---- */

#define CK_FEED_INPUT 1
#define CK_FEED_OUTPUT 2

/* Precedes the frame in each message on the feed socket. See FeedRecord in net/packet_feed.py. */
struct ck_feed_record {
    uint16_t kind;
    uint16_t interface;
    uint32_t bytes;
    uint64_t epoch;
    uint64_t number;
};

/* Close the feed socket, if any, and take ownership of the SOCK_SEQPACKET socket `fd`; -1: none. A record that the
 * socket cannot take immediately is lost. Forwarding also stops once the peer is closed.
 *
 * Any thread may call this while frames are written, but only one at a time. */
void ck_packet_ring_set_feed(struct ck_packet_ring *ring, int fd);
/* Forward a frame that the guest receives. `epoch` was open when it arrived; 0: it arrives now. Does nothing without a
 * feed. Any thread may call this. Never blocks. */
void ck_packet_ring_forward_input(struct ck_packet_ring *ring, uint16_t interface, uint64_t epoch, const void *data,
                                  uint32_t bytes);

#endif
