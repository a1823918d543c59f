/* See packet_ring.h. */
#include "strict.h"
#include "packet_ring.h"

#include <errno.h>
#include <poll.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <unistd.h>

#include "event.h"

#define LOAD(word) __atomic_load_n(&(word), __ATOMIC_SEQ_CST)
#define STORE(word, value) __atomic_store_n(&(word), (value), __ATOMIC_SEQ_CST)
#define ADD(word, value) __atomic_fetch_add(&(word), (value), __ATOMIC_SEQ_CST)

/*
 * Positions grow from lap to lap: position % lap is the place in memory, and a lap ends where a frame of the greatest size
 * would not fit any more. Frames between `tail` and `head` are held. After 2^64 positions begin again at 0, which is the
 * beginning of a lap, too.
 *
 * There always is room for one more frame of the greatest size, because the ring has twice that size more than its
 * limit: one for the end of a lap that is left over, and one for the room itself.
 */
struct ck_packet_ring {
    struct ck_packet_ring_state *state;
    uint8_t *memory;
    uint64_t capacity, limit;   /* bytes */
    uint64_t lap;               /* positions from one lap to the next: a power of two, and no less than `capacity` */
    uint64_t most;              /* bytes of the greatest frame with its struct ck_frame */
    int leaves, waits;

    /* The writer's. The reader looks at `head` first, and then at `left`. */
    uint64_t head;
    uint64_t left;              /* the frame after this position is at the start of the next lap */
    uint64_t place;             /* position of the room that was given out last */
    uint64_t told;              /* the last epoch of which `waits` has told */

    /* The reader's. */
    uint64_t tail __attribute__((aligned(64)));     /* a cache line of its own: both threads write all the time */
    uint32_t asleep;            /* the reader has to be woken */
};

static uint64_t size_of(uint64_t bytes)
{
    return (sizeof(struct ck_frame) + bytes + 15) / 16 * 16;
}

static struct ck_frame *frame_at(const struct ck_packet_ring *hold, uint64_t position)
{
    return (struct ck_frame *)(hold->memory + position % hold->lap);
}

static uint64_t next_lap(const struct ck_packet_ring *hold, uint64_t position)
{
    return (position / hold->lap + 1) * hold->lap;
}

/* ---- the state ---- */

void ck_packet_ring_init_state(struct ck_packet_ring_state *state, uint64_t limit_bytes)
{
    *state = (struct ck_packet_ring_state){ .open_epoch = 1, .limit_bytes = limit_bytes };
}

uint64_t ck_packet_ring_close_epoch(struct ck_packet_ring_state *state)
{
    STORE(state->plugged, 1);
    return ADD(state->open_epoch, 1);
}

void ck_packet_ring_plug(struct ck_packet_ring_state *state)
{
    STORE(state->plugged, 1);
}

void ck_packet_ring_release(struct ck_packet_ring_state *state, uint64_t closed)
{
    uint64_t last = LOAD(state->open_epoch) - 1;
    uint64_t released = LOAD(state->released);

    if (closed > last)
        closed = last;
    while (closed > released
           && !__atomic_compare_exchange_n(&state->released, &released, closed, false, __ATOMIC_SEQ_CST,
                                           __ATOMIC_SEQ_CST)) { }
}

/* The writer reads the epoch first, and then whether the output is shut. So a frame that gets the new epoch finds the
 * output open, and one that finds it shut has an epoch that is released here. */
void ck_packet_ring_unplug(struct ck_packet_ring_state *state)
{
    STORE(state->plugged, 0);
    ck_packet_ring_release(state, ADD(state->open_epoch, 1));
}

/* ---- the ring ---- */

int ck_packet_ring_new(struct ck_packet_ring_state *state, uint32_t most, struct ck_packet_ring **out)
{
    struct ck_packet_ring *hold = aligned_alloc(64, (sizeof *hold + 63) / 64 * 64);

    if (!hold)
        return -ENOMEM;
    memset(hold, 0, sizeof *hold);
    hold->state = state;
    hold->most = size_of(most);
    hold->limit = state->limit_bytes;
    hold->capacity = (hold->limit + 15) / 16 * 16 + 2 * hold->most;
    for (hold->lap = 1; hold->lap < hold->capacity; hold->lap *= 2) { }
    hold->left = UINT64_MAX;
    hold->leaves = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    hold->waits = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    /* Pages take memory only once a frame has been there. */
    hold->memory = mmap(NULL, hold->capacity, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE,
                        -1, 0);
    if (hold->leaves < 0 || hold->waits < 0 || hold->memory == MAP_FAILED) {
        int error = errno;
        ck_packet_ring_free(hold);
        return -error;
    }
    *out = hold;
    return 0;
}

