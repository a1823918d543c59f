/*
 * Worker threads that copy pages during a pause, on the CPUs that the suspended guest leaves idle. They also compute
 * the page digests of a resync.
 *
 * They spin between ck_copy_threads_wake() and ck_copy_threads_sleep(), because waking a thread takes as long as
 * copying fifty pages. Otherwise they sleep.
 */
#ifndef CHECKPOINTD_COPY_THREADS_H
#define CHECKPOINTD_COPY_THREADS_H

#include <stdint.h>

struct ck_copy_threads;

/* Start up to `count` threads, with all signals blocked so that Python's threads receive them. 0 or -ENOMEM. */
int ck_copy_threads_new(uint32_t count, struct ck_copy_threads **out);

/* Stop the threads. NULL is allowed. */
void ck_copy_threads_free(struct ck_copy_threads *threads);

/* Bracket one pause. After a pause that mostly waited for the workers, the next few do not wake them. */
void ck_copy_threads_wake(struct ck_copy_threads *threads);
void ck_copy_threads_sleep(struct ck_copy_threads *threads);

typedef void ck_work(void *context, uint32_t first, uint32_t end);

/* Call work(context, first, end) on chunks of [0, n) of size `grain`, in the caller and in the workers that are awake.
 * Returns when all chunks are done. With `threads` NULL the caller does all the work. */
void ck_copy_threads_run(struct ck_copy_threads *threads, ck_work *work, void *context, uint32_t n, uint32_t grain);

#endif
