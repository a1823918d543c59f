/* See packet_ring.h. */
#include "strict.h"
#include "packet_ring.h"

#include <errno.h>
#include <poll.h>
#include <sched.h>
#include <stddef.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <unistd.h>

#include "clock.h"
#include "event.h"

#define LOAD(word) __atomic_load_n(&(word), __ATOMIC_SEQ_CST)
#define STORE(word, value) __atomic_store_n(&(word), (value), __ATOMIC_SEQ_CST)
#define ADD(word, value) __atomic_fetch_add(&(word), (value), __ATOMIC_SEQ_CST)

/* A packed word has 24 bits for the frame number, and 40 for the epoch (34 years at 1 ms). Neither wraps: a frame
 * beyond these limits is released only with its epoch. */
#define NUMBER_BITS 24
#define NUMBER_MAX ((1ull << NUMBER_BITS) - 1)
#define EPOCH_MAX (UINT64_MAX >> NUMBER_BITS)

/* The writer and the reader each count the frames that pass them, so a frame need not store its number. */
struct frame_count {
    uint64_t epoch, number;     /* of the last frame that was not sent while unplugged */
};

/*
 * Positions increase monotonically, and position % lap is the offset in memory. A lap ends where a frame of maximum
 * size would no longer fit. The frames between `tail` and `head` are buffered. Positions wrap at 2^64, a lap boundary.
 *
 * A frame of maximum size can always be reserved, because the capacity exceeds the limit by twice that size: once for
 * the unused end of a lap, and once for the reservation.
 */
struct ck_packet_ring {
    struct ck_packet_ring_state *state;
    uint8_t *memory;
    uint64_t capacity, limit;   /* bytes */
    uint64_t lap;               /* positions from one lap to the next: a power of two, and no less than `capacity` */
    uint64_t most;              /* maximum size of a frame in bytes, including its struct ck_frame */
    int wake_fd, pending_fd;

    int feed_fd;                /* changes only while `forwarding` and `feed_users` are 0 */
    uint32_t forwarding;
    uint32_t feed_users;        /* threads that may be using `feed_fd` */

    /* Owned by the writer. The reader loads `head` first, then `left`. */
    uint64_t head;
    uint64_t left;              /* the frame after this position is at the start of the next lap */
    uint64_t reserved;             /* position of the last reservation */
    uint64_t signalled;              /* the last epoch for which `pending_fd` was signalled */
    struct frame_count written;

    /* Owned by the reader. */
    uint64_t tail __attribute__((aligned(64)));     /* in a separate cache line: both threads write constantly */
    uint32_t asleep;            /* the reader has to be woken */
    struct frame_count popped;
};

static uint64_t size_of(uint64_t bytes)
{
    return (sizeof(struct ck_frame) + bytes + 15) / 16 * 16;
}

static struct ck_frame *frame_at(const struct ck_packet_ring *ring, uint64_t position)
{
    return (struct ck_frame *)(ring->memory + position % ring->lap);
}

static uint64_t next_lap(const struct ck_packet_ring *ring, uint64_t position)
{
    return (position / ring->lap + 1) * ring->lap;
}

/* Return the number of the next frame, which belongs to `epoch`. */
static uint64_t next_number(const struct frame_count *count, uint64_t epoch)
{
    return count->epoch == epoch ? count->number + 1 : 1;
}

static void count_frame(struct frame_count *count, uint64_t epoch)
{
    if (epoch)
        *count = (struct frame_count){ epoch, next_number(count, epoch) };
}

/* Packed words are ordered like their frames. 0 stands for no frame. */
static uint64_t pack(uint64_t epoch, uint64_t number)
{
    return epoch > EPOCH_MAX ? 0 : epoch << NUMBER_BITS | (number < NUMBER_MAX ? number : NUMBER_MAX);
}

/* ---- the state ---- */

static void raise_to(uint64_t *word, uint64_t value)
{
    uint64_t old = LOAD(*word);

    while (value > old && !__atomic_compare_exchange_n(word, &old, value, false, __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST)) { }
}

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

    raise_to(&state->released, closed < last ? closed : last);
}

void ck_packet_ring_release_frames(struct ck_packet_ring_state *state, uint64_t epoch, uint64_t count)
{
    uint64_t matched = pack(epoch, count);

    if (matched <= LOAD(state->numbered))
        raise_to(&state->matched, matched);
}

