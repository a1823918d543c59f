/*
 * Light epochs: checkpoints of a virtio guest that neither stop its QEMU nor save its state
 * (docs/design/light-epochs.md).
 *
 * The *base state* is the one that QEMU has saved in the last full epoch. A light epoch parks QEMU's main loop, and
 * uses that state with the present indexes of the virtio queues. That is valid if there was no access since
 * (interposer.h), and no queue has a request. In every other case the epoch is a full one, which emulator.c takes.
 *
 * Only the thread that suspends the guest calls the functions with a `struct xen_light`, while the vCPUs are stopped.
 */
#ifndef CHECKPOINTD_XEN_LIGHT_H
#define CHECKPOINTD_XEN_LIGHT_H

#include <stdbool.h>
#include <stdint.h>

struct xen_domain; /* domain.h */
struct xen_light;

#define XEN_RECENT_EPOCHS 128 /* for the advice in `status`: two minutes of an idle guest, and seconds of a busy one */
#define XEN_DEVICE_NAME 32    /* bytes, with the terminator */
#define XEN_TRAILER_SIZE 19   /* bytes of "cached-disks=0xffff" */

/* A light epoch, or why an epoch is a full one. devices/light_epochs.py has the explanations. */
enum xen_epoch_kind {
    XEN_EPOCH_LIGHT,
    XEN_FULL_PERIODIC,
    XEN_FULL_LONG_SUSPEND,
    XEN_FULL_NO_INTERPOSER,
    XEN_FULL_MISMATCH,
    XEN_FULL_UNKNOWN_DEVICE,
    XEN_FULL_DRIVER,
    XEN_FULL_SERIAL_PORT,
    XEN_FULL_CD_DRIVE,
    XEN_FULL_MONITOR,
    XEN_FULL_OTHER_ACCESS,
    XEN_FULL_CONTROL_QUEUE,
    XEN_FULL_BUSY,
    XEN_FULL_UNRESPONSIVE,
    XEN_FULL_LONG_PAUSE,
    XEN_FULL_MEMORY_MAP,
    XEN_EPOCH_KINDS
};

/* The caller owns this, so that other threads can read it at any time. */
struct xen_light_stats {
    uint64_t epochs[XEN_EPOCH_KINDS];  /* how many there were of each kind */
    uint8_t recent[XEN_RECENT_EPOCHS]; /* the kinds of the last ones, by their number modulo the size */
    uint64_t audits, mismatches;       /* of this engine */
    bool ended;                        /* an audit has failed, possibly that of an earlier engine */
    bool flushes_each_write;           /* the interposer does, as of the last checkpoint */
    char device[XEN_DEVICE_NAME];      /* the section that was last refused, or that has failed the audit */
    uint32_t access_kind;              /* of the last XEN_FULL_OTHER_ACCESS; enum xen_access_kind */
    uint64_t access_address;
};

/* Enable light epochs for a virtio guest, before its first checkpoint. `pid`: of its QEMU. If that has no interposer,
 * the epochs are only counted. `stats` must be zeroed, and outlive the domain. Returns 0 or -ENOMEM. */
int xen_light_enable(struct xen_domain *domain, int pid, struct xen_light_stats *stats);
void xen_light_free(struct xen_light *light); /* NULL is allowed */

/* Let the QEMU with this pid continue if a dead engine has parked it. Any process may call this, for any pid. */
void xen_light_release(int pid);

/* Park QEMU for a light epoch, and return true. Waits briefly for requests in flight. False: QEMU runs, and the epoch
 * must be a full one. `responds`: QEMU is not known to hang. */
bool xen_light_park(struct xen_light *light, bool responds);

/* Return the length of the parked QEMU's state, and its address in *state. Call this after all else of the guest was
 * read. -EAGAIN: what was read may be inconsistent, so the checkpoint must be repeated as a full one. */
int64_t xen_light_state(struct xen_light *light, const uint8_t **state);

/* Write XEN_TRAILER_SIZE bytes that follow QEMU's state in a checkpoint, while QEMU is parked or stopped. They name the
 * disks that have a write cache, which QEMU does not save. qemu-checkpointd reads them, and QEMU ignores them. */
void xen_light_write_trailer(struct xen_light *light, uint8_t *trailer);

/* End a light epoch. */
void xen_light_unpark(struct xen_light *light);

/* Begin a full epoch, before QEMU gets the command to stop. Unparks QEMU. */
void xen_light_begin_full(struct xen_light *light);

/* End a full epoch, while QEMU is still stopped: audit the prediction with the `length` bytes of its state in the file
 * `fd`, and make that state the base. */
void xen_light_end_full(struct xen_light *light, int fd, uint64_t length);

#endif
