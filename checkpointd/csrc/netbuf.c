/* See netbuf.h. */
#define _GNU_SOURCE
#include "strict.h"
#include "netbuf.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include "backlog.h"
#include "clock.h"
#include "event.h"

#define LOAD(word) __atomic_load_n(&(word), __ATOMIC_SEQ_CST)
#define STORE(word, value) __atomic_store_n(&(word), (value), __ATOMIC_SEQ_CST)
#define ADD(word, value) __atomic_fetch_add(&(word), (value), __ATOMIC_SEQ_CST)

/* Bytes of the greatest frame: 64 KiB that the guest leaves to be cut into segments, their headers, and the tap's. */
#define FRAME_MAX 70000u
/* Frames that are read from one tap before the others have their turn. */
#define BURST 64
/* Bytes. The threads need 10 KiB, and the C library keeps the variables of all libraries that a thread has there. */
#define STACK (256u << 10)

/* Both threads look at the taps without a lock. Whoever removes a tap waits until each thread has begun a new round. */
struct tap {
    uint32_t number;    /* never given twice; the tap is at taps[number % CK_NETBUF_TAPS] */
    int fd;             /* -1: no tap here */
    uint64_t dropped;
};

struct worker {
    pthread_t thread;
    bool runs;
    uint64_t began;     /* the last round that this thread has begun */
    uint64_t rested;    /* the last round in which it had nothing left to do; both change under the gate's lock */
};

struct ck_netbuf {
    struct ck_packet_ring_state state;
    struct ck_packet_ring *hold;
    struct ck_output output;
    struct tap taps[CK_NETBUF_TAPS];
    uint32_t last;      /* number of the tap that came last */

    uint64_t round;     /* counted up by whoever waits for the threads */
    int look;           /* eventfd: wakes the reader. The transmitter has the ring's own */
    int backlog;        /* see backlog.h */
    bool stop;
    pthread_mutex_t lock;
    pthread_cond_t changed;
    struct worker reader, transmitter;
};

/* ---- both threads ---- */

static void tell(struct ck_netbuf *gate, uint64_t *what, uint64_t round)
{
    if (*what == round)     /* nobody else writes it */
        return;
    pthread_mutex_lock(&gate->lock);
    *what = round;
    pthread_cond_broadcast(&gate->changed);
    pthread_mutex_unlock(&gate->lock);
}

static struct tap *tap_of(struct ck_netbuf *gate, uint32_t number)
{
    struct tap *tap = &gate->taps[number % CK_NETBUF_TAPS];

    return LOAD(tap->number) == number ? tap : NULL;
}

static void read_tap(struct ck_netbuf *gate, struct tap *tap, int fd)
{
    for (int i = 0; i < BURST; i++) {
        ssize_t n = read(fd, ck_packet_ring_reserve(gate->hold), FRAME_MAX);

        if (n < 0 && errno == EAGAIN)
            return;
        if (n < 0 ? errno != EINTR : !ck_packet_ring_put(gate->hold, (uint32_t)n, tap->number))
            ADD(tap->dropped, 1);
    }
}

/* List the taps, and `look` behind them. Returns how many there are. */
static nfds_t list_taps(struct ck_netbuf *gate, struct pollfd *fds, struct tap **taps)
{
    nfds_t nr = 0;

    for (struct tap *tap = gate->taps; tap < gate->taps + CK_NETBUF_TAPS; tap++) {
        fds[nr] = (struct pollfd){ .fd = LOAD(tap->fd), .events = POLLIN };
        taps[nr] = tap;
        nr += fds[nr].fd >= 0;
    }
    fds[nr] = (struct pollfd){ .fd = gate->look, .events = POLLIN };
    return nr;
}

