/* See nbd_server.h. */
#include "strict.h"
#include "nbd_server.h"

#include <endian.h>
#include <errno.h>
#include <linux/nbd.h>
#include <poll.h>
#include <signal.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <unistd.h>

#include "clock.h"

#define WRITE_ZEROES 6u             /* NBD_CMD_WRITE_ZEROES, missing from older headers */
#define COMMAND 0xffffu             /* mask of the command in a request's type; the other bits are flags */
/* Bytes. One read can drain a socket buffer (208 KiB by default) behind a partly received piece. */
#define BUFFER_BYTES (2 * CK_WRITE_MAX)
#define REPLIES 256u                /* per send(); a socket buffer holds no more requests of 4 KiB than this */

struct disk {
    int socket;
    uint32_t number;
    uint8_t *data;                  /* BUFFER_BYTES bytes */
    size_t begin, end;              /* the range that was received but not served yet */
    int64_t since;                  /* earliest possible arrival time of that range */
    /* The write whose data is being received. */
    uint64_t offset, left;          /* left 0: there is none */
    char handle[8];
    bool delayed;                   /* it may have waited for a delay, so the next one follows its reply */
    struct nbd_reply replies[REPLIES];
    uint32_t nr_replies;
};

static int send_all(int socket, const void *data, size_t bytes)
{
    while (bytes) {
        ssize_t sent = send(socket, data, bytes, MSG_NOSIGNAL);

        if (sent < 0 && errno != EINTR)
            return -errno;
        if (sent > 0) {
            data = (const uint8_t *)data + sent;
            bytes -= (size_t)sent;
        }
    }
    return 0;
}

static int flush(struct disk *disk)
{
    uint32_t nr = disk->nr_replies;

    disk->nr_replies = 0;
    return send_all(disk->socket, disk->replies, nr * sizeof disk->replies[0]);
}

static int reply(struct disk *disk, const char *handle, uint32_t error)
{
    struct nbd_reply *next = &disk->replies[disk->nr_replies++];

    next->magic = htobe32(NBD_REPLY_MAGIC);
    next->error = htobe32(error);
    memcpy(next->handle, handle, sizeof next->handle);
    return disk->nr_replies == REPLIES ? flush(disk) : 0;
}

static int reply_with_zeros(struct disk *disk, const char *handle, uint64_t bytes)
{
    static const uint8_t zeros[4096];
    int rc = reply(disk, handle, 0);

    if (rc == 0)
        rc = flush(disk);
    for (; rc == 0 && bytes; bytes -= bytes < sizeof zeros ? bytes : sizeof zeros)
        rc = send_all(disk->socket, zeros, bytes < sizeof zeros ? bytes : sizeof zeros);
    return rc;
}

static void record(struct ck_write_log *wlog, struct disk *disk, uint64_t offset, uint64_t bytes, const void *data,
                   int64_t timeout_ns)
{
    int64_t left = timeout_ns - (ck_now_ns() - disk->since);

    ck_write_log_put(wlog, disk->number, offset, bytes, data, left > 0 ? left : 0);
}

/* Serve one request. The data of a write may not have arrived yet. */
static int handle_request(struct ck_write_log *wlog, struct disk *disk, const struct nbd_request *request,
                          uint64_t margin, int64_t timeout_ns)
{
    struct ck_write_log_state *state = ck_write_log_state(wlog);
    uint64_t offset = be64toh(request->from), bytes = be32toh(request->len), size = state->disk_bytes[disk->number];

    if (request->magic != htobe32(NBD_REQUEST_MAGIC))
        return -EPROTO;
    uint32_t command = be32toh(request->type) & COMMAND;
    if (command == NBD_CMD_DISC)
        return 1;
    if (command == NBD_CMD_FLUSH)           /* nothing is cached here */
        return reply(disk, request->handle, 0);
    if (command == NBD_CMD_READ) {
        bool in_margin = offset < margin ? bytes <= margin - offset : offset - margin >= size;

        if (in_margin)
            return reply_with_zeros(disk, request->handle, bytes);
        __atomic_fetch_add(&state->refused_reads, 1, __ATOMIC_SEQ_CST);     /* before the guest gets the error */
        return reply(disk, request->handle, EIO);
    }
    offset -= margin;                       /* in the first margin this wraps around, and is refused */
    if (offset > size || bytes > size - offset)
        return command == NBD_CMD_WRITE ? -EPROTO : reply(disk, request->handle, EINVAL);
    switch (command) {
    case NBD_CMD_WRITE:
        disk->offset = offset;
        disk->left = bytes;
        memcpy(disk->handle, request->handle, sizeof disk->handle);
        return bytes ? 0 : reply(disk, request->handle, 0);
    case NBD_CMD_TRIM:                      /* zeros, so that both hosts read the same there */
    case WRITE_ZEROES:
        record(wlog, disk, offset, bytes, NULL, timeout_ns);
        return reply(disk, request->handle, 0);
    default:
        return reply(disk, request->handle, EINVAL);
    }
}