void ck_packet_ring_free(struct ck_packet_ring *hold)
{
    if (!hold)
        return;
    if (hold->memory != MAP_FAILED)
        munmap(hold->memory, hold->capacity);
    if (hold->leaves >= 0)
        close(hold->leaves);
    if (hold->waits >= 0)
        close(hold->waits);
    free(hold);
}

int ck_packet_ring_wake_fd(const struct ck_packet_ring *hold)
{
    return hold->leaves;
}

int ck_packet_ring_pending_fd(const struct ck_packet_ring *hold)
{
    return hold->waits;
}

void ck_packet_ring_wake(struct ck_packet_ring *hold)
{
    event_signal(hold->leaves);
}

/* ---- the writer ---- */

void *ck_packet_ring_reserve(struct ck_packet_ring *hold)
{
    uint64_t head = hold->head;

    /* An empty ring starts over at its beginning, so that a guest that sends little touches little memory. */
    if (hold->capacity - head % hold->lap < hold->most || LOAD(hold->tail) == head)
        hold->place = head % hold->lap ? next_lap(hold, head) : head;
    else
        hold->place = head;
    return frame_at(hold, hold->place)->data;
}

bool ck_packet_ring_put(struct ck_packet_ring *hold, uint32_t bytes, uint32_t source)
{
    struct ck_packet_ring_state *state = hold->state;
    struct ck_frame *frame = frame_at(hold, hold->place);
    uint64_t size = size_of(bytes);
    uint64_t epoch = LOAD(state->open_epoch);   /* before `shut`, see ck_packet_ring_unplug() */

    if (!LOAD(state->plugged))
        epoch = 0;
    if (LOAD(state->buffered_bytes) + size > hold->limit) {
        ADD(state->dropped_frames, 1);
        return false;
    }
    frame->epoch = epoch;
    frame->bytes = bytes;
    frame->source = source;
    ADD(state->buffered_frames, 1);
    ADD(state->buffered_bytes, size);
    if (hold->place != hold->head)
        STORE(hold->left, hold->head);
    STORE(hold->head, hold->place + size);
    if (epoch <= LOAD(state->released)) {
        if (LOAD(hold->asleep))
            ck_packet_ring_wake(hold);
    } else if (epoch != hold->told) {
        hold->told = epoch;
        event_signal(hold->waits);
    }
    return true;
}

/* ---- the reader ---- */

/* Position of the oldest frame. There is one. */
static uint64_t oldest(const struct ck_packet_ring *hold)
{
    return hold->tail == LOAD(hold->left) ? next_lap(hold, hold->tail) : hold->tail;
}

const struct ck_frame *ck_packet_ring_peek(struct ck_packet_ring *hold)
{
    if (LOAD(hold->head) == hold->tail)
        return NULL;
    const struct ck_frame *frame = frame_at(hold, oldest(hold));

    /* Each frame is judged alone. So a later version can release single ones. */
    return frame->epoch <= LOAD(hold->state->released) ? frame : NULL;
}

void ck_packet_ring_pop(struct ck_packet_ring *hold, bool sent)
{
    struct ck_packet_ring_state *state = hold->state;
    uint64_t at = oldest(hold);
    uint64_t size = size_of(frame_at(hold, at)->bytes);

    STORE(hold->tail, at + size);
    /* After `tail`: the writer relies on the room that this gives back. */
    ADD(state->buffered_bytes, -size);
    ADD(state->buffered_frames, -1ull);
    ADD(*(sent ? &state->released_frames : &state->dropped_frames), 1);
}

void ck_packet_ring_wait(struct ck_packet_ring *hold)
{
    struct pollfd wake = { .fd = hold->leaves, .events = POLLIN };

    STORE(hold->asleep, 1);
    if (!ck_packet_ring_peek(hold))    /* looked at again, because the writer may have seen us awake */
        poll(&wake, 1, -1);
    STORE(hold->asleep, 0);
    event_drain(hold->leaves);
}
