/*
 * The network output buffer. Frames that the kernel redirects to taps are buffered until their epoch is released, and
 * then written back to the same tap.
 *
 * One thread reads all taps into one ring (packet_ring.h) and another writes the frames back, so their order is
 * preserved. There is no other path out: if this process dies, the buffered frames are lost.
 *
 * A tap is a descriptor of /dev/net/tun with IFF_TAP, IFF_NO_PI and IFF_VNET_HDR, and with a header of 12 bytes.
 */
#ifndef CHECKPOINTD_NETBUF_H
#define CHECKPOINTD_NETBUF_H

#include <stdint.h>

#include "packet_ring.h"
#include "output.h"

#define CK_NETBUF_TAPS 64u    /* simultaneous taps; guests have only a few interfaces */

struct ck_netbuf;

/* Create an unplugged buffer of `limit_bytes` without taps, and start both threads. 0 or a negative errno. */
int ck_netbuf_new(uint64_t limit_bytes, struct ck_netbuf **out);
/* Stop the threads and close all taps. Buffered frames are lost. NULL is allowed. */
void ck_netbuf_free(struct ck_netbuf *netbuf);

/* The table through which a pause closes the open epoch (output.h). Its close() never fails or blocks. */
struct ck_output *ck_netbuf_output(struct ck_netbuf *netbuf);
/* The ring's state, for reading and for ck_packet_ring_plug(). */
struct ck_packet_ring_state *ck_netbuf_state(struct ck_netbuf *netbuf);
/* An eventfd, see ck_packet_ring_pending_fd(). */
int ck_netbuf_pending_fd(const struct ck_netbuf *netbuf);
void ck_netbuf_release(struct ck_netbuf *netbuf, uint64_t closed);
void ck_netbuf_release_frames(struct ck_netbuf *netbuf, uint64_t epoch, uint64_t count);
void ck_netbuf_unplug(struct ck_netbuf *netbuf);

/* Add a tap and take ownership of it. Returns its number, or a negative errno, in which case the caller keeps the tap.
 * `interface` is for its feed records. Calls of this function and of the next three must be serialised. */
int64_t ck_netbuf_add(struct ck_netbuf *netbuf, int tap, uint16_t interface);
/* Close a tap and its capture socket, and drop its buffered frames. */
void ck_netbuf_remove(struct ck_netbuf *netbuf, uint32_t number);
/* See ck_packet_ring_set_feed(). */
void ck_netbuf_set_feed(struct ck_netbuf *netbuf, int fd);
/* Close the capture socket of a tap, if any, and take ownership of `fd`; -1: none. It is a non-blocking packet socket
 * with PACKET_VNET_HDR, PACKET_AUXDATA and SO_TIMESTAMPNS. Its frames are forwarded as the guest's input, in the format
 * of a tap. */
void ck_netbuf_set_capture(struct ck_netbuf *netbuf, uint32_t number, int fd);
/* Return the number of dropped frames of a tap. */
uint64_t ck_netbuf_dropped(struct ck_netbuf *netbuf, uint32_t number);

/* Wait until all released frames are written; if unplugged, also those now queued in the taps. 0 or -ETIMEDOUT. */
int ck_netbuf_flush(struct ck_netbuf *netbuf, int64_t timeout_ns);

#endif
