/*
 * The page that the interposer in QEMU (interposer/interposer.c) shares with the engine (light.c).
 *
 * The interposer creates it as a sealed memfd, and the engine finds that among QEMU's descriptors. With dm_restrict,
 * QEMU is unprivileged, so the engine checks each value that it reads.
 *
 * To park QEMU's main loop, the engine stores XEN_LOOP_PARK and then loads `sleeps`. To leave its sleep, the main loop
 * increments `sleeps` and then loads `request`. All four accesses are sequentially consistent. So if the engine has
 * loaded an odd number, the main loop loads XEN_LOOP_PARK before it does any work.
 */
#ifndef CHECKPOINTD_XEN_INTERPOSER_H
#define CHECKPOINTD_XEN_INTERPOSER_H

#include <limits.h>
#include <linux/futex.h>
#include <stdatomic.h>
#include <stdint.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* The memfd's name. A QEMU keeps its interposer across upgrades, so increment the number with any change of the page,
 * or of what counts as an access. An engine then does not find the page, and takes full epochs. A member can be
 * appended without that, if zero is correct for an interposer without it. */
#define XEN_INTERPOSER_NAME "checkpointd-interposer-1"
#define XEN_INTERPOSER_SIZE 4096 /* bytes */
#define XEN_DOORBELLS 32         /* two for each virtio device: a legacy and a modern one */
#define XEN_DISKS 16             /* SCSI IDs; libxl passes sda to sdp to QEMU */
#define XEN_ALL_DISKS 0xffff     /* a bit for each */
#define XEN_PARK_LIMIT 1         /* s after which a parked main loop continues, in case the engine hangs */

enum xen_loop_request {
    XEN_LOOP_RUN,
    XEN_LOOP_NOTIFY, /* wake the engine at each sleep */
    XEN_LOOP_PARK,   /* the same, and do not leave the sleep */
};

/* An access is an event by which the guest may observe or change the state of a device, other than through a virtio
 * queue. The first two kinds have the numbers of IOREQ_TYPE_PIO and IOREQ_TYPE_COPY in public/hvm/ioreq.h. */
enum xen_access_kind {
    XEN_ACCESS_PORT,
    XEN_ACCESS_MEMORY,
    XEN_ACCESS_ISA_IRQ,
    XEN_ACCESS_MONITOR, /* a reply to libxl or to another program, whose command may have changed a device */
    XEN_ACCESS_TIMEOUT, /* the main loop has continued after XEN_PARK_LIMIT */
    XEN_ACCESS_OTHER,
};

/* A range of ports or of memory. A write to it only notifies a virtio queue, so it is no access. */
struct xen_doorbell {
    uint64_t first;
    uint32_t length;
    uint32_t kind; /* XEN_ACCESS_PORT or XEN_ACCESS_MEMORY */
};

struct xen_interposer_page {
    /* Written by QEMU. */
    _Atomic uint32_t sleeps;       /* a futex; odd while the main loop sleeps, and has no deferred work */
    _Atomic uint32_t accesses;     /* their number */
    _Atomic uint32_t last_kind;    /* of the last access, for `status` only */
    _Atomic uint64_t last_address; /* its port, address or IRQ, likewise */

    /* Written by the engine. */
    _Atomic uint32_t request;      /* a futex; enum xen_loop_request. QEMU resets it after XEN_PARK_LIMIT */
    uint32_t mismatch;             /* nonzero: an audit has failed. It is stored here for later engines */
    struct xen_doorbell doorbells[XEN_DOORBELLS]; /* written only while the vCPUs are stopped; unused ones are empty */

    /* Written by QEMU: a bit for each SCSI ID at which the guest is certain to flush the write cache itself. */
    _Atomic uint16_t cached_disks;
};

static inline void xen_futex_wake(_Atomic uint32_t *word)
{
    syscall(SYS_futex, word, FUTEX_WAKE, INT_MAX, NULL, NULL, 0);
}

/* Sleep for at most `timeout` while `word` is `value`. Returns 0, or -1 with errno. */
static inline long xen_futex_wait(_Atomic uint32_t *word, uint32_t value, struct timespec timeout)
{
    return syscall(SYS_futex, word, FUTEX_WAIT, value, &timeout, NULL, 0);
}

#endif
