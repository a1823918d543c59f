/*
 * Flow control for the kernel's per-CPU receive queue.
 *
 * A frame that is written to a tap and redirected to an interface's ingress passes through this queue. It holds 1000
 * frames by default (net.core.netdev_max_backlog), and the kernel drops the excess. The queue normally drains
 * immediately, but not if its CPU is busy or frames are steered to another CPU (rps_cpus). In one measurement, 3,000
 * of 50,000 consecutive frames were lost.
 */
#ifndef CHECKPOINTD_SOFTNET_H
#define CHECKPOINTD_SOFTNET_H

#include <stdint.h>

/* Frames that may be written before the next ck_softnet_wait(). */
#define CK_SOFTNET_FRAMES 256u

/* Return a descriptor for the calls below, or -1 if the statistics are unavailable. */
int ck_softnet_open(void);
/* Return the length of the longest queue, or 0 if it is unknown. */
uint32_t ck_softnet_longest(int fd);
/* Wait until every queue can take CK_SOFTNET_FRAMES more. Returns after 10 ms if other traffic fills a queue. */
void ck_softnet_wait(int fd);

#endif
