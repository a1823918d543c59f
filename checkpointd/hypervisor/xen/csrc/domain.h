/*
 * One Xen domain that this engine is attached to: what the functions of its table share.
 *
 * Memory and handles are made at attach, and the functions of the table allocate nothing. (Libxenctrl may allocate
 * inside a call; it keeps buffers of one page from call to call.)
 */
#ifndef CHECKPOINTD_XEN_DOMAIN_H
#define CHECKPOINTD_XEN_DOMAIN_H

#include "async_call.h"
#include "hypervisor.h"
#include "libs.h"
#include "migration_detect.h"

struct xen_emulator;     /* emulator.c */
struct xen_p2m;          /* p2m.c */
struct xen_invalidation; /* invalidation.c */

#define XEN_PARAMS 16 /* of HVM_PARAMS, at most (context.c) */
#define XEN_CANARIES 1024u /* pages that may be marked in the dirty log, at most (dirty_log.c) */
#define XEN_CANARIES_OUT 4u /* at a time: the guest may write to one of them, and hardly to all */

struct xen_domain {
    struct ck_hypervisor table;
    struct xen_libs *libs;
    struct xen_store *store; /* the pause's own connection, with its watches */
    uint32_t domid;
    uint64_t nr_pfns;

    /* suspend.c */
    char shutdown_path[64]; /* /local/domain/DOMID/control/shutdown */
    bool suspended;         /* we have suspended the guest, and resume() lets it go on */
    bool late;              /* the guest took a request and did not obey in time: it may stop for that later */
    bool forced;            /* Xen has to stop the guest, or has stopped it: the guest was not asked */
    bool foreign;           /* somebody else suspends this domain (xl save, xl migrate): leave it alone */
    uint64_t writes;        /* how often control/shutdown was written to, by anybody, from our last request on */
    struct xen_aside look;  /* reads that node while the guest stands still, into `word` and `word_rc` */
    char word[32];
    int word_rc;
    uint64_t *asked_ns, own_asked_ns; /* see xen_domain_keep() */
    struct xen_registers registers;
    struct xen_savers savers; /* for a guest with a device model */

    /* dirty_log.c */
    struct xen_buffer log;  /* hypercall-safe: one bit a pfn */
    bool log_on;            /* we have begun the log */
    uint64_t *canaries;     /* pfns that had memory when the log was enabled */
    uint32_t nr_canaries, next_canary;
    uint64_t out[XEN_CANARIES_OUT]; /* canaries that were marked dirty after the last CLEAN */
    uint32_t nr_out;
    uint64_t requests;      /* what xen_p2m_requests() said then */
    uint64_t thefts;        /* how often somebody else has cleaned or ended the log */
    uint64_t doubts;        /* how often that may have happened, or the guest has only given pages back */
    uint64_t settled;       /* how many of these doubts somebody has looked into */

    /* context.c */
    uint32_t context_bytes; /* of HVM_CONTEXT, for all vcpus there may be */
    uint32_t nr_params;
    struct xen_param { uint64_t index, value; } params[XEN_PARAMS]; /* parameters that are not 0 */

    struct xen_emulator *emulator; /* NULL: the guest has no device model */
    struct xen_p2m *p2m;
    bool grown;             /* the guest's p2m has grown beyond nr_pfns, and nobody looks there */
    struct xen_invalidation *invalidation;
};


/* Attach to `domid`: memory, watches, the table, and the guest's device model if it has one, by its socket in the directory
 * `emulators`. 0 or a negative errno. Changes nothing in the hypervisor. -ERANGE: the p2m, whose size the guest
 * controls, has more than `max_pfns` frames; nothing was allocated for it. */
int xen_domain_new(struct xen_libs *libs, uint32_t domid, uint64_t max_pfns, const char *emulators,
                   struct xen_domain **out);

/* Free memory and handles. The caller has undone before what was done in the hypervisor. NULL is allowed. */
void xen_domain_free(struct xen_domain *domain);

