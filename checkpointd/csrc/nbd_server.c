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

#define WRITE_ZEROES 6u             /* NBD_CMD_WRITE_ZEROES, which older headers lack */
#define COMMAND 0xffffu             /* bits of a request's type that say what it asks for; the others are flags */
/* Bytes: a socket buffer has 208 KiB by default, so that one read empties it, behind the beginning of one piece. */
#define ROOM (2 * CK_WRITE_MAX)
#define REPLIES 256u                /* sent by one call; more requests of 4 KiB find no room in a socket buffer */

struct disk {
    int socket;
    uint32_t number;
    uint8_t *data;                  /* ROOM bytes */
    size_t begin, end;              /* of what has come and is not served */
    int64_t since;                  /* what has come is no older than this */
    /* The write whose data are on their way. */
    uint64_t offset, left;          /* left 0: there is none */
    char handle[8];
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

static void record(struct ck_write_log *recorder, struct disk *disk, uint64_t offset, uint64_t bytes, const void *data,
                   int64_t patience_ns)
{
    int64_t left = patience_ns - (ck_now_ns() - disk->since);

    ck_write_log_put(recorder, disk->number, offset, bytes, data, left > 0 ? left : 0);
}

/* Serve one request, whose data may still be on their way. */
static int begin(struct ck_write_log *recorder, struct disk *disk, const struct nbd_request *request, uint64_t margin,
                 int64_t patience_ns)
{
    const struct ck_write_log_state *state = ck_write_log_state(recorder);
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

        return in_margin ? reply_with_zeros(disk, request->handle, bytes) : reply(disk, request->handle, EIO);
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
        record(recorder, disk, offset, bytes, NULL, patience_ns);
        return reply(disk, request->handle, 0);
    default:
        return reply(disk, request->handle, EINVAL);
    }
}

/* Serve all that has come whole. Returns 0; 1 if the kernel disconnects the disk; or a negative errno. */
static int serve(struct ck_write_log *recorder, struct disk *disk, uint64_t margin, int64_t patience_ns)
{
    int rc = 0;

    while (rc == 0) {
        size_t come = disk->end - disk->begin;
        const uint8_t *next = disk->data + disk->begin;

        if (disk->left) {
            /* Cut a write as the recorder does, so that a later write of the same bytes finds their records. */
            uint64_t piece = disk->left < CK_WRITE_MAX ? disk->left : CK_WRITE_MAX;

            if (come < piece)
                break;
            record(recorder, disk, disk->offset, piece, next, patience_ns);
            disk->begin += piece;
            disk->offset += piece;
            disk->left -= piece;
            if (!disk->left)
                rc = reply(disk, disk->handle, 0);
        } else {
            struct nbd_request request;

            if (come < sizeof request)
                break;
            memcpy(&request, next, sizeof request);
            disk->begin += sizeof request;
            rc = begin(recorder, disk, &request, margin, patience_ns);
        }
    }
    if (disk->nr_replies && rc >= 0) {
        int sent = flush(disk);
        rc = sent ? sent : rc;
    }
    return rc;
}

/* When the last wait for requests ended, and for how long before it others were served. */
struct waited {
    int64_t until, served;
};

/* Read what has come for a disk, and serve it. `wait`: until something comes. Returns what serve() does. */
static int hear(struct ck_write_log *recorder, struct disk *disk, struct waited *waited, bool wait,
                uint64_t margin, int64_t patience_ns)
{
    bool fresh = disk->begin == disk->end && !disk->left;

    if (disk->begin == disk->end) {
        disk->begin = disk->end = 0;
    } else if (ROOM - disk->begin < CK_WRITE_MAX) {     /* the piece that has begun would not fit */
        memmove(disk->data, disk->data + disk->begin, disk->end - disk->begin);
        disk->end -= disk->begin;
        disk->begin = 0;
    }
    ssize_t n = recv(disk->socket, disk->data + disk->end, ROOM - disk->end, wait ? 0 : MSG_DONTWAIT);

    if (wait)
        waited->until = ck_now_ns();
    if (fresh)                              /* this came while others were served, or has just ended the wait */
        disk->since = waited->until - waited->served;
    if (n < 0)
        return errno == EAGAIN || errno == EINTR ? 0 : -errno;
    if (n == 0)
        return -EPIPE;
    disk->end += (size_t)n;
    return serve(recorder, disk, margin, patience_ns);
}

/* Say that this process is ready, and take the sockets of `nr` disks. */
static int take_sockets(int parent, int *sockets, uint32_t nr)
{
    union {
        struct cmsghdr head;
        uint8_t room[CMSG_SPACE(CK_DISKS_MAX * sizeof *sockets)];
    } control;
    char byte = 0;
    struct iovec word = { .iov_base = &byte, .iov_len = 1 };
    struct msghdr message = {
        .msg_iov = &word, .msg_iovlen = 1, .msg_control = &control, .msg_controllen = sizeof control,
    };

    if (send(parent, &byte, 1, MSG_NOSIGNAL) < 0 || recvmsg(parent, &message, 0) < 0)
        return -errno;
    if (message.msg_controllen < CMSG_LEN(nr * sizeof *sockets) || control.head.cmsg_type != SCM_RIGHTS)
        return -EPROTO;
    memcpy(sockets, CMSG_DATA(&control.head), nr * sizeof *sockets);
    return 0;
}

/* Returns 0 once the kernel has disconnected all disks, and a negative errno if a connection is broken. */
static int serve_all(struct ck_write_log *recorder, int parent, uint64_t margin, int64_t patience_ns)
{
    uint32_t nr = (uint32_t)ck_write_log_state(recorder)->nr_disks, open = nr;
    struct disk *disks = calloc(nr, sizeof *disks);
    uint8_t *data = malloc(nr * (size_t)ROOM);
    struct pollfd ready[CK_DISKS_MAX];
    int sockets[CK_DISKS_MAX];

    if (!disks || !data)
        return -ENOMEM;
    memset(data, 0, nr * (size_t)ROOM);
    mlockall(MCL_CURRENT | MCL_ONFAULT);    /* the parent has locked the recorder's memory */
    ck_write_log_replace_writer(recorder);

    struct waited waited = { .until = ck_now_ns() };    /* no request is older */
    int rc = take_sockets(parent, sockets, nr);

    for (uint32_t i = 0; rc == 0 && i < nr; i++) {
        disks[i] = (struct disk){ .socket = sockets[i], .number = i, .data = data + i * (size_t)ROOM };
        ready[i] = (struct pollfd){ .fd = sockets[i], .events = POLLIN };
    }
    while (rc == 0 && open) {
        waited.served = ck_now_ns() - waited.until;
        if (nr > 1) {
            poll(ready, nr, -1);
            waited.until = ck_now_ns();
        }
        for (uint32_t i = 0; rc == 0 && i < nr; i++) {
            if (nr > 1 && !ready[i].revents)
                continue;
            rc = hear(recorder, &disks[i], &waited, nr == 1, margin, patience_ns);
            if (rc == 1) {                  /* disconnected */
                ready[i].fd = -1;
                open--;
                rc = 0;
            }
        }
    }
    return rc;                              /* the process ends now, and its memory with it */
}

int ck_nbd_server_start(struct ck_write_log *recorder, int parent, uint64_t margin, int64_t patience_ns)
{
    pid_t starter = getpid(), pid = fork();

    if (pid != 0)
        return pid > 0 ? pid : -errno;
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    if (getppid() != starter)               /* it has died before that call */
        _exit(0);
    _exit(-serve_all(recorder, parent, margin, patience_ns));
}
