/*
 * Shared declarations of a fake Xen with one guest, which implements the functions of Xen's libraries.
 *
 *   guest.c    the guest's lifecycle, and its reaction to suspend requests
 *   control.c  libxenctrl and libxenguest: domain state and stream records
 *   log.c      the dirty log: libxenctrl, and the libxendevicemodel call that marks pages
 *   memory.c   libxenforeignmemory and page types, with frames that mappings pin
 *   ioreq.c    libxendevicemodel and libxenevtchn: the ioreq server, and the vCPUs that block on it
 *   store.c    libxenstore
 *   rollback.c the calls that only a rollback makes
 *
 * A test either loads the fake by name as the backend does (dom0.py), or links it with parts of the backend (pause.c,
 * p2m.c). Each library has one guest, so handles carry no information. Nothing blocks except a vCPU that waits for its
 * reply, so tests are deterministic.
 */
#ifndef FAKE_XEN_H
#define FAKE_XEN_H

#include "libs.h"

#include <errno.h>
#include <pthread.h>

#include "hypervisor.h"

#include "guest.h"

/* Stubs have unused parameters. Disable the warning here and not on the command line, to keep it for the backend. */
#pragma GCC diagnostic ignored "-Wunused-parameter"

#define PAGE CK_PAGE_SIZE
#define SHUTDOWN_NODE "/local/domain/4/control/shutdown" /* of DOMID */

/* Each library function as the backend declares it, so that a fake with other arguments does not compile. They
 * are weak, because ../xen_host/domains.c replaces some. */
#define XEN_PROTOTYPE(library, result, name, arguments) __attribute__((weak)) result name arguments;
XEN_FUNCTIONS(XEN_PROTOTYPE)

/* `struct xen_libs libs = { XEN_FUNCTIONS(XEN_ENTRY) }`: for a backend that is linked with the fake. */
#define XEN_ENTRY(library, result, name, arguments) .name = name,

/* Guards xenstore and the guest's state, which another thread reads while the guest is stopped. Recursive. */
extern pthread_mutex_t fake_lock;
#define LOCKED \
    __attribute__((cleanup(fake_unlock))) pthread_mutex_t *held = &fake_lock; \
    pthread_mutex_lock(held)

static inline void fake_unlock(pthread_mutex_t **held)
{
    pthread_mutex_unlock(*held);
}

static inline int set_errno(int error)
{
    errno = error;
    return -1;
}

/* The value of every library handle. */
#define HANDLE ((void *)&guest)

/* Called after each such call, before the engine's next one, to let the guest act; NULL: nothing happens. */
extern void (*fake_meanwhile)(enum call call);

/* Registers of a vcpu in a hypercall. */
extern struct registers { uint64_t rdi, rsi, cr3, cr4; uint32_t cs; } fake_registers;

/* guest.c: act on the value of control/shutdown. */
void fake_react(void);

/* memory.c */
void fake_memory_reset(uint64_t nr_frames);
bool fake_has_page(uint64_t pfn);
/* Remove the page from the p2m, and return its frame, which stays charged until released. -1: unpopulated. */
int64_t fake_page_out(uint64_t pfn);
void fake_release_frame(int64_t frame);

/* log.c: a page was added. */
void fake_log_new_page(uint64_t pfn);

/* ioreq.c: a vCPU sends a request and waits. Returns whether it is unblocked. */
bool fake_ask_and_wait(int vcpu);
void fake_ioreq_reset(void);

/* store.c: remove all nodes without firing watches. */
void fake_store_reset(void);

#endif
