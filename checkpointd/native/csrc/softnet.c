/* See softnet.h. */
#include "strict.h"
#include "softnet.h"

#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#define POLL_INTERVAL_NS 100000 /* a queue of 256 frames drains in about a millisecond */
#define MAX_POLLS 100
/* Zero-based column of the queue length in each CPU's line (Linux 5.10 and later). */
#define COLUMN 11
#define CHUNK 4096  /* bytes; the kernel returns complete lines up to this size */

int ck_softnet_open(void)
{
    return open("/proc/net/softnet_stat", O_RDONLY | O_CLOEXEC);
}

static uint32_t column_of(const char *line)
{
    char *end;
    unsigned long value = 0;

    for (int i = 0; i <= COLUMN; i++, line = end) {
        value = strtoul(line, &end, 16);
        if (end == line || (i < COLUMN && *end != ' '))
            return 0;
    }
    return (uint32_t)value;
}

uint32_t ck_softnet_longest(int fd)
{
    char text[CHUNK + 1];
    uint32_t longest = 0;
    ssize_t n;

    if (lseek(fd, 0, SEEK_SET) != 0)
        return 0;
    while ((n = read(fd, text, CHUNK)) > 0) {
        text[n] = '\0';
        for (const char *line = text; line && *line; line = (line = strchr(line, '\n')) ? line + 1 : NULL) {
            uint32_t waiting = column_of(line);

            longest = waiting > longest ? waiting : longest;
        }
    }
    return longest;
}

void ck_softnet_wait(int fd)
{
    struct timespec interval = { .tv_nsec = POLL_INTERVAL_NS };

    for (int i = 0; i < MAX_POLLS && ck_softnet_longest(fd) > CK_SOFTNET_FRAMES; i++)
        nanosleep(&interval, NULL);
}