struct ck_hypervisor *xen_domain_table(struct xen_domain *domain);

/* The size of the guest's p2m at attach, holes included. */
uint64_t xen_domain_nr_pfns(const struct xen_domain *domain);

/* Keep *asked_ns up to date, for whoever finds this engine dead: the time within which the guest should stop for a
 * request of ours to suspend, and 0 if there is none. It is set before the guest is asked, and cleared once the guest
 * was resumed or can no longer obey. If it is not 0 now, a dead engine has asked, and this engine resumes the guest. */
void xen_domain_keep(struct xen_domain *domain, uint64_t *asked_ns);

/* What other threads may ask about the domain. */
struct xen_signs { uint64_t thefts; bool suspended, late, foreign, grown, modelless; uint64_t doubts; };
void xen_domain_signs(const struct xen_domain *domain, struct xen_signs *signs);

/* Functions of the table that are not of the p2m; see hypervisor.h. */
int xen_suspend(void *domain, int64_t timeout_ns);       /* suspend.c */
int xen_resume_ours(void *domain);
int xen_harvest(void *domain, struct ck_bitmap *bitmap, int mode); /* dirty_log.c */
int64_t xen_context(void *domain, uint8_t *buffer, uint64_t capacity);       /* context.c */
int64_t xen_devices(void *domain, uint8_t *buffer, uint64_t capacity);       /* emulator.c */

/* The p2m (p2m.c, invalidation.c). */
int64_t xen_p2m_changes(void *domain, struct ck_bitmap *bitmap);
int xen_types(void *domain, uint64_t *pfns, uint32_t count);
int xen_map(void *domain, uint64_t first_pfn, uint32_t count, void **base);
int xen_unmap(void *domain, void *base, uint32_t count);

/* suspend.c: watches of the pause, and a thread beside it. 0 or a negative errno. */
int xen_suspend_prepare(struct xen_domain *domain);
void xen_suspend_end(struct xen_domain *domain);

/* Read the watches that have fired. The epoch loop's thread calls it, also while no epoch is taken: each suspend of any
 * guest fires a watch, and libxenstore keeps them all until somebody reads them. */
void xen_look_at_watches(struct xen_domain *domain);

/* Has somebody else suspended the guest, and reads its memory now? Then we leave it alone, and signs() shows
 * `foreign`. */
bool xen_stands_for_others(struct xen_domain *domain);

/* Was `pfn` dirty when the log was read last? */
static inline bool xen_log_has(const struct xen_domain *domain, uint64_t pfn)
{
    return ((const uint64_t *)domain->log.memory)[pfn / 64] >> pfn % 64 & 1;
}

/* dirty_log.c: begin the log, all clean. -EINVAL: it is on already, whoever began it. */
int xen_log_begin(struct xen_domain *domain);

/* Is the log still as we left it? Takes nothing out of it; for the epoch loop's thread. Returns 0; -ESTALE, and
 * counts a theft, if somebody else had it; or an error as harvest() does. */
int xen_log_check(struct xen_domain *domain);

/* Settle so many doubts (see xen_signs): somebody has looked, and nobody else reads the log. */
void xen_log_is_ours(struct xen_domain *domain, uint64_t doubts);

/* context.c: what the pause needs to know beforehand. */
int xen_context_prepare(struct xen_domain *domain);

/* A parameter of the domain as it was at attach, by its number in public/hvm/params.h; 0: it has none. */
#define XEN_STORE_PFN   1
#define XEN_CONSOLE_PFN 17
uint64_t xen_domain_param(const struct xen_domain *domain, uint32_t index);

/* The records that begin the stream, whole: image header, domain header (of Xen `major`.`minor`), both CPU
 * policies, STATIC_DATA_END. Returns the bytes written, -ENOSPC, or another negative errno. */
int64_t xen_static_records(struct xen_domain *domain, uint32_t major, uint32_t minor,
                           uint8_t *buffer, uint64_t capacity);

#endif
