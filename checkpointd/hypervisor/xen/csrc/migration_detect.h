/*
 * Detects during a checkpoint whether libxl is saving or migrating a domain.
 *
 * libxl runs "libxl-save-helper --save-domain STREAM BACK-CHANNEL DOMID ..." from before the guest is suspended until
 * all of its state is sent (see also core/migration_detect.py). Reading all of /proc takes milliseconds, so each
 * scan checks only new processes.
 */
#ifndef CHECKPOINTD_XEN_MIGRATION_DETECT_H
#define CHECKPOINTD_XEN_MIGRATION_DETECT_H

#include <stdbool.h>
#include <stdint.h>

struct xen_save_scan {
    long last, before; /* the kernel's last PID at the latest scan and at the previous one; 0: no scan */
};

bool xen_save_running(struct xen_save_scan *save_scan, uint32_t domid);

#endif