static void *read_frames(void *argument)
{
    struct ck_netbuf *gate = argument;
    struct pollfd fds[CK_NETBUF_TAPS + 1];
    struct tap *taps[CK_NETBUF_TAPS];
    uint64_t listed = UINT64_MAX;   /* the round in which `fds` was made */
    nfds_t nr = 0;

    while (!LOAD(gate->stop)) {
        uint64_t round = LOAD(gate->round);

        if (round != listed) {
            nr = list_taps(gate, fds, taps);
            listed = round;
            tell(gate, &gate->reader.began, round);
        }
        /* Do not sleep before it is known whether this round has found the taps empty. */
        if (poll(fds, nr + 1, gate->reader.rested == round ? -1 : 0) == 0)
            tell(gate, &gate->reader.rested, round);
        for (nfds_t i = 0; i < nr; i++)
            if (fds[i].revents & (POLLERR | POLLNVAL))
                fds[i].fd = -1;     /* its interface was deleted. Whoever sees that removes the tap */
            else if (fds[i].revents)
                read_tap(gate, taps[i], fds[i].fd);
        if (fds[nr].revents)
            event_drain(gate->look);
    }
    return NULL;
}

/* Write a frame back to the tap that it came from. False: it is lost, because the tap is gone or down. */
static bool write_frame(struct ck_netbuf *gate, const struct ck_frame *frame)
{
    struct tap *tap = tap_of(gate, frame->source);
    int fd = tap ? LOAD(tap->fd) : -1;
    ssize_t n;

    if (fd < 0)
        return false;
    do
        n = write(fd, frame->data, frame->bytes);
    while (n < 0 && errno == EINTR);
    if (n < 0)
        ADD(tap->dropped, 1);
    return n >= 0;
}

static void *write_frames(void *argument)
{
    struct ck_netbuf *gate = argument;
    const struct ck_frame *frame;
    uint32_t written = 0;

    while (!LOAD(gate->stop)) {
        uint64_t round = LOAD(gate->round);

        tell(gate, &gate->transmitter.began, round);
        if ((frame = ck_packet_ring_peek(gate->hold))) {
            ck_packet_ring_pop(gate->hold, write_frame(gate, frame));
            if (++written % CK_BACKLOG_FRAMES == 0)
                ck_backlog_wait(gate->backlog);
            continue;
        }
        tell(gate, &gate->transmitter.rested, round);
        ck_packet_ring_wait(gate->hold);
    }
    return NULL;
}

/* ---- whoever waits for them ---- */

/* Begin a new round, and wait until `what` of a thread has come to it. -ETIMEDOUT: not before `deadline_ns`; 0: no
 * deadline. */
static int await(struct ck_netbuf *gate, const uint64_t *what, int64_t deadline_ns)
{
    uint64_t round = ADD(gate->round, 1) + 1;
    struct timespec deadline = { deadline_ns / 1000000000, deadline_ns % 1000000000 };
    int rc = 0;

    event_signal(gate->look);
    ck_packet_ring_wake(gate->hold);
    pthread_mutex_lock(&gate->lock);
    while (*what < round && rc == 0)
        rc = deadline_ns ? pthread_cond_timedwait(&gate->changed, &gate->lock, &deadline)
                         : pthread_cond_wait(&gate->changed, &gate->lock);
    rc = *what < round ? -rc : 0;
    pthread_mutex_unlock(&gate->lock);
    return rc;
}

int ck_netbuf_flush(struct ck_netbuf *gate, int64_t timeout_ns)
{
    int64_t deadline = ck_now_ns() + timeout_ns;
    int rc = await(gate, &gate->reader.rested, deadline);   /* first, because it gives the transmitter more to do */

    return rc ? rc : await(gate, &gate->transmitter.rested, deadline);
}

int64_t ck_netbuf_add(struct ck_netbuf *gate, int fd)
{
    int flags = fcntl(fd, F_GETFL);

    if (flags < 0 || fcntl(fd, F_SETFL, flags | O_NONBLOCK) < 0)
        return -errno;
    for (uint32_t i = 0; i < CK_NETBUF_TAPS; i++) {
        struct tap *tap = &gate->taps[++gate->last % CK_NETBUF_TAPS];

        if (tap->fd >= 0)
            continue;
        STORE(tap->dropped, 0);
        STORE(tap->number, gate->last);
        STORE(tap->fd, fd);
        ADD(gate->round, 1);
        event_signal(gate->look);
        return gate->last;
    }
    return -ENOSPC;
}

