/*
 * Stresses the write log with a guest, a writer process and an engine. The writer is killed and stopped at random
 * instructions. This file includes write_log.c.
 *
 *     write_log_stress SEED CUTS
 *
 * The guest's threads write to disks and track their completed writes. At each cut they pause, and the engine closes an
 * epoch and applies the records to replica disks. The replicas must have all completed writes, and otherwise only
 * writes in flight. Exits with 0 if that holds at each cut; otherwise prints the first wrong block and exits with 1.
 */
#include "strict.h"

#include <errno.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

/* Replaces memcpy() in the write log, and often sleeps halfway so that other threads run. */
static void *slow_copy(void *to, const void *from, size_t bytes)
{
    const struct timespec nap = { 0, 20000 };   /* 20 us */
    static unsigned seed;
    size_t half = bytes / 2;

    for (size_t i = 0; i < half; i++)
        ((uint8_t *)to)[i] = ((const uint8_t *)from)[i];
    if (rand_r(&seed) % 4 == 0)
        nanosleep(&nap, NULL);
    for (size_t i = half; i < bytes; i++)
        ((uint8_t *)to)[i] = ((const uint8_t *)from)[i];
    return to;
}

#define memcpy slow_copy
#include "write_log.c"
#undef memcpy

#define BLOCK 4096u
#define DISKS 2u
#define DISK_BYTES (5u << 20)
#define RING_BYTES (4u * CK_WRITE_MAX)
#define THREADS 6u
#define BLOCKS 24u                  /* per thread, across the boundary of two regions */
#define MOST 12u                    /* blocks of one write */
#define MOST_WRITES 8u              /* of one thread between two cuts */
#define RUNS 64u
#define FULL_TIMEOUT_NS 20000000        /* 20 ms: longer than an epoch of this test, shorter than `lazy` */
#define TIMEOUT_NS 1000000          /* 1 ms, for a writer that is stopped */

/* One thread of the guest. Every word of a block that it writes holds the number of the write; 0: zeros. */
struct thread {
    uint32_t asked;                 /* set by the thread, cleared by the writer's answer */
    uint32_t waits;                 /* the thread has not seen the answer */
    uint32_t left;                  /* writes until the next cut: few, so that a lost one is not overwritten soon */
    uint32_t first, count;          /* blocks of its last write */
    uint64_t number;
    uint64_t known[BLOCKS];
};

static struct shared {
    struct thread threads[THREADS];
    uint32_t stop, standing;        /* how the engine pauses the guest */
    uint64_t since;                 /* the engine wants a copy of all regions written after this epoch */
    uint32_t asked, copied;         /* the number of copies requested, and of the last one logged */
    uint8_t volumes[DISKS][DISK_BYTES];
} *shared;
static uint8_t replica[DISKS][DISK_BYTES];

static uint64_t offset_of(uint32_t thread)
{
    return (uint64_t)(thread / DISKS + 1) * CK_REGION_BYTES - BLOCKS / 2 * BLOCK;
}

static void fill(uint8_t *where, uint64_t number, uint64_t bytes)
{
    uint64_t *words = (uint64_t *)where;

    for (uint64_t i = 0; i < bytes / 8; i++)
        words[i] = number;
}

/* ---- the guest ---- */

