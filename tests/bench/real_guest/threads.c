/* A server with a pool of idle threads. It replies to each line of its input with the number of requests so far. */
#include <pthread.h>
#include <stdio.h>
#include <sys/epoll.h>

#define THREADS 1000
#define STACK 65536 /* bytes; the threads only wait */

static void *idle(void *epoll) {
    struct epoll_event event;
    for (;;) epoll_wait(*(int *)epoll, &event, 1, -1); /* each suspend interrupts it */
    return NULL;
}

int main(void) {
    static int epoll;
    pthread_attr_t attributes;
    pthread_t thread;
    if ((epoll = epoll_create1(0)) < 0) return 1;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, STACK);
    for (int i = 0; i < THREADS; i++)
        if (pthread_create(&thread, &attributes, idle, &epoll)) return 1;
    for (int requests = 1; getchar() != EOF; requests++) {
        printf("%d\n", requests);
        fflush(stdout);
    }
    return 0;
}
