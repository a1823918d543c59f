/*
 * Failpoints in C. util/failpoints.py parses the rules. Without rules, a failpoint costs one comparison. Each failpoint
 * is reached by one thread only, so rules need no lock.
 */
#ifndef EMBEDDED_FAILPOINTS_H
#define EMBEDDED_FAILPOINTS_H

#include <stdint.h>

/* The engine's failpoints follow the order of struct ck_hypervisor. The host's come after them. */
enum fault_point {
    FAULT_SUSPEND, FAULT_RESUME, FAULT_HARVEST, FAULT_P2M_CHANGES, FAULT_TYPES, FAULT_MAP, FAULT_UNMAP,
    FAULT_CONTEXT, FAULT_DEVICES, FAULT_OUTPUT_CLOSE,
    FAULT_HOST_STEP, FAULT_HOST_INPUT_LOGGED, FAULT_HOST_SUSPENDED, FAULT_HOST_RELEASE,
    FAULT_DISK_STAMP, FAULT_DISK_RECORDED, FAULT_DISK_WRITTEN, FAULT_DISK_DONE, FAULT_DISK_COPY,
};

enum fault_action { FAULT_KILL = 1, FAULT_STOP, FAULT_FAIL };

#define FAULT_ACTIONS 4     /* per rule */
#define FAULT_RULES 32      /* per process */

struct fault_rule {
    uint32_t point;         /* enum fault_point */
    uint32_t at;            /* triggers on this hit, counted from 1 */
    uint32_t again;         /* and on every later hit */
    uint32_t passed;
    uint32_t nr_actions;
    uint32_t action[FAULT_ACTIONS];
    int32_t pid[FAULT_ACTIONS];     /* the process to kill or stop */
};

struct fault_rules {
    uint32_t nr;
    struct fault_rule rule[FAULT_RULES];
};

/* -ENOSPC if there are FAULT_RULES rules already. */
int fault_add(struct fault_rules *rules, const struct fault_rule *rule);

/* Hit a failpoint. Returns 0, or -EIO if a rule's action is `fail`. */
int fault_pass(struct fault_rules *rules, enum fault_point point);

#endif
