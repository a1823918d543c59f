/*
 * The gate between a guest and its network: frames that the kernel has redirected to taps, held until their epoch is
 * released, and then written back to the tap that they came from.
 *
 * One thread reads the frames of all taps into one ring (packet_ring.h), another one writes them back. So frames leave in the
 * order in which they came. Nothing else lets a frame out: if this process dies, the frames die with it.
 *
 * A tap is a descriptor of /dev/net/tun with IFF_TAP, IFF_NO_PI and IFF_VNET_HDR, and with a header of 12 bytes.
 */
#ifndef CHECKPOINTD_NETBUF_H
#define CHECKPOINTD_NETBUF_H

#include <stdint.h>

#include "packet_ring.h"
#include "output.h"

#define CK_NETBUF_TAPS 64u    /* at once; guests have a few interfaces */

struct ck_netbuf;

/* An open gate without taps, with both threads. It holds up to `limit_bytes`. 0 or a negative errno. */
int ck_netbuf_new(uint64_t limit_bytes, struct ck_netbuf **out);
/* End the threads and close all taps. What is held is lost. NULL is allowed. */
void ck_netbuf_free(struct ck_netbuf *gate);

/* The table by which a pause ends the open epoch (output.h). Its close() never fails and never waits. */
struct ck_output *ck_netbuf_output(struct ck_netbuf *gate);
/* The gate's state, for reading and for ck_packet_ring_plug(). */
struct ck_packet_ring_state *ck_netbuf_state(struct ck_netbuf *gate);
/* An eventfd, see ck_packet_ring_pending_fd(). */
int ck_netbuf_pending_fd(const struct ck_netbuf *gate);
void ck_netbuf_release(struct ck_netbuf *gate, uint64_t closed);
void ck_netbuf_unplug(struct ck_netbuf *gate);

/* Take in one more tap, which belongs to the gate from now on. Returns its number, or a negative errno and the tap is
 * still the caller's. One thread at a time may call this and ck_netbuf_remove(). */
int64_t ck_netbuf_add(struct ck_netbuf *gate, int tap);
/* Close a tap. Its frames that are still held are dropped. */
void ck_netbuf_remove(struct ck_netbuf *gate, uint32_t number);
/* How many frames of this tap were dropped. */
uint64_t ck_netbuf_dropped(struct ck_netbuf *gate, uint32_t number);

/* Wait until everything has left that may leave: what is in the taps now, too, if the gate is open. 0 or -ETIMEDOUT. */
int ck_netbuf_flush(struct ck_netbuf *gate, int64_t timeout_ns);

#endif
