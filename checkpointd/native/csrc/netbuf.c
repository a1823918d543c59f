/* See netbuf.h. */
#define _GNU_SOURCE
#include "strict.h"
#include "netbuf.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/virtio_net.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <unistd.h>

#include "softnet.h"
#include "clock.h"
#include "event.h"

#define LOAD(word) __atomic_load_n(&(word), __ATOMIC_SEQ_CST)
#define STORE(word, value) __atomic_store_n(&(word), (value), __ATOMIC_SEQ_CST)
#define ADD(word, value) __atomic_fetch_add(&(word), (value), __ATOMIC_SEQ_CST)

/* Maximum frame size in bytes: a GSO frame of 64 KiB, its protocol headers, and the tap's header. */
#define FRAME_MAX 70000u
/* Bytes of a VLAN tag, and of the two MAC addresses before it. */
#define VLAN_TAG 4u
#define ADDRESSES (2u * ETH_ALEN)
/* Frames read from one tap before the next tap is served. */
#define BURST 64
/* Bytes. The threads need 10 KiB, and the C library puts the thread-local storage of all libraries there. */
#define STACK (256u << 10)

/* Both threads read the taps without a lock. Removing a tap waits until each thread has started a new round. */
struct tap {
    uint32_t number;    /* never reused; the tap is at taps[number % CK_NETBUF_TAPS] */
    int fd;             /* -1: no tap here */
    int capture;        /* see ck_netbuf_set_capture() */
    uint16_t interface;
    uint64_t dropped;
};

struct worker {
    pthread_t thread;
    bool running;
    uint64_t started;     /* the last round that this thread has started */
    uint64_t idle;    /* the last round in which it was idle; both fields change under the lock */
};

struct ck_netbuf {
    struct ck_packet_ring_state state;
    struct ck_packet_ring *ring;
    struct ck_output output;
    struct tap taps[CK_NETBUF_TAPS];
    uint32_t last;      /* number of the most recently added tap */
    int64_t closed_ns[2];   /* when the last two epochs were closed, newest first; CLOCK_REALTIME, as in timestamps */

    uint64_t round;     /* incremented to synchronise with the threads */
    int reader_wake;           /* eventfd that wakes the reader; the transmitter uses the ring's */
    int softnet;        /* see softnet.h */
    bool stop;
    pthread_mutex_t lock;
    pthread_cond_t changed;
    struct worker reader, transmitter;
    uint8_t input[VLAN_TAG + FRAME_MAX];    /* the reader's buffer for a captured frame */
};

/* ---- both threads ---- */

static void publish(struct ck_netbuf *netbuf, uint64_t *what, uint64_t round)
{
    if (*what == round)     /* only this thread writes it */
        return;
    pthread_mutex_lock(&netbuf->lock);
    *what = round;
    pthread_cond_broadcast(&netbuf->changed);
    pthread_mutex_unlock(&netbuf->lock);
}

static struct tap *tap_of(struct ck_netbuf *netbuf, uint32_t number)
{
    struct tap *tap = &netbuf->taps[number % CK_NETBUF_TAPS];

    return LOAD(tap->number) == number ? tap : NULL;
}

static void read_tap(struct ck_netbuf *netbuf, struct tap *tap, int fd)
{
    for (int i = 0; i < BURST; i++) {
        ssize_t n = read(fd, ck_packet_ring_reserve(netbuf->ring), FRAME_MAX);

        if (n < 0 && errno == EAGAIN)
            return;
        /* A frame that fills the buffer was truncated. */
        if (n < 0 ? errno != EINTR
                  : n >= FRAME_MAX || !ck_packet_ring_put(netbuf->ring, (uint32_t)n, tap->number, tap->interface))
            ADD(tap->dropped, 1);
    }
}

