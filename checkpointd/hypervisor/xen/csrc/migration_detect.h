/*
 * Finds out in a pause whether libxl saves or migrates a domain.
 *
 * libxl does that by a process of its own, "libxl-save-helper --save-domain STREAM BACK-CHANNEL DOMID ...", which lives
 * from before the guest is stopped until all of it has left. (toolstack/migration_detect.py looks for it, too.) To read all of
 * /proc takes milliseconds, so each look is only for processes that are new.
 */
#ifndef CHECKPOINTD_XEN_SAVERS_H
#define CHECKPOINTD_XEN_SAVERS_H

#include <stdbool.h>
#include <stdint.h>

struct xen_savers {
    long last, before; /* the kernel's last process ID at the latest look, and at the one before. 0: there was none */
};

bool xen_savers_look(struct xen_savers *savers, uint32_t domid);

#endif
