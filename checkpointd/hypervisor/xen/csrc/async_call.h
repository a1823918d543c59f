/*
 * A worker thread that runs one call at a time, concurrently with its owner.
 */
#ifndef CHECKPOINTD_XEN_ASYNC_CALL_H
#define CHECKPOINTD_XEN_ASYNC_CALL_H

#include <pthread.h>
#include <semaphore.h>
#include <stdbool.h>

struct xen_async {
    void (*work)(void *context);
    void *context;
    pthread_t thread;
    sem_t go, done;
    bool running, pending, stop;
};

/* Start a thread named `name` (at most 15 characters) with all signals blocked, so that Python's threads receive them.
 * Returns 0 or a negative errno. */
int xen_start_thread(pthread_t *thread, const char *name, void *(*run)(void *), void *argument);

/* Start the thread that will call work(context). Returns 0 or a negative errno. */
int xen_async_start(struct xen_async *worker, const char *name, void (*work)(void *), void *context);

/* Trigger the call without waiting. Does nothing if a call is pending. */
void xen_async_call(struct xen_async *worker);

/* Wait for the call to finish; its results may then be read. False: no call was pending. */
bool xen_async_wait(struct xen_async *worker);

/* Stop the thread, if it was started. */
void xen_async_stop(struct xen_async *worker);

#endif
