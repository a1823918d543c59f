/*
 * Threads that help with the copying of a pause: the guest stands still, so the processors that it had
 * are free.
 *
 * They sleep except in the pauses in which they are wanted. Between ck_copy_threads_wake() and
 * ck_copy_threads_sleep() they look for work without sleeping, for waking a thread takes as long as copying
 * fifty pages.
 */
#ifndef CHECKPOINTD_COPY_THREADS_H
#define CHECKPOINTD_COPY_THREADS_H

#include <stdint.h>

struct ck_copy_threads;

/* `count` threads, or as many as there is room for, to which no signal is delivered: those are for
 * Python's. 0 or -ENOMEM. */
int ck_copy_threads_new(uint32_t count, struct ck_copy_threads **out);

/* Ends them. NULL is allowed. */
void ck_copy_threads_free(struct ck_copy_threads *helpers);

/* For one pause. Nobody wakes for some pauses after one in which helpers were mostly waited for. */
void ck_copy_threads_wake(struct ck_copy_threads *helpers);
void ck_copy_threads_sleep(struct ck_copy_threads *helpers);

typedef void ck_work(void *context, uint32_t first, uint32_t end);

/* Do work(context, first, end) for parts of [0, n), `grain` at a time, by the caller and by whoever is
 * awake. It returns when all is done; without helpers (NULL) the caller does it alone. */
void ck_copy_threads_run(struct ck_copy_threads *helpers, ck_work *work, void *context, uint32_t n,
                   uint32_t grain);

#endif
