/* Helpers for non-blocking eventfds. */
#ifndef CHECKPOINTD_EVENT_H
#define CHECKPOINTD_EVENT_H

#include <stdint.h>
#include <unistd.h>

/* Make the eventfd readable. */
static inline void event_signal(int fd)
{
    uint64_t one = 1;

    /* A write fails only if the counter is full, and then the fd is readable already. */
    if (write(fd, &one, sizeof one) < 0) { }
}

/* Reset the eventfd. */
static inline void event_drain(int fd)
{
    uint64_t count;

    if (read(fd, &count, sizeof count) < 0) { } /* EAGAIN: not signalled */
}

#endif