/* Serve all completely received requests. Returns 0, 1 if the kernel disconnects the disk, or a negative errno. */
static int serve(struct ck_write_log *wlog, struct disk *disk, uint64_t margin, int64_t timeout_ns)
{
    int rc = 0;

    while (rc == 0) {
        size_t available = disk->end - disk->begin;
        const uint8_t *next = disk->data + disk->begin;

        if (disk->left) {
            /* Split a write as the write log does, so that a later write of the same range overwrites its records. */
            uint64_t piece = disk->left < CK_WRITE_MAX ? disk->left : CK_WRITE_MAX;

            if (available < piece)
                break;
            record(wlog, disk, disk->offset, piece, next, timeout_ns);
            disk->begin += piece;
            disk->offset += piece;
            disk->left -= piece;
            if (!disk->left) {
                disk->delayed = false;
                rc = reply(disk, disk->handle, 0);
            }
        } else {
            struct nbd_request request;

            if (available < sizeof request)
                break;
            memcpy(&request, next, sizeof request);
            disk->begin += sizeof request;
            rc = handle_request(wlog, disk, &request, margin, timeout_ns);
        }
    }
    if (disk->nr_replies && rc >= 0) {
        int sent = flush(disk);
        rc = sent ? sent : rc;
    }
    return rc;
}

/* When the last wait for requests ended, and how long requests were served before that wait. */
struct waited {
    int64_t until, served;
};

/* Receive and serve a disk's requests. `wait`: block until data arrives. Returns the result of serve(). */
static int receive(struct ck_write_log *wlog, struct disk *disk, struct waited *waited, bool wait, uint64_t margin,
                   int64_t timeout_ns)
{
    bool fresh = disk->begin == disk->end && !disk->left;

    if (disk->begin == disk->end) {
        disk->begin = disk->end = 0;
    } else if (BUFFER_BYTES - disk->end < CK_WRITE_MAX) {       /* the rest of a piece or of the socket may not fit */
        memmove(disk->data, disk->data + disk->begin, disk->end - disk->begin);
        disk->end -= disk->begin;
        disk->begin = 0;
    }
    ssize_t n = recv(disk->socket, disk->data + disk->end, BUFFER_BYTES - disk->end, wait ? 0 : MSG_DONTWAIT);

    if (wait)
        waited->until = ck_now_ns();
    if (fresh)                              /* the data arrived while other disks were served, or ended the wait */
        disk->since = waited->until - waited->served;
    if (n < 0)
        return errno == EAGAIN || errno == EINTR ? 0 : -errno;
    if (n == 0)
        return -EPIPE;
    disk->end += (size_t)n;
    return serve(wlog, disk, margin, timeout_ns);
}

/* Report readiness to the parent, and receive the sockets of `nr` disks. */
static int take_sockets(int parent, int *sockets, uint32_t nr)
{
    union {
        struct cmsghdr head;
        uint8_t space[CMSG_SPACE(CK_DISKS_MAX * sizeof *sockets)];
    } control;
    char byte = 0;
    struct iovec iov = { .iov_base = &byte, .iov_len = 1 };
    struct msghdr message = {
        .msg_iov = &iov, .msg_iovlen = 1, .msg_control = &control, .msg_controllen = sizeof control,
    };

    if (send(parent, &byte, 1, MSG_NOSIGNAL) < 0 || recvmsg(parent, &message, 0) < 0)
        return -errno;
    if (message.msg_controllen < CMSG_LEN(nr * sizeof *sockets) || control.head.cmsg_type != SCM_RIGHTS)
        return -EPROTO;
    memcpy(sockets, CMSG_DATA(&control.head), nr * sizeof *sockets);
    return 0;
}