/* The writer loads the epoch first, then `plugged`. A frame that gets the new epoch therefore finds the ring unplugged,
 * and a frame that finds it plugged has an epoch that is released here. */
void ck_packet_ring_unplug(struct ck_packet_ring_state *state)
{
    STORE(state->plugged, 0);
    ck_packet_ring_release(state, ADD(state->open_epoch, 1));
}

int64_t ck_packet_ring_quiet_ns(const struct ck_packet_ring_state *state)
{
    if (LOAD(state->numbered) >> NUMBER_BITS != LOAD(state->open_epoch))
        return -1;
    int64_t put_ns = LOAD(state->numbered_ns);  /* before the clock, so that the result is not negative */

    return ck_now_ns() - put_ns;
}

/* ---- the ring ---- */

int ck_packet_ring_new(struct ck_packet_ring_state *state, uint32_t most, struct ck_packet_ring **out)
{
    struct ck_packet_ring *ring = aligned_alloc(64, (sizeof *ring + 63) / 64 * 64);

    if (!ring)
        return -ENOMEM;
    memset(ring, 0, sizeof *ring);
    ring->state = state;
    ring->most = size_of(most);
    ring->limit = state->limit_bytes;
    ring->capacity = (ring->limit + 15) / 16 * 16 + 2 * ring->most;
    for (ring->lap = 1; ring->lap < ring->capacity; ring->lap *= 2) { }
    ring->left = UINT64_MAX;
    ring->feed_fd = -1;
    ring->wake_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    ring->pending_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    /* Pages are populated on first use. */
    ring->memory = mmap(NULL, ring->capacity, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE,
                        -1, 0);
    if (ring->wake_fd < 0 || ring->pending_fd < 0 || ring->memory == MAP_FAILED) {
        int error = errno;
        ck_packet_ring_free(ring);
        return -error;
    }
    *out = ring;
    return 0;
}

void ck_packet_ring_free(struct ck_packet_ring *ring)
{
    if (!ring)
        return;
    if (ring->memory != MAP_FAILED)
        munmap(ring->memory, ring->capacity);
    if (ring->wake_fd >= 0)
        close(ring->wake_fd);
    if (ring->pending_fd >= 0)
        close(ring->pending_fd);
    ck_packet_ring_set_feed(ring, -1);
    free(ring);
}

int ck_packet_ring_wake_fd(const struct ck_packet_ring *ring)
{
    return ring->wake_fd;
}

int ck_packet_ring_pending_fd(const struct ck_packet_ring *ring)
{
    return ring->pending_fd;
}

void ck_packet_ring_wake(struct ck_packet_ring *ring)
{
    event_signal(ring->wake_fd);
}

/* ---- the packet feed ---- */

void ck_packet_ring_set_feed(struct ck_packet_ring *ring, int fd)
{
    STORE(ring->forwarding, 0);
    while (LOAD(ring->feed_users))    /* for one non-blocking send */
        sched_yield();
    if (ring->feed_fd >= 0)
        close(ring->feed_fd);
    ring->feed_fd = fd;
    STORE(ring->forwarding, fd >= 0);
}

static void forward(struct ck_packet_ring *ring, struct ck_feed_record record, const void *data)
{
    struct iovec parts[] = { { &record, sizeof record }, { (void *)(uintptr_t)data, record.bytes } };
    struct msghdr message = { .msg_iov = parts, .msg_iovlen = 2 };

    ADD(ring->feed_users, 1);
    /* Check again: only now does ck_packet_ring_set_feed() wait for this thread. */
    if (LOAD(ring->forwarding) && sendmsg(ring->feed_fd, &message, MSG_DONTWAIT | MSG_NOSIGNAL) < 0 && errno == EPIPE)
        STORE(ring->forwarding, 0);
    ADD(ring->feed_users, -1u);
}

void ck_packet_ring_forward_input(struct ck_packet_ring *ring, uint16_t interface, uint64_t epoch, const void *data,
                                  uint32_t bytes)
{
    if (!LOAD(ring->forwarding))
        return;
    if (!epoch)
        epoch = LOAD(ring->state->open_epoch);
    forward(ring, (struct ck_feed_record){ CK_FEED_INPUT, interface, bytes, epoch, 0 }, data);
}

/* ---- the writer ---- */

