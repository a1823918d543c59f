/* Timed memory copies: the baselines of the benchmarks. */
#ifndef CHECKPOINTD_BENCH_BASELINES_H
#define CHECKPOINTD_BENCH_BASELINES_H

#include <stdint.h>

int64_t bench_now(void); /* CLOCK_MONOTONIC, ns */

/* Write to each cache line of `buffer`, which is larger than all caches: nothing else stays in
 * them, nor in the translation buffers. */
void bench_evict(uint8_t *buffer, uint64_t nbytes);

/* Copy the pages `pfns` of `memory` to consecutive pages at `to`. Returns the time in ns. */
int64_t bench_copy_pages(uint8_t *to, const uint8_t *memory, const uint64_t *pfns, uint64_t n);

/* Copy consecutive pages at `from` to the pages `pfns` of `memory`. Returns the time in ns. */
int64_t bench_put_pages(uint8_t *memory, const uint8_t *from, const uint64_t *pfns, uint64_t n);

/* One memcpy. Returns the time in ns. */
int64_t bench_copy(uint8_t *to, const uint8_t *from, uint64_t nbytes);

#endif
