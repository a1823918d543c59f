/*
 * Disk workload of a lab guest. Writes random blocks concurrently, reads others, and checks them against the write
 * counts in memory. It reports once per period on the console:
 *
 *   stored 17 written 5003 read 1200 OK
 *
 * The writes are asynchronous (io_submit), so that some are in flight at every suspend. A block with a write in flight
 * may be old or new; every other block must match its count. An error is reported in a CORRUPT line, and in every later
 * report.
 *
 * The disk is flushed once per period. At startup the program scans the used area: each block must be zero or written
 * by this program. Each block also records the write counts of two other blocks at the time it was written:
 *
 *   - the completed writes of one block. If the disk has fewer, it is not a point-in-time image. That is allowed after
 *     a power cut, but not after a failover;
 *   - the flushed writes of another block. If the disk has fewer, it has lost durable data.
 *
 *   store found 803 of 1024 blocks, 0 too old, OK
 *
 *   store DEVICE REQUESTS_A_SECOND [PERIOD_IN_SECONDS]
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <linux/aio_abi.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum {
    WORDS = 512,        /* of 8 bytes, in a block */
    BYTES = WORDS * 8,
    BLOCKS = 1024,      /* used, from the start of the disk; the rest is not touched */
    ENDED = 2,          /* the words that refer to other blocks, see count_ref() */
    FLUSHED = 3,
    FILLED = 4,         /* the first word of the pattern, which is derived from block and count */
    AT_ONCE = 8,        /* requests in flight; every fourth one reads */
};

static struct request {
    struct iocb iocb;
    size_t block;
    uint64_t *words;
    bool reads;
} requests[AT_ONCE];
static uint64_t counts[BLOCKS];     /* completed writes per block */
static uint64_t flushed[BLOCKS];    /* flushed writes per block */
static bool busy[BLOCKS];           /* blocks with a request in flight */
static size_t latest;               /* the block whose write completed last */
static bool corrupt;

static uint64_t mix(uint64_t x) { /* a bijection without a pattern (splitmix64) */
    x += 0x9e3779b97f4a7c15;
    x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9;
    x = (x ^ x >> 27) * 0x94d049bb133111eb;
    return x ^ x >> 31;
}

static void fill(uint64_t *words, size_t block, uint64_t count) {
    words[0] = block;
    words[1] = count;
    for (size_t i = FILLED; i < WORDS; i++)
        words[i] = mix(mix((uint64_t)block << 32 | count) + i);
}

static void check(const uint64_t *words, size_t block, uint64_t count) {
    static uint64_t right[WORDS];
    if (count)
        fill(right, block, count);
    else
        memset(right, 0, BYTES);
    for (size_t i = 0; i < WORDS; i++)
        if (words[i] != right[i] && (i < ENDED || i >= FILLED || !count)) {
            corrupt = true;
            printf("CORRUPT block %zu word %zu is %016llx, and the last write was number %llu; the block has %llu\n",
                   block, i, (unsigned long long)words[i], (unsigned long long)count, (unsigned long long)words[1]);
            return;
        }
}

static uint64_t count_ref(size_t block, const uint64_t *of) { /* a block's number and write count, in one word */
    return (uint64_t)block << 48 | of[block];
}

static bool is_older(uint64_t word) { /* does the disk have fewer writes of the block than this reference? */
    return counts[word >> 48] < (word & 0xffffffffffff);
}

static void fail(const char *what) {
    perror(what);
    exit(1);
}

static void submit(aio_context_t context, int fd, struct request *request, size_t blocks, uint64_t *random) {
    /* Most blocks of a new disk are zero, so one request reads the latest write, which always changes its buffer. */
    request->block = request == &requests[4] ? latest : mix((*random)++) % blocks;
    while (busy[request->block])
        request->block = mix((*random)++) % blocks;
    busy[request->block] = true;
    request->reads = request == &requests[0] || request == &requests[4];
    if (!request->reads) {
        fill(request->words, request->block, counts[request->block] + 1);
        request->words[ENDED] = count_ref(latest, counts);
        request->words[FLUSHED] = count_ref(mix(*random) % blocks, flushed);
    }
    request->iocb = (struct iocb){
        .aio_data = (uint64_t)(uintptr_t)request, .aio_fildes = (uint32_t)fd, .aio_nbytes = BYTES,
        .aio_lio_opcode = request->reads ? IOCB_CMD_PREAD : IOCB_CMD_PWRITE,
        .aio_buf = (uint64_t)(uintptr_t)request->words, .aio_offset = (int64_t)(request->block * BYTES),
    };
    struct iocb *list[] = {&request->iocb};
    if (syscall(SYS_io_submit, context, 1, list) != 1)
        fail("store: io_submit");
}

