/*
 * Stresses the packet ring with three threads, for a sanitizer: a guest that sends, an engine that closes and releases
 * epochs, and the network. The engine also replaces the feed, and releases the frames that it finds there. Exits with
 * 0 if each frame is transmitted in order, intact, and only after its release.
 */
#include <pthread.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "packet_ring.h"

#define LOAD(word) __atomic_load_n(&(word), __ATOMIC_SEQ_CST)
#define STORE(word, value) __atomic_store_n(&(word), (value), __ATOMIC_SEQ_CST)

#define FRAMES 100000u
#define MOST 2000u          /* bytes */
#define LIMIT (20u * MOST)  /* bytes: the ring sometimes fills, and wraps constantly */

struct sent {
    uint64_t number;
    uint64_t epoch;     /* the open epoch just before the frame was sent */
};

static struct ck_packet_ring_state state;
static struct ck_packet_ring *ring;
static uint64_t open_epoch = 1, acked, ended;
static uint64_t matched;    /* the frames with a lower number may be released */

static void *guest(void *argument)
{
    unsigned seed = 1;

    for (uint64_t number = 0; number < FRAMES; ) {
        uint32_t bytes = (uint32_t)sizeof(struct sent) + (uint32_t)rand_r(&seed) % (MOST - sizeof(struct sent));
        struct sent sent = { number, LOAD(open_epoch) };
        uint8_t *room = ck_packet_ring_reserve(ring);

        memcpy(room, &sent, sizeof sent);
        memset(room + sizeof sent, (uint8_t)number, bytes - sizeof sent);
        if (ck_packet_ring_put(ring, bytes, (uint32_t)number, 0))
            number++;
        else
            sched_yield();
    }
    return argument;
}

/* Release the frames up to the feed's newest record. Every tenth call replaces the feed. Returns its socket. */
static int ack_output(int feed, uint64_t call)
{
    struct { struct ck_feed_record record; struct sent sent; } message;
    int ends[2];

    while (recv(feed, &message, sizeof message, MSG_DONTWAIT) == sizeof message) {
        STORE(matched, message.sent.number + 1);
        ck_packet_ring_release_frames(&state, message.record.epoch, message.record.number);
        ck_packet_ring_wake(ring);
    }
    if (call % 10 || socketpair(AF_UNIX, SOCK_SEQPACKET, 0, ends) != 0)
        return feed;
    close(feed);
    ck_packet_ring_set_feed(ring, ends[1]);
    return ends[0];
}

static void *engine(void *argument)
{
    int feed = -1;

    for (uint64_t i = 0; !LOAD(ended); i++) {
        feed = ack_output(feed, i);
        uint64_t closed = ck_packet_ring_close_epoch(&state);

        STORE(open_epoch, closed + 1);
        if (i % 3 == 0) {   /* acks arrive in batches */
            STORE(acked, closed);
            ck_packet_ring_release(&state, closed);
            ck_packet_ring_wake(ring);
        }
        sched_yield();
    }
    return argument;
}

static int wrong(const char *what, const struct sent *sent)
{
    printf("frame %lu of epoch %lu: %s\n", sent->number, sent->epoch, what);
    return 1;
}

static int network(void)
{
    for (uint64_t number = 0; number < FRAMES; ) {
        const struct ck_frame *frame = ck_packet_ring_peek(ring);

        if (!frame) {
            ck_packet_ring_wait(ring);
            continue;
        }
        const struct sent *sent = (const struct sent *)frame->data;
        const uint8_t *rest = frame->data + sizeof *sent;

        if (sent->number != number || frame->source != number)
            return wrong("out of order", sent);
        if (sent->epoch > LOAD(acked) && number >= LOAD(matched))
            return wrong("left early", sent);
        for (uint32_t i = 0; i < frame->bytes - sizeof *sent; i++)
            if (rest[i] != (uint8_t)number)
                return wrong("corrupt", sent);
        ck_packet_ring_pop(ring, true);
        number++;
    }
    return state.buffered_frames || state.buffered_bytes || state.released_frames != FRAMES;
}

int main(void)
{
    pthread_t threads[2];

    ck_packet_ring_init_state(&state, LIMIT);
    ck_packet_ring_plug(&state);
    if (ck_packet_ring_new(&state, MOST, &ring) != 0)
        return 2;
    pthread_create(&threads[0], NULL, guest, NULL);
    pthread_create(&threads[1], NULL, engine, NULL);
    int rc = network();
    if (rc)
        return rc;
    STORE(ended, 1);
    pthread_join(threads[0], NULL);
    pthread_join(threads[1], NULL);
    printf("%lu epochs, %lu frames dropped\n", state.open_epoch - 1, state.dropped_frames);
    ck_packet_ring_free(ring);
    return 0;
}
