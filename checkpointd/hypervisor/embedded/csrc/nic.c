/* See nic.h. */
#include "../../../native/csrc/strict.h"
#include "nic.h"

#include <poll.h>
#include <string.h>

#include "guest.h"

_Static_assert(sizeof(struct datagram) == offsetof(struct datagram, data), "a frame has no padding");

int nic_init(struct nic *nic, int udp, uint64_t limit_bytes, struct control *c, struct fault_rules *faults)
{
    memset(nic, 0, sizeof *nic);
    ck_packet_ring_init_state(&c->output, limit_bytes);
    int rc = ck_packet_ring_new(&c->output, sizeof(struct datagram) + DATAGRAM_MAX, &nic->ring);
    if (rc != 0)
        return rc;
    nic->udp = udp;
    nic->faults = faults;
    nic->wake_fd = ck_packet_ring_wake_fd(nic->ring);
    nic->pending_fd = ck_packet_ring_pending_fd(nic->ring);
    return 0;
}

static void send_datagram(struct nic *nic, const struct ck_frame *frame)
{
    const struct datagram *datagram = (const struct datagram *)frame->data;

    for (;;) {
        ssize_t n = sendto(nic->udp, datagram->data, frame->bytes - sizeof *datagram, MSG_NOSIGNAL,
                           (const struct sockaddr *)&datagram->to, datagram->to_bytes);
        if (n >= 0 || (errno != EAGAIN && errno != EINTR))
            return;     /* sent, or the network refused it: then it is lost, as UDP may be */
        struct pollfd writable = { .fd = nic->udp, .events = POLLOUT };
        poll(&writable, 1, -1);
    }
}

static void *transmit(void *argument)
{
    struct nic *nic = argument;
    const struct ck_frame *frame;
    bool stopping;

    do {
        ck_packet_ring_wait(nic->ring);
        stopping = LOAD(nic->stopping);
        while ((frame = ck_packet_ring_peek(nic->ring))) {
            fault_pass(nic->faults, FAULT_HOST_RELEASE);
            send_datagram(nic, frame);
            ck_packet_ring_pop(nic->ring, true);
        }
    } while (!stopping);
    return NULL;
}

int nic_start(struct nic *nic)
{
    int rc = pthread_create(&nic->thread, NULL, transmit, nic);

    nic->running = rc == 0;
    return -rc;
}

void nic_stop(struct nic *nic)
{
    if (nic->running) {
        STORE(nic->stopping, true);
        ck_packet_ring_wake(nic->ring);
        pthread_join(nic->thread, NULL);
        nic->running = false;
    }
    ck_packet_ring_free(nic->ring);
    close(nic->udp);
}

/* Fill in a datagram, and return its size. */
static uint32_t fill(struct datagram *datagram, const struct sockaddr_storage *to, socklen_t to_bytes, const void *data,
                     uint32_t bytes)
{
    memset(datagram, 0, sizeof *datagram);
    if (to_bytes)
        memcpy(&datagram->to, to, to_bytes);
    datagram->to_bytes = to_bytes;
    if (bytes)
        memcpy(datagram->data, data, bytes);
    return (uint32_t)sizeof *datagram + bytes;
}

void nic_send(struct nic *nic, const struct sockaddr_storage *to, socklen_t to_bytes, const void *data, uint32_t bytes)
{
    ck_packet_ring_put(nic->ring, fill(ck_packet_ring_reserve(nic->ring), to, to_bytes, data, bytes), 0, 0);
}

void nic_forward(struct nic *nic, const struct forwarded_step *step, const struct sockaddr_storage *from,
                 socklen_t from_bytes, const void *input, uint32_t bytes)
{
    _Alignas(struct datagram) uint8_t frame[sizeof *step + sizeof(struct datagram) + FORWARDED_MAX];

    if (bytes > FORWARDED_MAX)
        return;
    memcpy(frame, step, sizeof *step);
    uint32_t size = fill((struct datagram *)(frame + sizeof *step), from, from_bytes, input, bytes);
    ck_packet_ring_forward_input(nic->ring, 0, 0, frame, (uint32_t)sizeof *step + size);
}
