/* Measures how long a real-time task of the guest is stalled by checkpoints.
 *
 *     probe SECONDS
 *
 * Wakes up every millisecond, and measures the delay of each wakeup by CLOCK_BOOTTIME, which includes suspends.
 * CLOCK_MONOTONIC does not, so a delay contains a suspend if the difference of both clocks has grown. Prints
 * "probe begin", and at the end one line with the totals in nanoseconds.
 */
#include <sched.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>

#define SECOND 1000000000LL
#define PERIOD 1000000LL      /* ns; a twentieth of a typical stall, and the wakeups take about 1 % of the processor */
#define MIN_SUSPEND 200000LL /* ns; shorter than any suspend, and longer than the error of clock_offset() */

static int64_t read_clock(clockid_t clock) {
    struct timespec t;
    clock_gettime(clock, &t);
    return t.tv_sec * SECOND + t.tv_nsec;
}

/* Return the time that the guest has been suspended since its boot, and the current CLOCK_BOOTTIME in `now`. */
static int64_t clock_offset(int64_t *now) {
    for (;;) {
        int64_t before = read_clock(CLOCK_BOOTTIME), monotonic = read_clock(CLOCK_MONOTONIC);
        *now = read_clock(CLOCK_BOOTTIME);
        if (*now - before < MIN_SUSPEND / 4) return *now - monotonic; /* otherwise it was interrupted */
    }
}

int main(int argc, char **argv) {
    if (argc != 2 || sched_setscheduler(0, SCHED_FIFO, &(struct sched_param){.sched_priority = 1})) {
        fputs("probe failed: it requires root, and the number of seconds\n", stderr);
        return 1;
    }
    puts("probe begin");
    fflush(stdout);
    int64_t now, offset = clock_offset(&now), begin = now;
    int64_t suspends = 0, stalled = 0;
    while (now - begin < atof(argv[1]) * SECOND) {
        int64_t due = now + PERIOD, previous = offset;
        clock_nanosleep(CLOCK_BOOTTIME, TIMER_ABSTIME, &(struct timespec){due / SECOND, due % SECOND}, NULL);
        offset = clock_offset(&now);
        if (offset - previous > MIN_SUSPEND) {
            suspends++;
            stalled += now - due + PERIOD / 2; /* on average, a stall begins in the middle of a sleep */
        }
    }
    printf("probe end elapsed=%lld suspends=%lld stalled=%lld\n", (long long)(now - begin), (long long)suspends,
           (long long)stalled);
    return 0;
}
