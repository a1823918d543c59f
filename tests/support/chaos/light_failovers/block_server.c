/*
 * Runs in the guest. For each block that a client sends, it replies with the block's predecessor in the same slot of a
 * file, once it has replaced that. The first byte of a block is its slot. No block is in the guest's page cache.
 *
 * usage: block_server FILE. It exits at any error, which its client notices.
 */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdint.h>
#include <sys/socket.h>
#include <unistd.h>

#define PORT  7000
#define BLOCK 16384 /* bytes */
#define SLOTS 256

static _Alignas(4096) uint8_t received[BLOCK], stored[BLOCK];

static void serve(int client, int file)
{
    while (recv(client, received, BLOCK, MSG_WAITALL) == BLOCK) {
        off_t offset = received[0] * BLOCK;

        if (pread(file, stored, BLOCK, offset) != BLOCK || pwrite(file, received, BLOCK, offset) != BLOCK)
            err(1, "disk");
        if (send(client, stored, BLOCK, 0) != BLOCK)
            err(1, "send");
        /* Some epochs must be full ones because of an access to a device other than a virtio queue. */
        if (received[0] % 64 == 0 && write(STDOUT_FILENO, ".", 1) != 1)
            err(1, "console");
    }
}

int main(int, char **arguments)
{
    struct sockaddr_in address = { .sin_family = AF_INET, .sin_port = htons(PORT) };
    int file = open(arguments[1], O_RDWR | O_CREAT | O_DIRECT | O_DSYNC, 0600);
    int listener = socket(AF_INET, SOCK_STREAM, 0), on = 1;

    if (file < 0 || ftruncate(file, SLOTS * BLOCK) < 0)
        err(1, "%s", arguments[1]);
    if (setsockopt(listener, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on) < 0
        || bind(listener, (struct sockaddr *)&address, sizeof address) < 0 || listen(listener, 1) < 0)
        err(1, "listen");
    for (;;) {
        int client = accept(listener, NULL, NULL);

        serve(client, file);
        close(client);
    }
}