static void *guest(void *argument)
{
    uint32_t self = (uint32_t)(uintptr_t)argument;
    struct thread *thread = &shared->threads[self];
    uint8_t *volume = shared->volumes[self % DISKS] + offset_of(self);
    unsigned seed = self;

    for (uint64_t number = 1;; ) {
        if (LOAD(shared->stop)) {
            ADD(shared->standing, 1);
            while (LOAD(shared->stop))
                sched_yield();
            ADD(shared->standing, -1u);
        }
        if (LOAD(thread->asked)) {
            sched_yield();
        } else if (thread->waits) {
            for (uint32_t i = 0; i < thread->count; i++)
                thread->known[thread->first + i] = thread->number;
            thread->waits = 0;
        } else if (!LOAD(thread->left)) {
            sched_yield();
        } else {
            bool again = rand_r(&seed) % 4;     /* mostly the same blocks, so that records are overwritten */
            bool zeros = rand_r(&seed) % 16 == 0;

            if (!again) {
                thread->first = (uint32_t)rand_r(&seed) % BLOCKS;
                thread->count = 1 + (uint32_t)rand_r(&seed) % MOST;
                if (thread->count > BLOCKS - thread->first)
                    thread->count = BLOCKS - thread->first;
            } else if (!thread->count) {
                thread->count = 1;
            }
            thread->number = zeros ? 0 : number++;
            thread->waits = 1;
            ADD(thread->left, -1u);
            fill(volume + thread->first * BLOCK, thread->number, thread->count * BLOCK);
            STORE(thread->asked, 1);
        }
    }
    return NULL;
}

/* ---- the writer ---- */

static void copy(struct ck_write_log *wlog)
{
    const uint64_t *regions = ck_write_log_regions(wlog);
    uint32_t asked = LOAD(shared->asked), each = DISK_BYTES / CK_REGION_BYTES;
    uint64_t since = LOAD(shared->since);

    if (asked == LOAD(shared->copied))
        return;
    for (uint32_t i = 0; i < DISKS * each; i++)
        if (regions[i] > since)
            ck_write_log_put(wlog, i / each, i % each * CK_REGION_BYTES, CK_REGION_BYTES,
                            shared->volumes[i / each] + i % each * CK_REGION_BYTES, FULL_TIMEOUT_NS);
    STORE(shared->copied, asked);
}

static void serve(struct ck_write_log *wlog)
{
    static uint8_t data[MOST * BLOCK];

    ck_write_log_replace_writer(wlog);
    for (;;) {
        for (uint32_t i = 0; i < THREADS; i++) {
            struct thread *thread = &shared->threads[i];

            if (!LOAD(thread->asked))
                continue;
            uint64_t bytes = thread->count * BLOCK;
            fill(data, thread->number, bytes);
#ifdef ANSWER_FIRST                 /* a planted bug */
            STORE(thread->asked, 0);
#endif
            ck_write_log_put(wlog, i % DISKS, offset_of(i) + thread->first * BLOCK, bytes,
                            thread->number ? data : NULL, FULL_TIMEOUT_NS);
            STORE(thread->asked, 0);
        }
        copy(wlog);
    }
}

static pid_t start(struct ck_write_log *wlog)
{
    pid_t pid = fork();

    if (pid == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL); /* so that it does not outlive an interrupted test */
        serve(wlog);
    }
    return pid;
}

/* ---- the engine ---- */

static void apply(const struct ck_run *run)
{
    const uint8_t *at = run->records, *end = at + run->bytes;

    while (at < end) {
        const struct ck_write *write = (const struct ck_write *)at;
        uint64_t data = write->flags & CK_WRITE_ZEROS ? 0 : write->bytes;

        if (data)
            memcpy(replica[write->disk] + write->offset, write + 1, data);
        else
            memset(replica[write->disk] + write->offset, 0, write->bytes);
        at += sizeof *write + data;             /* all data here is a multiple of the header size */
    }
}

/* Take all records up to an epoch. False: some are lost. */
static bool take_records(struct ck_write_log *engine, uint64_t closed, pid_t writer)
{
    struct ck_run runs[RUNS];
    int64_t n;

    while ((n = ck_write_log_take(engine, closed, runs, RUNS, CK_REGION_BYTES, TIMEOUT_NS)) != 0) {
        if (n == -ENODATA)
            return false;
        if (n == -ETIMEDOUT)
            kill(writer, SIGCONT);
        for (int64_t i = 0; i < n; i++)
            apply(&runs[i]);
    }
    ck_write_log_reclaim(engine, ck_write_log_taken(engine));
    return true;
}

