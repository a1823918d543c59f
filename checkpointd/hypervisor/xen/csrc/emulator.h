/*
 * The device model of an HVM guest: the QEMU that emulates its disks, NICs and display.
 *
 * A checkpoint stops the device model after the guest, saves its state, and continues it before the guest. The order
 * matters. A vCPU that waits for the device model delays the guest's suspend. While the device model is stopped, a
 * running guest reads all ones from its I/O ports, and its writes are lost.
 *
 * A light epoch (light.h) parks the device model instead, and uses no command.
 *
 * The device model is a separate process, so it saves its state while the engine copies memory. It writes to a memfd,
 * whose descriptor is passed once.
 *
 * The device model's writes to guest memory enter Xen's dirty log only while its own log is enabled. That log is never
 * disabled: QEMU aborts, and the guest is lost, if it is disabled twice, e.g. by a concurrent `xl save`. Leaving it
 * enabled costs only a hypercall per write.
 */
#ifndef CHECKPOINTD_XEN_EMULATOR_H
#define CHECKPOINTD_XEN_EMULATOR_H

#include <stdbool.h>
#include <stdint.h>

#include "libs.h"
#include "qmp.h"

struct xen_domain; /* domain.h */

/* Connect to the device model of a guest that has one, by its socket in `directory`. 0, also for a guest without a
 * device model, or a negative errno. */
int xen_emulator_connect(struct xen_domain *domain, const char *directory);
void xen_emulator_close(struct xen_domain *domain);

/* Enable the device model's log, before the first page is copied. It does no harm that Xen's log is enabled later.
 * Returns 0, also for a guest without a device model, or a negative errno. */
int xen_emulator_start_log(struct xen_domain *domain);

/* Run `command`, and store its JSON reply, truncated to `size` bytes. Returns 1, 0 for a guest without a device model,
 * or a negative errno. Use this only before the first checkpoint. */
int xen_emulator_query(struct xen_domain *domain, const char *command, char *answer, uint32_t size);

/* The steps of a checkpoint, with xen_devices() (domain.h) between them. Each returns 0 or a negative errno, and does
 * nothing for a guest without a device model.
 *
 * QEMU stops only after it has completed and flushed all disk writes. If that lasts beyond `deadline`,
 * xen_emulator_stop() returns -EINPROGRESS. Repeat the call until it has another result, before any other step. */
int xen_emulator_stop(struct xen_domain *domain, int64_t deadline);
int xen_emulator_run(struct xen_domain *domain);

/* Try to take a light epoch, instead of xen_emulator_stop(). False: that must follow. */
bool xen_emulator_park(struct xen_domain *domain);

/* Has the device model died or hung, or its connection broken? Then no checkpoint is possible until the next attach. */
bool xen_emulator_is_lost(const struct xen_domain *domain);

/* Continue the device model of `domid` after its engine has died. Start with a `qmp` whose descriptor is -1. Returns 0,
 * also if there is no device model, or -ETIMEDOUT after `timeout_ns`: call again with the same `qmp` to continue.
 * -ESHUTDOWN: the guest has powered off, and its domain is shut down. */
int xen_emulator_release(struct xen_libs *libs, uint32_t domid, const char *directory, struct xen_qmp *qmp,
                         int64_t timeout_ns);

#endif
