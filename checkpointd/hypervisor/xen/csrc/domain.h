/*
 * The state of one attached Xen domain, shared by the functions of its table.
 *
 * All memory and handles are allocated at attach; the table functions allocate nothing. (libxenctrl may allocate inside
 * a call, and caches single-page buffers between calls.)
 */
#ifndef CHECKPOINTD_XEN_DOMAIN_H
#define CHECKPOINTD_XEN_DOMAIN_H

#include "async_call.h"
#include "hvm_context.h"
#include "hypervisor.h"
#include "libs.h"
#include "migration_detect.h"

struct xen_emulator;     /* emulator.c */
struct xen_light;        /* light.c */
struct xen_p2m;          /* p2m.c */
struct xen_invalidation; /* invalidation.c */

#define XEN_PARAMS 16 /* maximum entries in HVM_PARAMS (context.c) */
#define XEN_CANARIES 1024u /* maximum canary candidates (dirty_log.c) */

struct xen_domain {
    struct ck_hypervisor table;
    struct xen_libs *libs;
    struct xen_store *store; /* the xenstore connection of the checkpoint code, with its watches */
    uint32_t domid;
    uint64_t nr_pfns;

    /* suspend.c */
    char shutdown_path[64]; /* /local/domain/DOMID/control/shutdown */
    bool suspended;         /* suspended by this engine, until resume() */
    bool checkpoint_starts; /* suspend() was called since the last p2m_changes() */
    bool late;              /* the guest, or Xen, accepted a request but did not suspend in time; it may still do so */
    bool stops_late;        /* the guest is suspended, but suspend() has returned before its device model stopped */
    bool forced;            /* the suspend is done by Xen, without a request to the guest */
    bool foreign;           /* another process (xl save, xl migrate) is suspending this domain: do not touch it */
    uint64_t writes;        /* writes to control/shutdown by any writer since this engine's last request, inclusive */
    struct xen_async reader;/* reads that node into `word` and `word_rc` while the guest is suspended */
    char word[32];
    int word_rc;
    uint64_t *pending_ns, own_pending_ns; /* see xen_domain_set_marker() */
    const uint64_t *writes_wait; /* see xen_domain_watch_writes() */
    struct xen_registers registers;
    struct xen_save_scan save_scan; /* for a guest with a device model */

    /* dirty_log.c */
    struct xen_buffer log;  /* hypercall-safe: one bit a pfn */
    bool log_on;            /* enabled by this engine */
    uint64_t *canaries;     /* pfns that had memory when the log was enabled */
    uint32_t nr_canaries, next_canary;
    uint64_t *expected;     /* like `log`: its last reading, or the canaries if it was cleaned since */
    uint64_t requests;      /* xen_p2m_requests() at that time */
    bool must_clean;        /* the log has no canary, or does not cover added pages (p2m.h) */
    uint64_t thefts;        /* nonzero once another process has cleaned or disabled the log */
    uint64_t suspicions;    /* how often an expected page was missing, which ballooning could also explain */
    uint64_t resolved;      /* how many of those cases have been investigated */
    uint8_t *viridian_context; /* a buffer for HVM_CONTEXT; NULL: the guest has no Viridian enlightenments */
    uint64_t viridian_pfns[XEN_VIRIDIAN_PAGES]; /* its Viridian pages at the last final harvest */
    uint32_t nr_viridian_pfns;

    /* context.c */
    uint32_t context_bytes; /* size of HVM_CONTEXT for the maximum number of vCPUs */
    uint64_t params[XEN_PARAMS]; /* the values of saved_params */

    struct xen_emulator *emulator; /* NULL: the guest has no device model */
    struct xen_light *light;       /* NULL: it is no virtio guest */
    struct xen_p2m *p2m;           /* NULL: its changes are not monitored, and nothing is mapped */
    uint64_t p2m_generation; /* how often p2m_changes() has reported a change */
    bool grown;             /* the guest's p2m has grown beyond nr_pfns; the new pfns are not tracked */
    struct xen_invalidation *invalidation;
};


/* Attach to `domid`: set up memory, watches and the table, and connect to the guest's device model, if any, by its
 * socket in the directory `emulators`. Changes nothing in the hypervisor. Returns 0 or a negative errno. -ERANGE: the
 * p2m, whose size the guest controls, has more than `max_pfns` frames; nothing was allocated for it.
 *
 * With `max_pfns` 0, the guest may be of any type, but must never be suspended, mapped or logged. */
int xen_domain_new(struct xen_libs *libs, uint32_t domid, uint64_t max_pfns, const char *emulators,
                   struct xen_domain **out);

/* Free memory and handles. The caller must first undo its changes in the hypervisor. NULL is allowed. */
void xen_domain_free(struct xen_domain *domain);

struct ck_hypervisor *xen_domain_table(struct xen_domain *domain);