static bool right(const struct thread *threads, uint64_t cut)
{
    for (uint32_t i = 0; i < THREADS; i++) {
        const struct thread *thread = &threads[i];
        const uint64_t *words = (const uint64_t *)(replica[i % DISKS] + offset_of(i));

        for (uint32_t word = 0; word < BLOCKS * BLOCK / 8; word++) {
            uint32_t block = word / (BLOCK / 8);
            bool asked = thread->waits && block - thread->first < thread->count;

            if (words[word] != thread->known[block] && !(asked && words[word] == thread->number)) {
                printf("cut %lu: thread %u, block %u has write %lu, but the guest knows %lu\n", cut, i, block,
                       words[word], thread->known[block]);
                return false;
            }
        }
    }
    return true;
}

int main(int argc, char **argv)
{
    const uint64_t sizes[DISKS] = { DISK_BYTES, DISK_BYTES };
    const struct timespec lazy = { 0, 2 * FULL_TIMEOUT_NS };
    unsigned seed = argc > 2 ? (unsigned)atoi(argv[1]) : 1, kills = 0, stops = 0, losses = 0, compared = 0;
    unsigned cuts = argc > 2 ? (unsigned)atoi(argv[2]) : 1000;
    struct ck_write_log *writer, *engine;
    struct thread then[THREADS];
    uint64_t closed, complete = 0;     /* the replica's last complete epoch; later regions are copied */
    int fd = memfd_create("recorder", 0);

    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (shared == MAP_FAILED || ck_write_log_format(fd, sizes, DISKS, RING_BYTES) != 0
        || ck_write_log_map(fd, -1, &writer) != 0 || ck_write_log_map(fd, -1, &engine) != 0)
        return 2;
    for (uintptr_t i = 0; i < THREADS; i++) {
        pthread_t thread;
        pthread_create(&thread, NULL, guest, (void *)i);
    }
    pid_t pid = start(writer);
    struct ck_output *output = ck_write_log_output(engine);
    bool begin = true;

    for (uint64_t cut = 0; compared < cuts; cut++) {
        bool copied = !begin && LOAD(shared->copied) == shared->asked, stopped = false;

        for (uint32_t i = 0; i < THREADS; i++)
            STORE(shared->threads[i].left, (uint32_t)rand_r(&seed) % MOST_WRITES);
        for (int i = rand_r(&seed) % 16; i > 0; i--)
            sched_yield();
        if (rand_r(&seed) % 16 == 0) {
            kill(pid, SIGKILL);
            waitpid(pid, NULL, 0);
            pid = start(writer);
            kills++;
        } else if (rand_r(&seed) % 4 == 0) {
            kill(pid, SIGSTOP);
            stopped = true;
            stops++;
        } else if (copied && rand_r(&seed) % 256 == 0) {
            nanosleep(&lazy, NULL);
        }
        if (begin) {
            while (ck_write_log_start(engine, TIMEOUT_NS) != 0)
                kill(pid, SIGCONT);
            STORE(shared->since, complete);
            ADD(shared->asked, 1);
            begin = false;
        }
        if (rand_r(&seed) % 4) {    /* send part of the epoch early, while the guest writes */
            output->close(output->self, &closed);
            begin = !take_records(engine, closed, pid);
        }
        while (LOAD(shared->standing))
            sched_yield();
        STORE(shared->stop, 1);
        while (LOAD(shared->standing) != THREADS)
            sched_yield();
        memcpy(then, shared->threads, sizeof then);
        output->close(output->self, &closed);
        STORE(shared->stop, 0);

        begin = begin || !take_records(engine, closed, pid);
        losses += begin;
        if (stopped)
            kill(pid, SIGCONT);
        if (begin || !copied)
            continue;
        if (!right(then, cut)) {
            kill(pid, SIGKILL);
            return 1;
        }
        complete = closed;
        compared++;
    }
    kill(pid, SIGKILL);
    printf("%u cuts, %u kills, %u stops, %u times records lost\n", compared, kills, stops, losses);
    return 0;
}