/* Insert the VLAN tag that the kernel keeps beside a frame. `frame` has VLAN_TAG unused bytes before its addresses. */
static void insert_tag(struct virtio_net_hdr_v1 *header, uint8_t *frame, const struct tpacket_auxdata *aux)
{
    uint16_t protocol = aux->tp_status & TP_STATUS_VLAN_TPID_VALID ? aux->tp_vlan_tpid : ETH_P_8021Q;
    uint16_t tag[] = { htobe16(protocol), htobe16(aux->tp_vlan_tci) };

    memmove(frame, frame + VLAN_TAG, ADDRESSES);
    memcpy(frame + ADDRESSES, tag, VLAN_TAG);
    if (header->flags & VIRTIO_NET_HDR_F_NEEDS_CSUM)
        header->csum_start = (uint16_t)(header->csum_start + VLAN_TAG);
    if (header->hdr_len)
        header->hdr_len = (uint16_t)(header->hdr_len + VLAN_TAG);
}

static int64_t to_ns(struct timespec time)
{
    return (int64_t)time.tv_sec * 1000000000 + time.tv_nsec;
}

/* Return the epoch that was open at that time; 0: unknown. With a later epoch, the secondary VM would get input that
 * its checkpoint has processed. A concurrent close can only make the result too early, which costs a checkpoint. */
static uint64_t epoch_at(struct ck_netbuf *netbuf, int64_t time_ns)
{
    uint64_t open = LOAD(netbuf->state.open_epoch);

    if (time_ns > LOAD(netbuf->closed_ns[0]))
        return open;
    return time_ns > LOAD(netbuf->closed_ns[1]) ? open - 1 : 0;
}

static void read_capture(struct ck_netbuf *netbuf, const struct tap *tap, int fd)
{
    for (int i = 0; i < BURST; i++) {
        /* A packet socket's header is a tap's without the last field. */
        struct virtio_net_hdr_v1 header = { 0 };
        uint8_t *frame = netbuf->input + sizeof header + VLAN_TAG;
        struct iovec parts[] = { { &header, sizeof(struct virtio_net_hdr) }, { frame, FRAME_MAX - sizeof header } };
        struct tpacket_auxdata aux = { 0 };
        struct timespec arrival = { 0 };
        union { struct cmsghdr header; uint8_t bytes[CMSG_SPACE(sizeof aux) + CMSG_SPACE(sizeof arrival)]; } control;
        struct msghdr message = {
            .msg_iov = parts, .msg_iovlen = 2, .msg_control = &control, .msg_controllen = sizeof control
        };
        ssize_t n = recvmsg(fd, &message, 0);

        if (n < 0 && errno == EAGAIN)
            return;
        /* An error is reported once: the interface went down, or the header cannot describe a frame's offload state. */
        if (n < (ssize_t)(parts[0].iov_len + ETH_HLEN) || message.msg_flags & MSG_TRUNC)
            continue;
        size_t bytes = (size_t)n - parts[0].iov_len;

        for (struct cmsghdr *each = CMSG_FIRSTHDR(&message); each; each = CMSG_NXTHDR(&message, each))
            if (each->cmsg_level == SOL_PACKET && each->cmsg_type == PACKET_AUXDATA)
                memcpy(&aux, CMSG_DATA(each), sizeof aux);
            else if (each->cmsg_level == SOL_SOCKET && each->cmsg_type == SCM_TIMESTAMPNS)
                memcpy(&arrival, CMSG_DATA(each), sizeof arrival);
        uint64_t epoch = epoch_at(netbuf, to_ns(arrival));

        if (!epoch)
            continue;
        if (aux.tp_status & TP_STATUS_VLAN_VALID) {
            frame -= VLAN_TAG;
            bytes += VLAN_TAG;
            insert_tag(&header, frame, &aux);
        }
        memcpy(frame - sizeof header, &header, sizeof header);
        ck_packet_ring_forward_input(netbuf->ring, tap->interface, epoch, frame - sizeof header,
                                     (uint32_t)(sizeof header + bytes));
    }
}

/* Fill `fds` with the capture sockets, the taps, and `reader_wake`. Input comes first, because output responds to it.
 * Returns the index of `reader_wake`, and stores the number of capture sockets in *captures. */
