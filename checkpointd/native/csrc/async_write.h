/*
 * Concurrent writes to a volume, with Linux's native asynchronous I/O (io_submit(2)). A device completes many small
 * direct writes at once several times faster than one after the other. Unlike io_uring, this interface is not commonly
 * disabled, and it needs no library.
 */
#ifndef CHECKPOINTD_ASYNC_WRITE_H
#define CHECKPOINTD_ASYNC_WRITE_H

#include <stdint.h>

/* Writes in one call. More gain little, and a disk at 100 IOPS must complete them long before it counts as hung. */
#define CK_ASYNC_WRITES_MAX 128u

/* Write `count` consecutive pieces of `data`, of `lengths` bytes, to `offsets` of `fd`. They complete in any order.
 *
 * `*context` is the kernel's queue, which one thread at a time may use. If it is 0, one is created. After an error it
 * is destroyed and 0 again.
 *
 * Returns 0, or a negative errno; -EIO for a short write. Any of the pieces may have been written then. No write is in
 * flight after the return. */
int ck_async_write(uint64_t *context, int fd, const uint8_t *data, const uint64_t *offsets, const uint64_t *lengths,
                   uint32_t count);

#endif
