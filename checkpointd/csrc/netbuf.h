/*
 * The gate between a guest and its network: frames that the kernel has redirected to taps, held until their epoch is
 * released, and then written back to the tap that they came from.
 *
 * One thread reads the frames of all taps into one ring (packet_ring.h), another one writes them back. So frames leave in the
 * order in which they came. Nothing else lets a frame out: if this process dies, the frames die with it.
 *
 * A tap is a descriptor of /dev/net/tun with IFF_TAP, IFF_NO_PI and IFF_VNET_HDR, and with a header of 12 bytes.
 */
#ifndef CHECKPOINTD_GATE_H
#define CHECKPOINTD_GATE_H

#include <stdint.h>

#include "packet_ring.h"
#include "output.h"

#define CK_GATE_TAPS 64u    /* at once; guests have a few interfaces */

struct ck_gate;

/* An open gate without taps, with both threads. It holds up to `limit_bytes`. 0 or a negative errno. */
int ck_gate_new(uint64_t limit_bytes, struct ck_gate **out);
/* End the threads and close all taps. What is held is lost. NULL is allowed. */
void ck_gate_free(struct ck_gate *gate);

/* The table by which a pause ends the open epoch (output.h). Its close() never fails and never waits. */
struct ck_output *ck_gate_output(struct ck_gate *gate);
/* The gate's state, for reading and for ck_hold_shut(). */
struct ck_hold_state *ck_gate_state(struct ck_gate *gate);
/* An eventfd, see ck_hold_waits(). */
int ck_gate_waits(const struct ck_gate *gate);
void ck_gate_release(struct ck_gate *gate, uint64_t closed);
void ck_gate_open(struct ck_gate *gate);

/* Take in one more tap, which belongs to the gate from now on. Returns its number, or a negative errno and the tap is
 * still the caller's. One thread at a time may call this and ck_gate_remove(). */
int64_t ck_gate_add(struct ck_gate *gate, int tap);
/* Close a tap. Its frames that are still held are dropped. */
void ck_gate_remove(struct ck_gate *gate, uint32_t number);
/* How many frames of this tap were dropped. */
uint64_t ck_gate_dropped(struct ck_gate *gate, uint32_t number);

/* Wait until everything has left that may leave: what is in the taps now, too, if the gate is open. 0 or -ETIMEDOUT. */
int ck_gate_flush(struct ck_gate *gate, int64_t timeout_ns);

#endif
