/*
 * Memory workload of a lab guest. Writes random pages, continuously checks its memory, and reports once per second on
 * the console:
 *
 *   tick 17 uptime 23.41 checked OK ops 5003 mem_kb 131072 churn 0 echo 0 disk 0
 *
 * The uptime excludes suspends. Linux derives their length from the wall clocks of both hosts (CLOCK_BOOTTIME), which
 * may be seconds apart. Everything else uses that clock, so the writes that a suspend has prevented are made up.
 *
 * Parameters, from the kernel command line or from the only argument:
 *   pages=N       working set, split among one worker per vcpu (default 1024)
 *   rate=N        page writes per second, over all workers (default 1000); 0 only checks
 *   tick=N        minimum s between two ticks (default 1)
 *   pressure=MIB  memory that is continuously allocated, filled, checked and freed, if available
 *   echo=PORT     echoes UDP datagrams, prefixed with "tick N "
 *   disk=NAME     reads random blocks of /dev/NAME, which `work make-disk` made, and checks them
 *
 * Page layout: word 0 identifies the page, word 1 counts its writes, and word 2 is the sum of the remaining words. A
 * torn page fails the sum, a foreign or lost page the identifier, and a stale page the count, which is also stored
 * separately. An error is reported in a CORRUPT line, and in every later tick.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum {
    WORDS = 512,               /* of 8 bytes, in a page */
    MAX_WORKERS = 8,
    CHURN_BLOCK = 256,         /* pages per allocation under pressure */
    CHURN_MARGIN_KB = 8 << 10, /* left free under pressure, to avoid the OOM killer */
};
#define SECOND 1000000000ull  /* ns */
/* ns between two wakeups of a busy worker. Under emulation each wakeup flushes the host's TLB: with one per ms, dom0
 * ran at half speed. */
#define STEP 20000000ull
#define IDLE_STEP 100000000ull /* for a worker with at most one write in that time */
#define SWEEP_AT_ONCE 16      /* minimum pages checked between two clock reads */

struct worker {
    pthread_t thread;
    unsigned number;
    size_t pages;
    double rate; /* writes per second */
    uint64_t *memory, *counts;
    uint64_t random;
    _Atomic uint64_t changes, sweeps; /* since the start */
};

static struct worker workers[MAX_WORKERS];
static unsigned nr_workers;
static atomic_bool corrupt;
static _Atomic uint64_t ticks, churned, echoed, blocks_read;

static uint64_t read_clock(clockid_t clock) {
    struct timespec t;
    clock_gettime(clock, &t);
    return (uint64_t)t.tv_sec * SECOND + (uint64_t)t.tv_nsec;
}

static uint64_t now(void) { return read_clock(CLOCK_BOOTTIME); }

static void sleep_until(uint64_t when) {
    struct timespec t = {.tv_sec = (time_t)(when / SECOND), .tv_nsec = (long)(when % SECOND)};
    while (clock_nanosleep(CLOCK_BOOTTIME, TIMER_ABSTIME, &t, NULL) == EINTR) {
    }
}

__attribute__((format(printf, 1, 2))) static void report_corrupt(const char *format, ...) {
    va_list arguments;
    atomic_store(&corrupt, true);
    flockfile(stdout);
    printf("CORRUPT ");
    va_start(arguments, format);
    vprintf(format, arguments);
    va_end(arguments);
    printf("\n");
    fflush(stdout);
    funlockfile(stdout);
}

static uint64_t mix(uint64_t x) { /* a bijection without a pattern (splitmix64) */
    x += 0x9e3779b97f4a7c15;
    x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
    x = (x ^ x >> 27) * 0x94d049bb133111eb;
    return x ^ x >> 31;
}

static uint64_t next_random(uint64_t *state) { return mix((*state)++); }

