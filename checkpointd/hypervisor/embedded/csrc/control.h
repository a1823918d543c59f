/*
 * The pages that an embedded host shares with the engine attached to its guest.
 *
 * One memfd holds this struct in its first page, then three bitmaps of nr_pfns bits, each padded to full pages. Both
 * sides map all of it, so the pause sends no messages: suspend, harvest, context and closing the output are loads and
 * stores, plus two eventfds for wakeups.
 *
 * Words that both sides touch while the guest may run are accessed with __atomic builtins; everything else
 * is written by one side only, or under log_lock.
 */
#ifndef EMBEDDED_CONTROL_H
#define EMBEDDED_CONTROL_H

#include <errno.h>
#include <pthread.h>
#include <stdint.h>

#include "../../../native/csrc/event.h"
#include "../../../native/csrc/packet_ring.h"

#define CONTROL_ABI 5u
#define CONTROL_PAGE 4096u      /* bytes; the bitmaps begin after this many */
#define CONTEXT_MAX 512u        /* bytes; X86_TSC_INFO and HVM_CONTEXT take 192 of them */
#define DEVICES_MAX 64u         /* bytes; EMULATOR_CONTEXT takes 24 of them */

/* Why a guest has ended (control.ended); 0 while it exists. host.py maps these to EndReason. */
enum end_reason { END_NONE, END_POWEROFF, END_REBOOT, END_CRASH, END_DESTROYED };

struct control {
    uint32_t abi;
    uint32_t context_bytes;         /* of `context`; written by the host before it reports a suspend */
    uint64_t nr_pfns;

    /* Orders the guest's stores against the harvest: a step stores and marks while holding it, so CLEAN sees both or
     * neither. A robust mutex, so that one side survives the death of the other. */
    pthread_mutex_t log_lock;
    uint32_t log_on;                /* under log_lock */
    /* 0: the p2m has not changed since the engine's last query. Pre-copy reads this for each extent instead of taking
     * log_lock, which would stall the guest. Set before a frame changes, so an engine that maps the new frame sees
     * it. */
    uint32_t remapped;

    /* Suspend protocol. The engine writes a new ticket to `request` to suspend the guest, and 0 to resume it. The host
     * acknowledges by writing the ticket to `state`. Tickets are not reused, so a late acknowledgement of a withdrawn
     * request cannot be mistaken for that of a new one. */
    uint32_t ticket;                /* the last one issued */
    uint32_t request;
    uint32_t state;
    uint32_t paused;                /* paused by the operator, independently of any request */
    uint32_t ended;                 /* enum end_reason */

    struct ck_packet_ring_state output;

    uint64_t step;                  /* the last completed step, for status; the guest keeps its own copy in RAM */
    uint8_t context[CONTEXT_MAX];   /* the tail records of the epoch, as of `state` */
    uint32_t devices_bytes;         /* of `devices`, which is written together with `context` */
    uint8_t devices[DEVICES_MAX];
};

_Static_assert(sizeof(struct control) <= CONTROL_PAGE, "the bitmaps begin on the second page");

static inline uint64_t bitmap_words(uint64_t nr_pfns)
{
    return (nr_pfns + 63) / 64;
}

static inline uint64_t control_bitmap_bytes(uint64_t nr_pfns)
{
    return (bitmap_words(nr_pfns) * 8 + CONTROL_PAGE - 1) / CONTROL_PAGE * CONTROL_PAGE;
}

static inline uint64_t control_bytes(uint64_t nr_pfns)
{
    return CONTROL_PAGE + 3 * control_bitmap_bytes(nr_pfns);
}

static inline uint64_t *control_bitmap(struct control *c, unsigned which)
{
    return (uint64_t *)((uint8_t *)c + CONTROL_PAGE + which * control_bitmap_bytes(c->nr_pfns));
}

/* Pages written since the last CLEAN; under log_lock. */
static inline uint64_t *control_dirty(struct control *c) { return control_bitmap(c, 0); }
/* Pages whose frames have changed since the engine's last query; under log_lock. */
static inline uint64_t *control_changed(struct control *c) { return control_bitmap(c, 1); }
/* Populated pages. Written by the host under log_lock; authoritative for the engine only while the guest is
 * suspended. */
static inline uint64_t *control_populated(struct control *c) { return control_bitmap(c, 2); }

static inline void log_lock(struct control *c)
{
    /* Half-finished work is harmless. If the host died while marking, the bits are never read again. If the engine died
     * while harvesting, the next engine does not trust the old log. */
    if (pthread_mutex_lock(&c->log_lock) == EOWNERDEAD)
        pthread_mutex_consistent(&c->log_lock);
}

static inline void log_unlock(struct control *c)
{
    pthread_mutex_unlock(&c->log_lock);
}

#define LOAD(field) __atomic_load_n(&(field), __ATOMIC_SEQ_CST)
#define STORE(field, value) __atomic_store_n(&(field), (value), __ATOMIC_SEQ_CST)

/* Statistics for status. Each field is read atomically, but not the set. */
struct control_stats {
    struct ck_packet_ring_state output;
    uint64_t step, ram_pages;
    uint32_t paused, ended, log_on;
};

void control_read_stats(struct control *c, struct control_stats *stats);

#endif
