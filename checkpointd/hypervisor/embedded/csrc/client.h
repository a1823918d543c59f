/*
 * The engine's side: implements struct ck_hypervisor for an embedded host.
 *
 * The calls of the pause use shared memory (control.h). Mapping queries the host over a socket for the frames behind
 * the pfns, and maps exactly those, read-only. A hang-up of that socket indicates that the host has died.
 */
#ifndef EMBEDDED_CLIENT_H
#define EMBEDDED_CLIENT_H

#include "../../../native/csrc/hypervisor.h"
#include "../../../native/csrc/output.h"
#include "control.h"
#include "failpoints.h"

struct client;

/* Takes ownership of the descriptors that the host has sent: `memory_fd` (read-only), `control_fd`, four eventfds, and
 * the socket `mapper`, whose SO_RCVTIMEO limits the wait for the host. On failure returns NULL with errno set, and the
 * caller keeps them. */
struct client *client_new(int memory_fd, int control_fd, int kick, int notify, int wake_fd, int pending_fd, int mapper);
void client_free(struct client *client);

struct ck_hypervisor *client_table(struct client *client);
struct ck_output *client_output(struct client *client);
struct control *client_control(struct client *client);

/* Add a failpoint rule for the table's functions; -ENOSPC if there are too many. */
int client_add_fault(struct client *client, const struct fault_rule *rule);

/* Buffer all output from now on. */
void client_plug(struct client *client);

/* Release the epochs up to and including `closed`. Never blocks. */
void client_release(struct client *client, uint64_t closed);
/* See ck_packet_ring_release_frames(). Never blocks. */
void client_release_frames(struct client *client, uint64_t epoch, uint64_t count);
/* Release all output and stop buffering. Never blocks. */
void client_unplug(struct client *client);
/* See ck_packet_ring_quiet_ns(). */
int64_t client_quiet_ns(const struct client *client);
/* See ck_packet_ring_pending_fd(). The client owns the descriptor. */
int client_pending_fd(const struct client *client);

/* 1 once the host has hung up, else 0. */
int client_hung_up(struct client *client);

#endif
