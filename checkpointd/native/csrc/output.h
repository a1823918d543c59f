/*
 * The C half of the output interface: how the pause closes an epoch for a guest's external effects, such as packets and
 * disk writes. The Python half is net/base.py.
 *
 * The pause closes its outputs in order, after all memory is staged and while the guest is still suspended. Earlier
 * output belongs to this epoch, later output to the next. A disk epoch closes them while the guest runs.
 *
 * If an output fails to close, the pause fails: the guest resumes, and its dirty pages go into the next epoch. Outputs
 * that were already closed are not rolled back. Their numbers are never acknowledged, but the next number covers them.
 */
#ifndef CHECKPOINTD_OUTPUT_H
#define CHECKPOINTD_OUTPUT_H

#include <stdint.h>

#define CK_OUTPUTS_MAX 8u /* per pause */

struct ck_output {
    void *self; /* passed as the first argument */

    /* Close the open epoch, store its number in *closed, and open the next one. Each output numbers its own epochs. The
     * numbers are cumulative and keep increasing across restarts of the primary. (The primary's epoch number is not
     * suitable, because it is reused after a failed pause.)
     *
     * Returns 0, or a negative errno if nothing was closed. Called during the pause: must not block, allocate or
     * log. */
    int (*close)(void *self, uint64_t *closed);
};

#endif
