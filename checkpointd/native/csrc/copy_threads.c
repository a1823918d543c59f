#define _GNU_SOURCE
#include "strict.h"
#include "copy_threads.h"

#include <errno.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdlib.h>

#include "clock.h"

#ifdef __x86_64__
#define relax() __builtin_ia32_pause()
#else
#define relax() ((void)0)
#endif

/* Spins before the caller yields: a chunk takes about 20 us, so the worker may be waiting for this CPU. */
#define CALLER_SPINS 256u
/* Spins before an idle worker yields: about 1 us. */
#define WORKER_SPINS 16
/* Waiting for workers is tolerated up to this time or a third of the pause, whichever is longer. Beyond a third, one
 * worker gains nothing. */
#define MAX_WAIT_NS 200000
/* Exponential backoff: after excessive waiting, 1, 2, 4, ... pauses run without workers, up to this number. Each good
 * pause halves the backoff. */
#define MAX_BACKOFF 1024u

struct ck_copy_threads {
    pthread_mutex_t lock;
    pthread_cond_t changed;
    atomic_bool awake, stop; /* become true under the lock */

    /* The number of the open job, never reused; 0: none. Threads counted in `inside` may read the fields below. Before
     * the caller changes them, it closes the job and waits until `inside` is 0. */
    atomic_uint open;
    atomic_uint inside;
    unsigned number;
    ck_work *work;
    void *context;
    uint32_t n, grain;
    atomic_uint next;

    /* Used by the caller only. */
    int64_t woken, waited; /* ns: when the workers were woken in this pause, and the time spent waiting for them */
    uint32_t backoff, next_backoff;

    uint32_t count;
    pthread_t threads[];
};

static void run_chunks(struct ck_copy_threads *pool)
{
    uint32_t first;

    while ((first = atomic_fetch_add(&pool->next, pool->grain)) < pool->n)
        pool->work(pool->context, first, pool->n - first < pool->grain ? pool->n : first + pool->grain);
}

/* Poll for a job and work on it. *last: the last job that this thread joined. */
static void join_job(struct ck_copy_threads *pool, unsigned *last)
{
    unsigned job = atomic_load(&pool->open);

    for (int i = 0; (!job || job == *last) && i < WORKER_SPINS; i++, job = atomic_load(&pool->open))
        relax();
    if (!job || job == *last) {
        sched_yield(); /* on a busy host this may be the caller's CPU */
        return;
    }
    *last = job;
    atomic_fetch_add(&pool->inside, 1);
    if (atomic_load(&pool->open) == job) /* the job may have been closed meanwhile, and the next one be half set up */
        run_chunks(pool);
    atomic_fetch_sub(&pool->inside, 1);
}

static void *run(void *argument)
{
    struct ck_copy_threads *pool = argument;
    unsigned last = 0;

    while (!atomic_load(&pool->stop)) {
        while (atomic_load(&pool->awake))
            join_job(pool, &last);
        pthread_mutex_lock(&pool->lock);
        while (!pool->awake && !pool->stop)
            pthread_cond_wait(&pool->changed, &pool->lock);
        pthread_mutex_unlock(&pool->lock);
    }
    return NULL;
}

static void broadcast(struct ck_copy_threads *pool, atomic_bool *what, bool value)
{
    pthread_mutex_lock(&pool->lock);
    atomic_store(what, value);
    pthread_cond_broadcast(&pool->changed);
    pthread_mutex_unlock(&pool->lock);
}

int ck_copy_threads_new(uint32_t count, struct ck_copy_threads **out)
{
    struct ck_copy_threads *pool = calloc(1, sizeof *pool + count * sizeof pool->threads[0]);
    sigset_t all, before;

    if (!pool)
        return -ENOMEM;
    pool->next_backoff = 1;
    pthread_mutex_init(&pool->lock, NULL);
    pthread_cond_init(&pool->changed, NULL);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    while (pool->count < count && pthread_create(&pool->threads[pool->count], NULL, run, pool) == 0)
        pthread_setname_np(pool->threads[pool->count++], "pause-copy");
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    *out = pool;
    return 0;
}

void ck_copy_threads_free(struct ck_copy_threads *pool)
{
    if (!pool)
        return;
    ck_copy_threads_sleep(pool);
    broadcast(pool, &pool->stop, true);
    for (uint32_t i = 0; i < pool->count; i++)
        pthread_join(pool->threads[i], NULL);
    pthread_cond_destroy(&pool->changed);
    pthread_mutex_destroy(&pool->lock);
    free(pool);
}

void ck_copy_threads_wake(struct ck_copy_threads *pool)
{
    if (!pool)
        return;
    if (pool->backoff) {
        pool->backoff--;
        return;
    }
    pool->woken = ck_now_ns();
    pool->waited = 0;
    broadcast(pool, &pool->awake, true);
}

void ck_copy_threads_sleep(struct ck_copy_threads *pool)
{
    if (!pool || !atomic_load(&pool->awake))
        return;
    atomic_store(&pool->awake, false);
    if (pool->next_backoff > 1)
        pool->next_backoff /= 2;
}

/* Wait for the workers inside the job. A preempted worker adds milliseconds of downtime, so back off on a busy host. */
static void wait_for_workers(struct ck_copy_threads *pool)
{
    int64_t since, now;
    uint32_t spins = 0;

    if (!atomic_load(&pool->inside))
        return;
    since = ck_now_ns();
    while (atomic_load(&pool->inside))
        if (++spins < CALLER_SPINS)
            relax();
        else
            sched_yield();
    now = ck_now_ns();
    pool->waited += now - since;
    if (pool->waited < MAX_WAIT_NS || pool->waited < (now - pool->woken) / 3)
        return;
    atomic_store(&pool->awake, false);
    pool->backoff = pool->next_backoff;
    pool->next_backoff = 2 * pool->backoff < MAX_BACKOFF ? 2 * pool->backoff : MAX_BACKOFF;
}

void ck_copy_threads_run(struct ck_copy_threads *pool, ck_work *work, void *context, uint32_t n, uint32_t grain)
{
    if (!pool || n <= grain) {
        if (n)
            work(context, 0, n);
        return;
    }
    pool->work = work;
    pool->context = context;
    pool->n = n;
    pool->grain = grain;
    atomic_store(&pool->next, 0);
    pool->number += 1u + (pool->number == UINT32_MAX); /* 0 means none */
    atomic_store(&pool->open, pool->number);
    run_chunks(pool);
    atomic_store(&pool->open, 0);
    wait_for_workers(pool);
}