void *ck_packet_ring_reserve(struct ck_packet_ring *ring)
{
    uint64_t head = ring->head;

    /* An empty ring starts over at its beginning, so that a guest that sends little touches little memory. */
    if (ring->capacity - head % ring->lap < ring->most || LOAD(ring->tail) == head)
        ring->reserved = head % ring->lap ? next_lap(ring, head) : head;
    else
        ring->reserved = head;
    return frame_at(ring, ring->reserved)->data;
}

bool ck_packet_ring_put(struct ck_packet_ring *ring, uint32_t bytes, uint32_t source, uint16_t interface)
{
    struct ck_packet_ring_state *state = ring->state;
    struct ck_frame *frame = frame_at(ring, ring->reserved);
    uint64_t size = size_of(bytes);
    uint64_t epoch = LOAD(state->open_epoch);   /* before `plugged`, see ck_packet_ring_unplug() */

    if (!LOAD(state->plugged))
        epoch = 0;
    if (LOAD(state->buffered_bytes) + size > ring->limit) {
        ADD(state->dropped_frames, 1);
        return false;
    }
    frame->epoch = epoch;
    frame->put_ns = ck_now_ns();
    frame->bytes = bytes;
    frame->source = source;
    ADD(state->buffered_frames, 1);
    ADD(state->buffered_bytes, size);
    if (ring->reserved != ring->head)
        STORE(ring->left, ring->head);
    STORE(ring->head, ring->reserved + size);
    count_frame(&ring->written, epoch);
    if (epoch) {
        __atomic_store_n(&state->numbered_ns, frame->put_ns, __ATOMIC_RELAXED);
        __atomic_store_n(&state->numbered, pack(epoch, ring->written.number), __ATOMIC_RELEASE);
        /* Last, so that an output ack finds it. Only this thread overwrites it, even if it is already popped. */
        if (LOAD(ring->forwarding))
            forward(ring, (struct ck_feed_record){ CK_FEED_OUTPUT, interface, bytes, epoch, ring->written.number },
                    frame->data);
    }
    if (epoch <= LOAD(state->released)) {
        if (LOAD(ring->asleep))
            ck_packet_ring_wake(ring);
    } else if (epoch != ring->signalled) {
        ring->signalled = epoch;
        event_signal(ring->pending_fd);
    }
    return true;
}

/* ---- the reader ---- */

/* Position of the oldest frame. The ring must not be empty. */
static uint64_t oldest(const struct ck_packet_ring *ring)
{
    return ring->tail == LOAD(ring->left) ? next_lap(ring, ring->tail) : ring->tail;
}

/* Return whether ck_packet_ring_release_frames() has released the oldest frame, which belongs to `epoch`. */
static bool is_matched(const struct ck_packet_ring *ring, uint64_t epoch)
{
    uint64_t matched = LOAD(ring->state->matched);

    return epoch && matched >> NUMBER_BITS == epoch && next_number(&ring->popped, epoch) <= (matched & NUMBER_MAX);
}

const struct ck_frame *ck_packet_ring_peek(struct ck_packet_ring *ring)
{
    if (LOAD(ring->head) == ring->tail)
        return NULL;
    const struct ck_frame *frame = frame_at(ring, oldest(ring));

    return frame->epoch <= LOAD(ring->state->released) || is_matched(ring, frame->epoch) ? frame : NULL;
}

void ck_packet_ring_pop(struct ck_packet_ring *ring, bool sent)
{
    struct ck_packet_ring_state *state = ring->state;
    uint64_t at = oldest(ring);
    uint64_t size = size_of(frame_at(ring, at)->bytes);

    count_frame(&ring->popped, frame_at(ring, at)->epoch);
    if (sent)
        ADD(state->waited_us, (uint64_t)(ck_now_ns() - frame_at(ring, at)->put_ns) / 1000);
    STORE(ring->tail, at + size);
    /* After `tail`: the writer relies on the space that this frees. */
    ADD(state->buffered_bytes, -size);
    ADD(state->buffered_frames, -1ull);
    ADD(*(sent ? &state->released_frames : &state->dropped_frames), 1);
}

void ck_packet_ring_wait(struct ck_packet_ring *ring)
{
    struct pollfd wake = { .fd = ring->wake_fd, .events = POLLIN };

    STORE(ring->asleep, 1);
    if (!ck_packet_ring_peek(ring))    /* check again: the writer may have seen `asleep` clear */
        poll(&wake, 1, -1);
    STORE(ring->asleep, 0);
    event_drain(ring->wake_fd);
}
