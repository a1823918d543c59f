/* See nbd_client.h. */
#include "strict.h"
#include "nbd_client.h"

#include <endian.h>
#include <errno.h>
#include <linux/nbd.h>
#include <stdlib.h>
#include <sys/socket.h>

#define MOST (64u << 10) /* bytes of one write */

static uint8_t data[sizeof(struct nbd_request) + MOST];

int bench_write(int socket, uint32_t n, uint32_t bytes, uint64_t margin, uint64_t disk_bytes)
{
    struct nbd_reply reply;

    if (bytes > MOST)
        return -EINVAL;
    for (uint32_t i = 0; i < n; i++) {
        struct nbd_request request = {
            .magic = htobe32(NBD_REQUEST_MAGIC), .type = htobe32(NBD_CMD_WRITE), .len = htobe32(bytes),
            .from = htobe64(margin + (uint64_t)random() % (disk_bytes / bytes) * bytes),
        };

        /* The kernel's driver also sends the data in a separate call. */
        if (send(socket, &request, sizeof request, MSG_MORE) != sizeof request
            || send(socket, data, bytes, 0) != (ssize_t)bytes
            || recv(socket, &reply, sizeof reply, MSG_WAITALL) != sizeof reply)
            return errno ? -errno : -EPIPE;
    }
    return 0;
}

void bench_echo(int socket, uint32_t bytes)
{
    size_t whole = sizeof(struct nbd_request) + bytes, come = 0;

    for (;;) {
        ssize_t n = recv(socket, data + come, whole - come, 0);

        if (n <= 0)
            return;
        come += (size_t)n;
        if (come == whole) {
            come = 0;
            if (send(socket, data, sizeof(struct nbd_reply), 0) < 0)
                return;
        }
    }
}