int main(int argc, char **argv) {
    int rate = argc >= 3 ? atoi(argv[2]) : 0, period = argc > 3 ? atoi(argv[3]) : 1;
    int fd = rate > 0 ? open(argv[1], O_RDWR | O_DIRECT | O_CLOEXEC) : -1;
    off_t size = fd < 0 ? 0 : lseek(fd, 0, SEEK_END);
    size_t blocks = (size_t)size / BYTES < BLOCKS ? (size_t)size / BYTES : BLOCKS, found = 0, old = 0;
    static uint64_t others[BLOCKS][2];  /* each block's references to other blocks */
    aio_context_t context = 0;
    uint64_t random = 0, written = 0, read = 0;
    if (blocks < 2 * AT_ONCE)
        fail("store: disk");
    for (size_t i = 0; i < AT_ONCE; i++)
        if (!(requests[i].words = aligned_alloc(BYTES, BYTES)))
            fail("store: memory");
    if (syscall(SYS_io_setup, AT_ONCE, &context) != 0)
        fail("store: io_setup");
    for (size_t block = 0; block < blocks; block++) {
        if (pread(fd, requests[0].words, BYTES, (off_t)(block * BYTES)) != BYTES)
            fail("store: read");
        counts[block] = requests[0].words[1];
        found += counts[block] != 0;
        random += counts[block];
        check(requests[0].words, block, counts[block]);
        memcpy(others[block], &requests[0].words[ENDED], sizeof others[block]);
    }
    for (size_t block = 0; block < blocks; block++) {
        old += is_older(others[block][0]);
        if (is_older(others[block][1])) {
            corrupt = true;
            printf("CORRUPT block %zu has lost a write that was flushed\n", (size_t)(others[block][1] >> 48));
        }
    }
    printf("store found %zu of %zu blocks, %zu too old, %s\n", found, blocks, old, corrupt ? "CORRUPT" : "OK");
    for (size_t i = 0; i < AT_ONCE; i++)
        submit(context, fd, &requests[i], blocks, &random);
    time_t reported = time(NULL);
    for (unsigned long turn = 1;;) {
        struct io_event events[AT_ONCE];
        long n = syscall(SYS_io_getevents, context, 1, AT_ONCE, events, NULL);
        for (long i = 0; i < n; i++) {
            struct request *request = (struct request *)(uintptr_t)events[i].data;
            if (events[i].res != BYTES) {
                corrupt = true;
                printf("CORRUPT block %zu: %s returned %lld\n", request->block, request->reads ? "read" : "write",
                       (long long)events[i].res);
            } else if (request->reads) {
                check(request->words, request->block, counts[request->block]);
                read++;
            } else {
                counts[request->block]++;
                latest = request->block;
                written++;
            }
            busy[request->block] = false;
            usleep((useconds_t)(1000000 / rate));
            submit(context, fd, request, blocks, &random);
        }
        if (llabs(time(NULL) - reported) >= period) {
            reported = time(NULL);
            if (lseek(fd, 0, SEEK_END) != size)
                printf("store resized to %lld\n", (long long)(size = lseek(fd, 0, SEEK_END)));
            static uint64_t ended[BLOCKS];
            memcpy(ended, counts, sizeof ended);
            if (fdatasync(fd) != 0)
                fail("store: flush");
            memcpy(flushed, ended, sizeof flushed);
            printf("stored %lu written %llu read %llu %s\n", turn++, (unsigned long long)written,
                   (unsigned long long)read, corrupt ? "CORRUPT" : "OK");
            fflush(stdout);
        }
    }
}
