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

/* A helper that is not done after so many looks may have lost its processor to us: a part takes some 20 us. */
#define LOOKS 256u
/* Looks of a helper for a job before it offers its processor to others: some 1 us. */
#define PEEKS 16
/* Waiting for helpers in a pause is accepted for so long, and beyond that for a third of the pause: with one
 * helper nothing is gained any more then. */
#define BEARABLE_NS 200000
/* After a pause that waited too long the next one does without help, then two, four and so on, up to this many.
 * The number is halved after each pause that went well. */
#define LONGEST_ALONE 1024u

struct ck_copy_threads {
    pthread_mutex_t lock;
    pthread_cond_t changed;
    atomic_bool awake, stop; /* become true under the lock */

    /* The number of the open job, 0 if there is none; no number comes twice. Threads that are inside may read
     * the fields below. The caller changes these only when nobody is inside: it closes the job first, and then
     * waits for the last thread to leave. */
    atomic_uint open;
    atomic_uint inside;
    unsigned number;
    ck_work *work;
    void *context;
    uint32_t n, grain;
    atomic_uint next;

    /* Only the caller uses these: */
    int64_t woken, waited; /* when the helpers were woken in this pause, and how long they were waited for; ns */
    uint32_t alone, next_alone;

    uint32_t count;
    pthread_t threads[];
};

static void take_parts(struct ck_copy_threads *h)
{
    uint32_t first;

    while ((first = atomic_fetch_add(&h->next, h->grain)) < h->n)
        h->work(h->context, first, h->n - first < h->grain ? h->n : first + h->grain);
}

/* Look for a job, and help with it. *last: the last job that this thread has helped with. */
static void help(struct ck_copy_threads *h, unsigned *last)
{
    unsigned job = atomic_load(&h->open);

    for (int i = 0; (!job || job == *last) && i < PEEKS; i++, job = atomic_load(&h->open))
        relax();
    if (!job || job == *last) {
        sched_yield(); /* on a busy machine this may be the caller's processor */
        return;
    }
    *last = job;
    atomic_fetch_add(&h->inside, 1);
    if (atomic_load(&h->open) == job) /* the job may have been closed meanwhile, and another one be in the making */
        take_parts(h);
    atomic_fetch_sub(&h->inside, 1);
}

static void *run(void *argument)
{
    struct ck_copy_threads *h = argument;
    unsigned last = 0;

    while (!atomic_load(&h->stop)) {
        while (atomic_load(&h->awake))
            help(h, &last);
        pthread_mutex_lock(&h->lock);
        while (!h->awake && !h->stop)
            pthread_cond_wait(&h->changed, &h->lock);
        pthread_mutex_unlock(&h->lock);
    }
    return NULL;
}

static void tell(struct ck_copy_threads *h, atomic_bool *what, bool value)
{
    pthread_mutex_lock(&h->lock);
    atomic_store(what, value);
    pthread_cond_broadcast(&h->changed);
    pthread_mutex_unlock(&h->lock);
}

int ck_copy_threads_new(uint32_t count, struct ck_copy_threads **out)
{
    struct ck_copy_threads *h = calloc(1, sizeof *h + count * sizeof h->threads[0]);
    sigset_t all, before;

    if (!h)
        return -ENOMEM;
    h->next_alone = 1;
    pthread_mutex_init(&h->lock, NULL);
    pthread_cond_init(&h->changed, NULL);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    while (h->count < count && pthread_create(&h->threads[h->count], NULL, run, h) == 0)
        pthread_setname_np(h->threads[h->count++], "pause-helper");
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    *out = h;
    return 0;
}

void ck_copy_threads_free(struct ck_copy_threads *h)
{
    if (!h)
        return;
    ck_copy_threads_sleep(h);
    tell(h, &h->stop, true);
    for (uint32_t i = 0; i < h->count; i++)
        pthread_join(h->threads[i], NULL);
    pthread_cond_destroy(&h->changed);
    pthread_mutex_destroy(&h->lock);
    free(h);
}

void ck_copy_threads_wake(struct ck_copy_threads *h)
{
    if (!h)
        return;
    if (h->alone) {
        h->alone--;
        return;
    }
    h->woken = ck_now_ns();
    h->waited = 0;
    tell(h, &h->awake, true);
}

void ck_copy_threads_sleep(struct ck_copy_threads *h)
{
    if (!h || !atomic_load(&h->awake))
        return;
    atomic_store(&h->awake, false);
    if (h->next_alone > 1)
        h->next_alone /= 2;
}

/* Wait for the helpers that are inside. One that has lost its processor comes back after milliseconds, while the
 * guest stands still. On such a busy machine the next pauses are done alone. */
static void see_out(struct ck_copy_threads *h)
{
    int64_t since, now;
    uint32_t looks = 0;

    if (!atomic_load(&h->inside))
        return;
    since = ck_now_ns();
    while (atomic_load(&h->inside))
        if (++looks < LOOKS)
            relax();
        else
            sched_yield();
    now = ck_now_ns();
    h->waited += now - since;
    if (h->waited < BEARABLE_NS || h->waited < (now - h->woken) / 3)
        return;
    atomic_store(&h->awake, false);
    h->alone = h->next_alone;
    h->next_alone = 2 * h->alone < LONGEST_ALONE ? 2 * h->alone : LONGEST_ALONE;
}

void ck_copy_threads_run(struct ck_copy_threads *h, ck_work *work, void *context, uint32_t n, uint32_t grain)
{
    if (!h || n <= grain) {
        if (n)
            work(context, 0, n);
        return;
    }
    h->work = work;
    h->context = context;
    h->n = n;
    h->grain = grain;
    atomic_store(&h->next, 0);
    h->number += 1u + (h->number == UINT32_MAX); /* 0 means none */
    atomic_store(&h->open, h->number);
    take_parts(h);
    atomic_store(&h->open, 0);
    see_out(h);
}