void ck_netbuf_remove(struct ck_netbuf *gate, uint32_t number)
{
    struct tap *tap = tap_of(gate, number);
    int fd = tap ? tap->fd : -1;

    if (fd < 0)
        return;
    STORE(tap->fd, -1);
    await(gate, &gate->reader.began, 0);
    await(gate, &gate->transmitter.began, 0);
    close(fd);
}

uint64_t ck_netbuf_dropped(struct ck_netbuf *gate, uint32_t number)
{
    struct tap *tap = tap_of(gate, number);

    return tap ? LOAD(tap->dropped) : 0;
}

static int output_close(void *self, uint64_t *closed)
{
    *closed = ck_packet_ring_close_epoch(&((struct ck_netbuf *)self)->state);
    return 0;
}

struct ck_output *ck_netbuf_output(struct ck_netbuf *gate)
{
    return &gate->output;
}

struct ck_packet_ring_state *ck_netbuf_state(struct ck_netbuf *gate)
{
    return &gate->state;
}

int ck_netbuf_pending_fd(const struct ck_netbuf *gate)
{
    return ck_packet_ring_pending_fd(gate->hold);
}

void ck_netbuf_release(struct ck_netbuf *gate, uint64_t closed)
{
    ck_packet_ring_release(&gate->state, closed);
    ck_packet_ring_wake(gate->hold);
}

void ck_netbuf_unplug(struct ck_netbuf *gate)
{
    ck_packet_ring_unplug(&gate->state);
    ck_packet_ring_wake(gate->hold);
}

/* ---- building ---- */

static int start(struct ck_netbuf *gate, struct worker *worker, void *run(void *), const char *name)
{
    pthread_attr_t small;

    pthread_attr_init(&small);
    pthread_attr_setstacksize(&small, STACK);
    int rc = pthread_create(&worker->thread, &small, run, gate);
    pthread_attr_destroy(&small);
    worker->runs = rc == 0;
    if (worker->runs)
        pthread_setname_np(worker->thread, name);
    return -rc;
}

int ck_netbuf_new(uint64_t limit_bytes, struct ck_netbuf **out)
{
    struct ck_netbuf *gate = calloc(1, sizeof *gate);
    pthread_condattr_t monotonic;
    sigset_t all, before;

    if (!gate)
        return -ENOMEM;
    for (uint32_t i = 0; i < CK_NETBUF_TAPS; i++)
        gate->taps[i].fd = -1;
    pthread_mutex_init(&gate->lock, NULL);
    pthread_condattr_init(&monotonic);
    pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
    pthread_cond_init(&gate->changed, &monotonic);
    pthread_condattr_destroy(&monotonic);
    gate->output = (struct ck_output){ .self = gate, .close = output_close };
    ck_packet_ring_init_state(&gate->state, limit_bytes);
    gate->backlog = ck_backlog_open();
    gate->look = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    int rc = gate->look < 0 ? -errno : ck_packet_ring_new(&gate->state, FRAME_MAX, &gate->hold);
    /* Signals are for Python's threads. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    if (rc == 0)
        rc = start(gate, &gate->reader, read_frames, "gate-reader");
    if (rc == 0)
        rc = start(gate, &gate->transmitter, write_frames, "gate-writer");
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (rc != 0) {
        ck_netbuf_free(gate);
        return rc;
    }
    *out = gate;
    return 0;
}

void ck_netbuf_free(struct ck_netbuf *gate)
{
    if (!gate)
        return;
    STORE(gate->stop, true);
    if (gate->reader.runs) {
        event_signal(gate->look);
        pthread_join(gate->reader.thread, NULL);
    }
    if (gate->transmitter.runs) {
        ck_packet_ring_wake(gate->hold);
        pthread_join(gate->transmitter.thread, NULL);
    }
    for (uint32_t i = 0; i < CK_NETBUF_TAPS; i++)
        if (gate->taps[i].fd >= 0)
            close(gate->taps[i].fd);
    if (gate->look >= 0)
        close(gate->look);
    if (gate->backlog >= 0)
        close(gate->backlog);
    ck_packet_ring_free(gate->hold);
    pthread_cond_destroy(&gate->changed);
    pthread_mutex_destroy(&gate->lock);
    free(gate);
}