static nfds_t list_taps(struct ck_netbuf *netbuf, struct pollfd *fds, struct tap **taps, nfds_t *captures)
{
    nfds_t nr = 0;

    for (struct tap *tap = netbuf->taps; tap < netbuf->taps + CK_NETBUF_TAPS; tap++) {
        fds[nr] = (struct pollfd){ .fd = LOAD(tap->capture), .events = POLLIN };
        taps[nr] = tap;
        nr += fds[nr].fd >= 0;
    }
    *captures = nr;
    for (struct tap *tap = netbuf->taps; tap < netbuf->taps + CK_NETBUF_TAPS; tap++) {
        fds[nr] = (struct pollfd){ .fd = LOAD(tap->fd), .events = POLLIN };
        taps[nr] = tap;
        nr += fds[nr].fd >= 0;
    }
    fds[nr] = (struct pollfd){ .fd = netbuf->reader_wake, .events = POLLIN };
    return nr;
}

static void *read_frames(void *argument)
{
    struct ck_netbuf *netbuf = argument;
    struct pollfd fds[2 * CK_NETBUF_TAPS + 1];
    struct tap *taps[2 * CK_NETBUF_TAPS];
    uint64_t listed = UINT64_MAX;   /* the round in which `fds` was made */
    nfds_t nr = 0, captures = 0;

    while (!LOAD(netbuf->stop)) {
        uint64_t round = LOAD(netbuf->round);

        if (round != listed) {
            nr = list_taps(netbuf, fds, taps, &captures);
            listed = round;
            publish(netbuf, &netbuf->reader.started, round);
        }
        /* Do not sleep until this round has found the taps empty. */
        if (poll(fds, nr + 1, netbuf->reader.idle == round ? -1 : 0) == 0)
            publish(netbuf, &netbuf->reader.idle, round);
        for (nfds_t i = 0; i < captures; i++)
            if (fds[i].revents)
                read_capture(netbuf, taps[i], fds[i].fd);
        for (nfds_t i = captures; i < nr; i++)
            if (fds[i].revents & (POLLERR | POLLNVAL))
                fds[i].fd = -1;     /* its interface was deleted; the owner removes the tap */
            else if (fds[i].revents)
                read_tap(netbuf, taps[i], fds[i].fd);
        if (fds[nr].revents)
            event_drain(netbuf->reader_wake);
    }
    return NULL;
}

/* Write a frame back to the tap that it came from. False: it is lost, because the tap is gone or down. */
static bool write_frame(struct ck_netbuf *netbuf, const struct ck_frame *frame)
{
    struct tap *tap = tap_of(netbuf, frame->source);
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
    struct ck_netbuf *netbuf = argument;
    const struct ck_frame *frame;
    uint32_t written = 0;

    while (!LOAD(netbuf->stop)) {
        uint64_t round = LOAD(netbuf->round);

        publish(netbuf, &netbuf->transmitter.started, round);
        if ((frame = ck_packet_ring_peek(netbuf->ring))) {
            ck_packet_ring_pop(netbuf->ring, write_frame(netbuf, frame));
            if (++written % CK_SOFTNET_FRAMES == 0)
                ck_softnet_wait(netbuf->softnet);
            continue;
        }
        publish(netbuf, &netbuf->transmitter.idle, round);
        ck_packet_ring_wait(netbuf->ring);
    }
    return NULL;
}

/* ---- control ---- */

/* Start a new round, and wait until a thread's counter `what` reaches it. Returns 0, or -ETIMEDOUT at `deadline_ns`
 * (0: no deadline). */
