/*
 * Series of disk writes (struct ck_write): the primary merges those of one part, and the secondary validates them.
 */
#ifndef CHECKPOINTD_WRITE_RECORDS_H
#define CHECKPOINTD_WRITE_RECORDS_H

#include <stdint.h>

#include "write_log.h"

/* Remove the data that a later record of these runs overwrites, in place. A run can only shrink, possibly to 0 bytes.
 *
 * Records keep their order, and each byte keeps its last write. So all runs together have the same effect as before,
 * but a prefix of them does not: they must be applied atomically. Nothing changes if there is no memory for the merge,
 * or if a write is not aligned to sectors. Takes O(n log n) time for n records, however they overlap. */
void ck_write_records_merge(struct ck_run *runs, uint32_t nr_runs);

/* Validate `length` bytes of untrusted records for disks of these sizes. Returns NULL, or the fault of the first
 * invalid record as a predicate ("is truncated"). `record` then has its header, padded with zeros. */
const char *ck_write_records_check(const uint8_t *records, uint64_t length, const uint64_t *disk_bytes,
                                   uint32_t nr_disks, struct ck_write *record);

#endif
