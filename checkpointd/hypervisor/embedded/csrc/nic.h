/*
 * The guest's network card: a UDP socket behind a packet ring (csrc/packet_ring.h). The ring's state is in the control
 * page, where the engine closes and releases epochs.
 *
 * The guest thread puts datagrams into the ring, and the transmit thread sends the released ones. Buffered datagrams
 * are lost if the process dies.
 *
 * In COLO mode the ring forwards each buffered datagram, and the guest thread forwards each step that has an input.
 */
#ifndef EMBEDDED_NIC_H
#define EMBEDDED_NIC_H

#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>
#include <sys/socket.h>

#include "control.h"
#include "failpoints.h"

/* A frame of the ring, which the comparator compares as a whole: unused bytes are zero. */
struct datagram {
    struct sockaddr_storage to;
    uint32_t to_bytes;
    uint32_t reserved;
    uint8_t data[];
};

/* The start of a forwarded input. A struct datagram follows, with the address for the step's reply and with its
 * input. secondary_host.py reads both. */
struct forwarded_step {
    uint64_t step;
    uint64_t last_input;    /* no step between that one and this one had an input, so a lost record is detected */
    uint32_t kind;          /* enum step_kind */
    uint32_t reserved;
};

#define FORWARDED_MAX 16384u    /* bytes of a forwarded input: a batch of the balloon (toolstack.py) */

struct nic {
    int udp;                /* owned */
    int wake_fd, pending_fd;      /* the ring's eventfds; duplicates go to the engine */
    struct ck_packet_ring *ring;
    struct fault_rules *faults;
    bool stopping;
    bool running;
    pthread_t thread;
};

/* Takes over `udp`, except on failure. 0 or a negative errno. */
int nic_init(struct nic *nic, int udp, uint64_t limit_bytes, struct control *c, struct fault_rules *faults);
int nic_start(struct nic *nic);
/* Send the released datagrams, stop the thread, and drop the rest. */
void nic_stop(struct nic *nic);
/* Only the guest thread may call this. A datagram has DATAGRAM_MAX bytes at most (guest.h). */
void nic_send(struct nic *nic, const struct sockaddr_storage *to, socklen_t to_bytes, const void *data, uint32_t bytes);
/* Write a step to the packet feed, if there is one. `from` may be NULL. An input that is too long is lost. */
void nic_forward(struct nic *nic, const struct forwarded_step *step, const struct sockaddr_storage *from,
                 socklen_t from_bytes, const void *input, uint32_t bytes);

#endif