/* Apply backpressure, and return whether that has delayed the requests. The kernel times a request from when it starts
 * to send it. So each waits for at most two delays: one while the socket is full, and one until it is received. */
static bool delay(struct ck_write_log *wlog, const struct disk *disks, uint32_t nr, int64_t timeout_ns)
{
    for (uint32_t i = 0; i < nr; i++)
        if (disks[i].delayed)
            return false;
    return ck_write_log_delay(wlog, timeout_ns / 3 * 2);
}

/* Returns 0 once the kernel has disconnected all disks, and a negative errno if a connection is broken. */
static int serve_all(struct ck_write_log *wlog, int parent, uint64_t margin, int64_t timeout_ns)
{
    uint32_t nr = (uint32_t)ck_write_log_state(wlog)->nr_disks, open = nr;
    struct disk *disks = calloc(nr, sizeof *disks);
    uint8_t *data = malloc(nr * (size_t)BUFFER_BYTES);
    struct pollfd ready[CK_DISKS_MAX];
    int sockets[CK_DISKS_MAX];

    if (!disks || !data)
        return -ENOMEM;
    memset(data, 0, nr * (size_t)BUFFER_BYTES);
    mlockall(MCL_CURRENT | MCL_ONFAULT);    /* the parent has locked the write log's memory */
    ck_write_log_replace_writer(wlog);

    struct waited waited = { .until = ck_now_ns() };    /* no request is older */
    int rc = take_sockets(parent, sockets, nr);

    for (uint32_t i = 0; rc == 0 && i < nr; i++) {
        disks[i] = (struct disk){ .socket = sockets[i], .number = i, .data = data + i * (size_t)BUFFER_BYTES };
        ready[i] = (struct pollfd){ .fd = sockets[i], .events = POLLIN };
    }
    while (rc == 0 && open) {
        bool delayed = delay(wlog, disks, nr, timeout_ns);

        waited.served = ck_now_ns() - waited.until;
        if (nr > 1) {
            poll(ready, nr, -1);
            waited.until = ck_now_ns();
        }
        for (uint32_t i = 0; rc == 0 && i < nr; i++) {
            if (nr > 1 && !ready[i].revents)
                continue;
            rc = receive(wlog, &disks[i], &waited, nr == 1, margin, timeout_ns);
            if (rc == 1) {                  /* disconnected */
                ready[i].fd = -1;
                open--;
                rc = 0;
            }
        }
        for (uint32_t i = 0; delayed && i < nr; i++)
            disks[i].delayed = disks[i].left > 0;
    }
    return rc;                              /* the process exits now, so nothing is freed */
}

static void close_all_except(int parent, const int *keep, uint32_t nr_keep)
{
    int highest = parent;

    for (uint32_t i = 0; i < nr_keep; i++)
        highest = keep[i] > highest ? keep[i] : highest;
    for (int fd = 0; fd < highest; fd++) {
        bool kept = fd == parent;

        for (uint32_t i = 0; i < nr_keep; i++)
            kept |= fd == keep[i];
        if (!kept)
            close(fd);
    }
    closefrom(highest + 1);
}

int ck_nbd_server_start(struct ck_write_log *wlog, int parent, const int *keep, uint32_t nr_keep, uint64_t margin,
                        int64_t timeout_ns)
{
    pid_t pid = fork();

    if (pid != 0)
        return pid > 0 ? pid : -errno;
    close_all_except(parent, keep, nr_keep);
    signal(SIGTERM, SIG_DFL);               /* the inherited handler needs the Python interpreter */
    prctl(PR_SET_NAME, "checkpointd-nbd");
    _exit(-serve_all(wlog, parent, margin, timeout_ns));
}