static int await(struct ck_netbuf *netbuf, const uint64_t *what, int64_t deadline_ns)
{
    uint64_t round = ADD(netbuf->round, 1) + 1;
    struct timespec deadline = { deadline_ns / 1000000000, deadline_ns % 1000000000 };
    int rc = 0;

    event_signal(netbuf->reader_wake);
    ck_packet_ring_wake(netbuf->ring);
    pthread_mutex_lock(&netbuf->lock);
    while (*what < round && rc == 0)
        rc = deadline_ns ? pthread_cond_timedwait(&netbuf->changed, &netbuf->lock, &deadline)
                         : pthread_cond_wait(&netbuf->changed, &netbuf->lock);
    rc = *what < round ? -rc : 0;
    pthread_mutex_unlock(&netbuf->lock);
    return rc;
}

int ck_netbuf_flush(struct ck_netbuf *netbuf, int64_t timeout_ns)
{
    int64_t deadline = ck_now_ns() + timeout_ns;
    int rc = await(netbuf, &netbuf->reader.idle, deadline);   /* first, because the reader feeds the transmitter */

    return rc ? rc : await(netbuf, &netbuf->transmitter.idle, deadline);
}

int64_t ck_netbuf_add(struct ck_netbuf *netbuf, int fd, uint16_t interface)
{
    int flags = fcntl(fd, F_GETFL);

    if (flags < 0 || fcntl(fd, F_SETFL, flags | O_NONBLOCK) < 0)
        return -errno;
    for (uint32_t i = 0; i < CK_NETBUF_TAPS; i++) {
        struct tap *tap = &netbuf->taps[++netbuf->last % CK_NETBUF_TAPS];

        if (tap->fd >= 0)
            continue;
        tap->interface = interface;
        STORE(tap->dropped, 0);
        STORE(tap->number, netbuf->last);
        STORE(tap->fd, fd);
        ADD(netbuf->round, 1);
        event_signal(netbuf->reader_wake);
        return netbuf->last;
    }
    return -ENOSPC;
}

void ck_netbuf_remove(struct ck_netbuf *netbuf, uint32_t number)
{
    struct tap *tap = tap_of(netbuf, number);
    int fd = tap ? tap->fd : -1;

    if (fd < 0)
        return;
    ck_netbuf_set_capture(netbuf, number, -1);
    STORE(tap->fd, -1);
    await(netbuf, &netbuf->reader.started, 0);
    STORE(tap->number, 0);  /* or write_frame() could match this number, and then load the next tap's descriptor */
    await(netbuf, &netbuf->transmitter.started, 0);
    close(fd);
}

void ck_netbuf_set_feed(struct ck_netbuf *netbuf, int fd)
{
    ck_packet_ring_set_feed(netbuf->ring, fd);
}

void ck_netbuf_set_capture(struct ck_netbuf *netbuf, uint32_t number, int fd)
{
    struct tap *tap = tap_of(netbuf, number);
    int old = tap ? __atomic_exchange_n(&tap->capture, fd, __ATOMIC_SEQ_CST) : fd;

    if (old < 0 && fd < 0)
        return;
    await(netbuf, &netbuf->reader.started, 0);
    if (old >= 0)
        close(old);
}

uint64_t ck_netbuf_dropped(struct ck_netbuf *netbuf, uint32_t number)
{
    struct tap *tap = tap_of(netbuf, number);

    return tap ? LOAD(tap->dropped) : 0;
}

static int output_close(void *self, uint64_t *closed)
{
    struct ck_netbuf *netbuf = self;
    struct timespec now;

    /* In the reverse order of the loads in epoch_at(). */
    clock_gettime(CLOCK_REALTIME, &now);
    STORE(netbuf->closed_ns[1], LOAD(netbuf->closed_ns[0]));
    STORE(netbuf->closed_ns[0], to_ns(now));
    *closed = ck_packet_ring_close_epoch(&netbuf->state);
    return 0;
}

struct ck_output *ck_netbuf_output(struct ck_netbuf *netbuf)
{
    return &netbuf->output;
}

struct ck_packet_ring_state *ck_netbuf_state(struct ck_netbuf *netbuf)
{
    return &netbuf->state;
}