/* The size of the guest's p2m at attach, holes included. */
uint64_t xen_domain_nr_pfns(const struct xen_domain *domain);

/* Maintain *pending_ns for cleanup after a crash: how long the guest may take to serve the pending suspend request, or
 * 0. It is set before the request is made, and cleared when the guest has been resumed or can no longer act on it. If
 * it is nonzero now, a dead engine's request is pending, and this engine resumes the guest. */
void xen_domain_set_marker(struct xen_domain *domain, uint64_t *pending_ns);

/* While *writes_wait is nonzero, the guest's disk writes wait for the thread that suspends it. A task that waits for a
 * write cannot be frozen, and a device model cannot stop. So a slow suspend then returns -EINPROGRESS before its
 * timeout. NULL: there are no disks. */
void xen_domain_watch_writes(struct xen_domain *domain, const uint64_t *writes_wait);

/* Status that other threads may read. */
struct xen_status { uint64_t thefts; bool suspended, late, foreign, grown, emulator_lost; uint64_t suspicions; };
void xen_domain_status(const struct xen_domain *domain, struct xen_status *status);

/* Table functions other than those of the p2m; see hypervisor.h. */
int xen_suspend(void *domain, int64_t timeout_ns);       /* suspend.c */
int xen_suspend_briefly(void *domain, int64_t timeout_ns);
int xen_resume_own(void *domain);
int xen_harvest(void *domain, struct ck_bitmap *bitmap, int flags); /* dirty_log.c */
int64_t xen_context(void *domain, uint8_t *buffer, uint64_t capacity);       /* context.c */
int64_t xen_devices(void *domain, uint8_t *buffer, uint64_t capacity);       /* emulator.c */

/* The p2m (p2m.c, invalidation.c). */
int64_t xen_p2m_changes(void *domain, struct ck_bitmap *bitmap);
int xen_types(void *domain, uint64_t *pfns, uint32_t count);
int xen_map(void *domain, uint64_t first_pfn, uint32_t count, void **base);
int xen_unmap(void *domain, void *base, uint32_t count);

/* suspend.c: set up the xenstore watches and the reader thread. Returns 0 or a negative errno. */
int xen_suspend_prepare(struct xen_domain *domain);
void xen_suspend_end(struct xen_domain *domain);

/* The state of an acknowledged request for which suspend() no longer waits. For the epoch loop's thread. */
#define XEN_SUSPEND_NONE     0 /* there is none, or the guest has refused it */
#define XEN_SUSPEND_PENDING  1
#define XEN_SUSPEND_COMPLETE 2
int xen_suspend_state(struct xen_domain *domain);

/* refusal.c: has the running guest dropped the request that it acknowledged last? False if that is unknown. */
bool xen_has_refused(const struct xen_domain *domain);

/* Drain the fired watches. The epoch loop's thread must also call this between checkpoints: every suspend of any guest
 * fires a watch, and libxenstore queues them without limit. */
void xen_drain_watches(struct xen_domain *domain);

/* Has another process suspended the guest to read its memory, or requested that while this engine had it suspended? If
 * so, the guest is left alone, and the status shows `foreign`. */
bool xen_foreign_suspend(struct xen_domain *domain);

/* Was `pfn` dirty when the log was read last? */
static inline bool xen_log_has(const struct xen_domain *domain, uint64_t pfn)
{
    return ((const uint64_t *)domain->log.memory)[pfn / 64] >> pfn % 64 & 1;
}

/* dirty_log.c: enable the log, with all pages clean. -EINVAL: it is already enabled, by any process. */
int xen_log_start(struct xen_domain *domain);

/* Disable this engine's log. Fails as xen_log_check() does, and the log then stays enabled. */
int xen_log_stop(struct xen_domain *domain);

/* Check that no other process has used the log, without clearing it. For the epoch loop's thread. Returns 0; -ESTALE,
 * and counts a theft; or an error as harvest() does. */
int xen_log_check(struct xen_domain *domain);

/* Mark this many suspicions (see xen_status) as resolved: the caller has found no other reader of the log. */
void xen_log_resolve(struct xen_domain *domain, uint64_t suspicions);

/* context.c: read what a checkpoint needs in advance. */
int xen_context_prepare(struct xen_domain *domain);

/* A parameter that only libxl sets, by its number in public/hvm/params.h; 0: the domain has none. */
#define XEN_STORE_PFN   1
#define XEN_VIRIDIAN    9
#define XEN_CONSOLE_PFN 17
uint64_t xen_domain_param(const struct xen_domain *domain, uint32_t index);

/* The records that start the stream: image header, domain header (of Xen `major`.`minor`), both CPU
 * policies, STATIC_DATA_END. Returns the bytes written, -ENOSPC, or another negative errno. */
int64_t xen_static_records(struct xen_domain *domain, uint32_t major, uint32_t minor,
                           uint8_t *buffer, uint64_t capacity);

#endif
