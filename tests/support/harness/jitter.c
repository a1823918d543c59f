/*
 * Finds races: `deploy/test --jitter` preloads this library into every process of the suite.
 *
 * Some threads, chosen at random, sleep after calls that another thread or process can observe or has waited for.
 * Such a thread loses nearly every race, as it would only rarely on a busy machine. Python makes these calls without
 * the GIL, so its other threads keep running.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <poll.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

#define MS INT64_C(1000000)  /* ns */
#define SLOW_ONE_IN 3        /* threads; a race needs one slow thread, and others that are not */
#define MAX_DELAY (60 * MS)  /* longer than the other side of most races, and than the tests' intervals */
#define SLEEP_ONE_IN 3       /* ns of a slow thread's time, on average, so that the suite still finishes */
#define MAX_BURST (240 * MS) /* of consecutive delays, in a thread that has been idle */

static _Thread_local struct {
    bool chosen, slow;
    unsigned seed;
    int64_t next; /* the earliest time of the next delay */
} thread;

static void choose_again(void)
{
    thread.chosen = false;
}

__attribute__((constructor)) static void install(void)
{
    pthread_atfork(NULL, NULL, choose_again);
}

static void delay(void)
{
    struct timespec clock;
    clock_gettime(CLOCK_MONOTONIC, &clock);
    int64_t now = clock.tv_sec * 1000 * MS + clock.tv_nsec;
    if (!thread.chosen) {
        thread.chosen = true;
        thread.seed = (unsigned)now;
        thread.slow = rand_r(&thread.seed) % SLOW_ONE_IN == 0;
    }
    if (!thread.slow || now < thread.next)
        return;
    struct timespec length = {.tv_nsec = rand_r(&thread.seed) % MAX_DELAY};
    int64_t earliest = now - SLEEP_ONE_IN * MAX_BURST;
    thread.next = (thread.next > earliest ? thread.next : earliest) + SLEEP_ONE_IN * length.tv_nsec;
    int error = errno;
    nanosleep(&length, NULL);
    errno = error;
}

#define DELAYED(type, name, parameters, arguments) \
    type name parameters                           \
    {                                              \
        static type(*real) parameters;             \
        if (!real)                                 \
            real = dlsym(RTLD_NEXT, #name);        \
        type result = real arguments;              \
        delay();                                   \
        return result;                             \
    }

/* Python's locks, events and queues are semaphores. */
DELAYED(int, sem_wait, (sem_t *s), (s))
DELAYED(int, sem_timedwait, (sem_t *s, const struct timespec *t), (s, t))
DELAYED(int, sem_clockwait, (sem_t *s, clockid_t c, const struct timespec *t), (s, c, t))
DELAYED(int, poll, (struct pollfd *fds, nfds_t n, int t), (fds, n, t))
DELAYED(int, epoll_wait, (int fd, struct epoll_event *events, int n, int t), (fd, events, n, t))
DELAYED(ssize_t, send, (int fd, const void *data, size_t n, int flags), (fd, data, n, flags))
DELAYED(int, fsync, (int fd), (fd))
DELAYED(int, rename, (const char *from, const char *to), (from, to))
DELAYED(int, unlink, (const char *path), (path))
