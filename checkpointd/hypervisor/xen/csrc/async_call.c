#include "strict.h"
#include "async_call.h"

#include <errno.h>
#include <signal.h>

int xen_start_thread(pthread_t *thread, const char *name, void *(*run)(void *), void *argument)
{
    sigset_t all, before;
    int rc;

    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    rc = pthread_create(thread, NULL, run, argument);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (rc == 0)
        pthread_setname_np(*thread, name);
    return -rc;
}

static void wait_for(sem_t *semaphore)
{
    while (sem_wait(semaphore) < 0 && errno == EINTR)
        ;
}

static void *run(void *argument)
{
    struct xen_async *worker = argument;

    for (;;) {
        wait_for(&worker->go);
        if (worker->stop)
            return NULL;
        worker->work(worker->context);
        sem_post(&worker->done);
    }
}

int xen_async_start(struct xen_async *worker, const char *name, void (*work)(void *), void *context)
{
    int rc;

    *worker = (struct xen_async){ .work = work, .context = context };
    sem_init(&worker->go, 0, 0);
    sem_init(&worker->done, 0, 0);
    rc = xen_start_thread(&worker->thread, name, run, worker);
    worker->running = rc == 0;
    return rc;
}

void xen_async_call(struct xen_async *worker)
{
    if (worker->pending)
        return;
    worker->pending = true;
    sem_post(&worker->go);
}

bool xen_async_wait(struct xen_async *worker)
{
    if (!worker->pending)
        return false;
    wait_for(&worker->done);
    worker->pending = false;
    return true;
}

void xen_async_stop(struct xen_async *worker)
{
    if (!worker->running)
        return;
    xen_async_wait(worker);
    worker->stop = true;
    sem_post(&worker->go);
    pthread_join(worker->thread, NULL);
    worker->running = false;
}
