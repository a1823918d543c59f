/*
 * Serves disks over NBD, and records what is written to them. It keeps no data, so the disks cannot be read.
 *
 * The kernel mirrors the disk of a protected guest: each write goes to the guest's own volume, and to the NBD device
 * whose server this is. The guest learns that a write has ended once both have answered. So when a pause ends an epoch,
 * all that the guest knows to be written is recorded (write_log.h).
 *
 * The kernel gets one end of a socket pair, and so there is no handshake, only requests and replies. One thread serves
 * all disks of a guest. It allocates nothing once it runs, and touches no file: the host may be short of memory because
 * it waits for this very disk.
 */
#ifndef CHECKPOINTD_NBD_SERVER_H
#define CHECKPOINTD_NBD_SERVER_H

#include <stdint.h>

#include "write_log.h"

/* Start a process that serves all disks, as the recorder's only writer. It dies with this process.
 *
 * `parent`: one end of a pair of Unix sockets (SOCK_SEQPACKET). The process sends a byte there once it is ready. Then
 * it takes one message that carries as many stream sockets as there are disks, in the recorder's order, and serves disk
 * i at the i-th. So no request has to wait until a process has begun.
 *
 * `margin`: bytes before and after each disk on its NBD device. They read as zeros, so that programs that probe block
 * devices find an empty one. A read of the disk itself fails with EIO: the mirror reads here only if it has lost the
 * guest's own volume, and the guest must not get zeros then.
 *
 * `patience_ns`: how old a write may get while the ring is full. Half of the kernel's own timeout, after which it would
 * take this server for dead.
 *
 * Returns the process's number, or a negative errno. The process exits with 0 once the kernel has disconnected all
 * disks, and with an errno if a connection is broken: EPIPE if it just ended, EPROTO if something else than NBD has
 * come. */
int ck_nbd_server_start(struct ck_write_log *recorder, int parent, uint64_t margin, int64_t patience_ns);

#endif