static void *allocate(size_t nbytes) {
    void *memory = mmap(NULL, nbytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
    if (memory == MAP_FAILED) {
        perror("work: mmap");
        exit(1);
    }
    return memory;
}

static uint64_t sum(const uint64_t *page) {
    uint64_t total = 0;
    for (size_t i = 3; i < WORDS; i++)
        total += page[i];
    return total;
}

static uint64_t name_of(const struct worker *w, size_t p) { return mix((uint64_t)w->number << 32 | p); }

static void check_page(const struct worker *w, size_t p, bool whole) {
    const uint64_t *page = w->memory + p * WORDS;
    __asm__ volatile("" ::: "memory"); /* force a reload from memory */
    if (page[0] != name_of(w, p))
        report_corrupt("worker %u page %zu: is named %016llx, not %016llx", w->number, p,
                       (unsigned long long)page[0], (unsigned long long)name_of(w, p));
    else if (page[1] != w->counts[p])
        report_corrupt("worker %u page %zu: changed %llu times, not %llu", w->number, p,
                       (unsigned long long)page[1], (unsigned long long)w->counts[p]);
    else if (whole && page[2] != sum(page))
        report_corrupt("worker %u page %zu: its words sum up to %016llx, not %016llx", w->number, p,
                       (unsigned long long)sum(page), (unsigned long long)page[2]);
}

static void change_page(struct worker *w, size_t p, uint64_t value) {
    uint64_t *page = w->memory + p * WORDS;
    uint64_t *word = page + 3 + (value >> 40) % (WORDS - 3);
    check_page(w, p, false);
    page[2] += value - *word;
    *word = value;
    page[1] = ++w->counts[p];
}

static void *work(void *argument) {
    struct worker *w = argument;
    uint64_t step = w->rate * IDLE_STEP > SECOND ? STEP : IDLE_STEP;
    size_t swept = 0;
    uint64_t t = now(), sweep_at = t, wake = t;
    double due = 0; /* writes that are due */
    prctl(PR_SET_TIMERSLACK, 1);
    for (;;) {
        uint64_t gap = now() - t;
        t += gap;
        due += w->rate * (double)gap / SECOND;
        if (due > w->rate / 2)
            due = w->rate / 2; /* catch up at most half a second */
        for (; due >= 1; due--) {
            uint64_t value = next_random(&w->random);
            change_page(w, value % w->pages, value);
            atomic_fetch_add_explicit(&w->changes, 1, memory_order_relaxed);
        }
        if (t >= sweep_at) {
            /* Spread a sweep over half a second, even if woken late; at most a quarter per wakeup. */
            size_t at_once = SWEEP_AT_ONCE + 2 * w->pages * gap / SECOND;
            if (at_once > w->pages / 4 + SWEEP_AT_ONCE)
                at_once = w->pages / 4 + SWEEP_AT_ONCE;
            for (size_t n = 0; n < at_once && swept < w->pages; n++)
                check_page(w, swept++, true);
            if (swept == w->pages) {
                swept = 0;
                sweep_at = t + SECOND;
                atomic_fetch_add(&w->sweeps, 1);
            }
        }
        wake += step;
        if (wake <= t)
            wake = t + step; /* late: skip the missed wakeups */
        sleep_until(wake);
    }
    return NULL;
}

static unsigned long memory_kb(const char *what) {
    char line[128];
    unsigned long value = 0;
    FILE *file = fopen("/proc/meminfo", "re");
    while (file && fgets(line, sizeof(line), file))
        if (!strncmp(line, what, strlen(what)) && sscanf(line + strlen(what), ": %lu", &value) == 1)
            break;
    if (file)
        fclose(file);
    return value;
}

/* Allocate, fill, check and free pages, so that they move between the workload and the free list. */
static void *churn(void *argument) {
    size_t nr_blocks = (size_t)argument, nbytes = (size_t)CHURN_BLOCK * WORDS * 8;
    uint64_t **blocks = calloc(nr_blocks, sizeof(*blocks));
    for (uint64_t round = 0;; round++) {
        size_t taken = 0;
        while (taken < nr_blocks && memory_kb("MemAvailable") > CHURN_MARGIN_KB + nbytes / 1024) {
            uint64_t *block = blocks[taken] = allocate(nbytes);
            for (size_t i = 0; i < nbytes / 8; i++)
                block[i] = round << 40 | taken << 20 | i / WORDS;
            taken++;
        }
        sleep_until(now() + SECOND / 5);
        for (size_t b = 0; b < taken; b++) {
            __asm__ volatile("" ::: "memory");
            for (size_t i = 0; i < nbytes / 8; i++)
                if (blocks[b][i] != (round << 40 | b << 20 | i / WORDS)) {
                    report_corrupt("pressure round %llu block %zu word %zu: %016llx", (unsigned long long)round, b, i,
                                   (unsigned long long)blocks[b][i]);
                    break;
                }
            munmap(blocks[b], nbytes);
        }
        atomic_fetch_add(&churned, taken * CHURN_BLOCK);
        sleep_until(now() + SECOND / 5);
    }
    return NULL;
}

static void *echo(void *argument) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons((uint16_t)(uintptr_t)argument)};
    int fd = socket(AF_INET, SOCK_DGRAM, 0);
    if (fd < 0 || bind(fd, (struct sockaddr *)&address, sizeof(address))) {
        perror("work: echo");
        return NULL;
    }
    for (;;) {
        char request[1024], answer[1100];
        socklen_t size = sizeof(address);
        ssize_t length = recvfrom(fd, request, sizeof(request), 0, (struct sockaddr *)&address, &size);
        if (length < 0)
            continue;
        int head = snprintf(answer, sizeof(answer), "tick %llu ", (unsigned long long)atomic_load(&ticks));
        memcpy(answer + head, request, (size_t)length);
        sendto(fd, answer, (size_t)(head + length), 0, (struct sockaddr *)&address, size);
        atomic_fetch_add(&echoed, 1);
    }
    return NULL;
}

