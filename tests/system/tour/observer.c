/* Keeps a pool of idle threads, as a server does, and counts the effects of checkpoints that a program can detect.
 *
 *     observer PORT
 *
 * Replies to each datagram with one line: both clocks in seconds, and the three counters.
 */
#include <errno.h>
#include <netinet/in.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

#define THREADS 1000
#define STACK 65536        /* bytes; the threads only wait */
#define SAMPLE_EVERY 20000 /* us; about one epoch */

static _Atomic long interruptions, clock_steps, reversals;

static double seconds(clockid_t clock) {
    struct timespec t;
    clock_gettime(clock, &t);
    return t.tv_sec + t.tv_nsec / 1e9;
}

static void *count_interruptions(void *epoll) {
    struct epoll_event event;
    for (;; interruptions++) epoll_wait(*(int *)epoll, &event, 1, -1);
    return NULL;
}

static void *count_clock_steps(void *timer) {
    const struct itimerspec never = {.it_value.tv_sec = UINT32_MAX};
    uint64_t expirations;
    if (timerfd_settime(*(int *)timer, TFD_TIMER_ABSTIME | TFD_TIMER_CANCEL_ON_SET, &never, NULL)) exit(1);
    while (read(*(int *)timer, &expirations, sizeof expirations) < 0 && errno == ECANCELED) clock_steps++;
    exit(1);
}

static void *count_reversals(void *unused) {
    for (double last = 0, now;; last = now) {
        usleep(SAMPLE_EVERY);
        now = seconds(CLOCK_MONOTONIC);
        reversals += now < last;
    }
    return unused;
}

static void spawn(void *(*run)(void *), void *argument) {
    pthread_attr_t attributes;
    pthread_t thread;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, STACK);
    if (pthread_create(&thread, &attributes, run, argument)) exit(1);
}

int main(int argc, char **argv) {
    if (argc != 2) return 2;
    int epoll = epoll_create1(0), timer = timerfd_create(CLOCK_REALTIME, 0), server = socket(AF_INET, SOCK_DGRAM, 0);
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[1]))};
    socklen_t size = sizeof address;
    char line[128];
    if (bind(server, (struct sockaddr *)&address, size)) return 1;
    for (int i = 0; i < THREADS; i++) spawn(count_interruptions, &epoll);
    spawn(count_clock_steps, &timer);
    spawn(count_reversals, NULL);
    while (recvfrom(server, line, sizeof line, 0, (struct sockaddr *)&address, &size) >= 0) {
        int length = snprintf(line, sizeof line, "%f %f %ld %ld %ld\n", seconds(CLOCK_MONOTONIC),
                              seconds(CLOCK_REALTIME), interruptions, clock_steps, reversals);
        sendto(server, line, length, 0, (struct sockaddr *)&address, size);
    }
    return 1;
}
