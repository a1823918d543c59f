/*
 * The output port, C half: how the pause ends an epoch for what leaves the guest's host, such as packets
 * and writes to disks. The Python half is checkpointd/net/base.py.
 *
 * The pause closes each output of its list, in order, once all of the epoch's memory is staged and while the
 * guest is still suspended. What the guest sends before belongs to this epoch, what it sends later to the next.
 *
 * If one output fails to close, the pause fails: the guest runs on, and its dirty pages come with the next
 * epoch. The outputs closed before that one stay closed, and nobody undoes them. No ack ever names their
 * numbers, but the next number covers them.
 */
#ifndef CHECKPOINTD_OUTPUT_H
#define CHECKPOINTD_OUTPUT_H

#include <stdint.h>

#define CK_OUTPUTS_MAX 8u /* in the list of one pause */

struct ck_output {
    void *self; /* given back as the first argument */

    /* End the open epoch and begin the next one. *closed is the number of the epoch that has ended. Each output
     * counts its own epochs, upwards and across engines, and a number stands for everything up to it. (An epoch
     * number of the engine would not do: after a pause that failed the engine uses it again.)
     *
     * Returns 0, or a negative errno if nothing was closed. Called by the thread that pauses; must not wait,
     * allocate or log, for the guest stands still. */
    int (*close)(void *self, uint64_t *closed);
};

#endif
