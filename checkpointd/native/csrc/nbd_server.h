/*
 * A write-only NBD server that appends all writes to the write log. It stores no data.
 *
 * The kernel mirrors a protected guest's disk: each write goes to the guest's volume and to the NBD device, and
 * completes only when both have replied. When a pause closes an epoch, every write that the guest has seen complete is
 * therefore in the write log (write_log.h).
 *
 * The kernel gets one end of a socket pair, so there is no handshake. One thread serves all disks of a guest. Once
 * running it allocates no memory and accesses no file, because the host's memory reclaim may be waiting for this disk.
 */
#ifndef CHECKPOINTD_NBD_SERVER_H
#define CHECKPOINTD_NBD_SERVER_H

#include <stdint.h>

#include "write_log.h"

/* Fork a process that serves all disks, as the write log's only writer. It keeps running if the caller dies.
 *
 * `parent`: one end of a Unix socket pair (SOCK_SEQPACKET). The server sends one byte when it is ready. It then
 * receives one message with a stream socket for each disk, in the order of the write log. No request waits for process
 * startup.
 *
 * `keep`: `nr_keep` descriptors that the process keeps open, including the one that the write log signals. It closes all
 * others except `parent`, so that it holds none of the caller's locks, pipes and connections.
 *
 * `margin`: bytes before and after each disk on its NBD device. They read as zeros, so that block device probes find an
 * empty device. A read of the disk itself fails with EIO: the mirror reads here only after losing the guest's volume,
 * and the guest must not receive zeros then.
 *
 * `timeout_ns`: the maximum age of a write that waits for space in the ring while there is no backpressure. Use half of
 * the kernel's NBD timeout. Above the write log's soft limit, a request is delayed by up to 4/3 of `timeout_ns`.
 *
 * Returns the pid, or a negative errno. The server exits with 0 when the kernel has disconnected all disks, with EPIPE
 * if a connection was closed, with EPROTO after a protocol violation, and with the errno of any other failure. */
int ck_nbd_server_start(struct ck_write_log *wlog, int parent, const int *keep, uint32_t nr_keep, uint64_t margin,
                        int64_t timeout_ns);

#endif