static uint64_t disk_word(size_t block, size_t i) { return mix((uint64_t)block << 16 | i); }

static int make_disk(const char *path, size_t nr_blocks) {
    FILE *file = fopen(path, "we");
    for (size_t block = 0; file && block < nr_blocks; block++) {
        uint64_t words[WORDS];
        for (size_t i = 0; i < WORDS; i++)
            words[i] = disk_word(block, i);
        if (fwrite(words, sizeof(words), 1, file) != 1)
            break;
    }
    if (!file || ferror(file) || fclose(file)) {
        perror(path);
        return 1;
    }
    return 0;
}

static void *read_disk(void *argument) {
    int fd = open(argument, O_RDONLY | O_DIRECT | O_CLOEXEC);
    off_t size = fd < 0 ? 0 : lseek(fd, 0, SEEK_END);
    uint64_t *words = allocate(WORDS * 8), random = 0;
    if (size < WORDS * 8) {
        perror("work: disk");
        return NULL;
    }
    for (;;) {
        size_t block = next_random(&random) % ((size_t)size / (WORDS * 8));
        ssize_t got = pread(fd, words, WORDS * 8, (off_t)(block * WORDS * 8));
        if (got != WORDS * 8)
            report_corrupt("disk block %zu: read returned %zd, errno %d", block, got, errno);
        else
            for (size_t i = 0; i < WORDS; i++)
                if (words[i] != disk_word(block, i)) {
                    report_corrupt("disk block %zu word %zu: %016llx", block, i, (unsigned long long)words[i]);
                    break;
                }
        atomic_fetch_add(&blocks_read, 1);
        sleep_until(now() + SECOND / 20);
    }
    return NULL;
}

static void start(void *(*body)(void *), void *argument) {
    pthread_t thread;
    if (pthread_create(&thread, NULL, body, argument)) {
        perror("work: thread");
        exit(1);
    }
}

/* Count the worker's pages whose guest-physical address is 4 GiB or more. Each entry of the page map has the pfn in its
 * low 55 bits (Documentation/admin-guide/mm/pagemap.rst). */
static size_t pages_above_4gib(const struct worker *w) {
    size_t count = 0, first = (uintptr_t)w->memory / (WORDS * 8);
    int fd = open("/proc/self/pagemap", O_RDONLY | O_CLOEXEC);
    uint64_t entry;
    for (size_t p = 0; p < w->pages && pread(fd, &entry, 8, (off_t)(first + p) * 8) == 8; p++)
        count += (entry & ((1ull << 55) - 1)) >= (4ull << 30) / (WORDS * 8);
    close(fd);
    return count;
}