int ck_netbuf_pending_fd(const struct ck_netbuf *netbuf)
{
    return ck_packet_ring_pending_fd(netbuf->ring);
}

void ck_netbuf_release(struct ck_netbuf *netbuf, uint64_t closed)
{
    ck_packet_ring_release(&netbuf->state, closed);
    ck_packet_ring_wake(netbuf->ring);
}

void ck_netbuf_release_frames(struct ck_netbuf *netbuf, uint64_t epoch, uint64_t count)
{
    ck_packet_ring_release_frames(&netbuf->state, epoch, count);
    ck_packet_ring_wake(netbuf->ring);
}

void ck_netbuf_unplug(struct ck_netbuf *netbuf)
{
    ck_packet_ring_unplug(&netbuf->state);
    ck_packet_ring_wake(netbuf->ring);
}

/* ---- setup and teardown ---- */

static int start(struct ck_netbuf *netbuf, struct worker *worker, void *run(void *), const char *name)
{
    pthread_attr_t small;

    pthread_attr_init(&small);
    pthread_attr_setstacksize(&small, STACK);
    int rc = pthread_create(&worker->thread, &small, run, netbuf);
    pthread_attr_destroy(&small);
    worker->running = rc == 0;
    if (worker->running)
        pthread_setname_np(worker->thread, name);
    return -rc;
}

int ck_netbuf_new(uint64_t limit_bytes, struct ck_netbuf **out)
{
    struct ck_netbuf *netbuf = calloc(1, sizeof *netbuf);
    pthread_condattr_t monotonic;
    sigset_t all, before;

    if (!netbuf)
        return -ENOMEM;
    for (uint32_t i = 0; i < CK_NETBUF_TAPS; i++)
        netbuf->taps[i].fd = netbuf->taps[i].capture = -1;
    pthread_mutex_init(&netbuf->lock, NULL);
    pthread_condattr_init(&monotonic);
    pthread_condattr_setclock(&monotonic, CLOCK_MONOTONIC);
    pthread_cond_init(&netbuf->changed, &monotonic);
    pthread_condattr_destroy(&monotonic);
    netbuf->output = (struct ck_output){ .self = netbuf, .close = output_close };
    ck_packet_ring_init_state(&netbuf->state, limit_bytes);
    netbuf->softnet = ck_softnet_open();
    netbuf->reader_wake = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    int rc = netbuf->reader_wake < 0 ? -errno : ck_packet_ring_new(&netbuf->state, FRAME_MAX, &netbuf->ring);
    /* Signals are for Python's threads. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    if (rc == 0)
        rc = start(netbuf, &netbuf->reader, read_frames, "netbuf-reader");
    if (rc == 0)
        rc = start(netbuf, &netbuf->transmitter, write_frames, "netbuf-writer");
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (rc != 0) {
        ck_netbuf_free(netbuf);
        return rc;
    }
    *out = netbuf;
    return 0;
}

void ck_netbuf_free(struct ck_netbuf *netbuf)
{
    if (!netbuf)
        return;
    STORE(netbuf->stop, true);
    if (netbuf->reader.running) {
        event_signal(netbuf->reader_wake);
        pthread_join(netbuf->reader.thread, NULL);
    }
    if (netbuf->transmitter.running) {
        ck_packet_ring_wake(netbuf->ring);
        pthread_join(netbuf->transmitter.thread, NULL);
    }
    for (uint32_t i = 0; i < CK_NETBUF_TAPS; i++) {
        if (netbuf->taps[i].fd >= 0)
            close(netbuf->taps[i].fd);
        if (netbuf->taps[i].capture >= 0)
            close(netbuf->taps[i].capture);
    }
    if (netbuf->reader_wake >= 0)
        close(netbuf->reader_wake);
    if (netbuf->softnet >= 0)
        close(netbuf->softnet);
    ck_packet_ring_free(netbuf->ring);
    pthread_cond_destroy(&netbuf->changed);
    pthread_mutex_destroy(&netbuf->lock);
    free(netbuf);
}