static void start_workers(size_t pages, double rate) {
    long online = sysconf(_SC_NPROCESSORS_ONLN);
    nr_workers = online > MAX_WORKERS ? MAX_WORKERS : (unsigned)online;
    for (unsigned i = 0; i < nr_workers; i++) {
        struct worker *w = &workers[i];
        w->number = i;
        w->pages = pages / nr_workers + 1;
        w->rate = rate / nr_workers;
        w->random = mix(i);
        w->memory = allocate(w->pages * WORDS * 8);
        w->counts = allocate(w->pages * 8);
        for (size_t p = 0; p < w->pages; p++)
            w->memory[p * WORDS] = name_of(w, p);
        start(work, w);
    }
}

static bool all_swept(const uint64_t *before) {
    for (unsigned i = 0; i < nr_workers; i++)
        if (atomic_load(&workers[i].sweeps) <= before[i])
            return false;
    return true;
}

static uint64_t changes_so_far(void) {
    uint64_t changes = 0;
    for (unsigned i = 0; i < nr_workers; i++)
        changes += atomic_load(&workers[i].changes);
    return changes;
}

static void tick(uint64_t seconds) {
    static uint64_t swept[MAX_WORKERS];
    sleep_until(now() + seconds * SECOND);
    while (!all_swept(swept))
        sleep_until(now() + SECOND / 50);
    for (unsigned i = 0; i < nr_workers; i++)
        swept[i] = atomic_load(&workers[i].sweeps);
    flockfile(stdout);
    printf("tick %llu uptime %.2f checked %s ops %llu mem_kb %lu churn %llu echo %llu disk %llu\n",
           (unsigned long long)atomic_fetch_add(&ticks, 1) + 1, (double)read_clock(CLOCK_MONOTONIC) / SECOND,
           atomic_load(&corrupt) ? "CORRUPT" : "OK", (unsigned long long)changes_so_far(), memory_kb("MemTotal"),
           (unsigned long long)atomic_load(&churned), (unsigned long long)atomic_load(&echoed),
           (unsigned long long)atomic_load(&blocks_read));
    fflush(stdout);
    funlockfile(stdout);
}

int main(int argc, char **argv) {
    static char line[4096], disk[64];
    size_t pages = 1024, pressure = 0, port = 0, seconds = 1;
    double rate = 1000;
    if (argc == 4 && !strcmp(argv[1], "make-disk"))
        return make_disk(argv[2], (size_t)atol(argv[3]));
    FILE *file = fopen("/proc/cmdline", "re");
    if (!file || !fgets(line, sizeof(line), file))
        return 1;
    fclose(file);
    if (argc == 2) /* for tests outside a guest */
        snprintf(line, sizeof(line), "%s", argv[1]);
    for (char *word = strtok(line, " \n"); word; word = strtok(NULL, " \n")) {
        long number;
        char name[32];
        if (sscanf(word, "disk=%31s", name) == 1)
            snprintf(disk, sizeof(disk), "/dev/%s", name);
        if (sscanf(word, "%31[a-z]=%ld", name, &number) != 2 || number < 0)
            continue;
        if (!strcmp(name, "pages"))
            pages = (size_t)number;
        else if (!strcmp(name, "rate"))
            rate = (double)number;
        else if (!strcmp(name, "tick"))
            seconds = (size_t)number;
        else if (!strcmp(name, "pressure"))
            pressure = (size_t)number;
        else if (!strcmp(name, "echo"))
            port = (size_t)number;
    }
    file = fopen("/proc/self/oom_score_adj", "we");
    if (file) {
        fprintf(file, "-1000"); /* the OOM killer must not stop the check */
        fclose(file);
    }
    start_workers(pages, rate);
    size_t high = 0;
    for (unsigned i = 0; i < nr_workers; i++)
        high += pages_above_4gib(&workers[i]);
    printf("work: %zu pages, %.0f changes a second, pressure %zu MiB; %zu pages above 4 GiB\n", pages, rate, pressure,
           high);
    fflush(stdout);
    if (pressure)
        start(churn, (void *)(pressure * 256 / CHURN_BLOCK));
    if (port)
        start(echo, (void *)port);
    if (*disk)
        start(read_disk, disk);
    for (;;)
        tick(seconds);
}
