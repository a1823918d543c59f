/*
 * A QMP client for a guest's device model.
 *
 * Each message is one JSON object on a line. QEMU replies in order, and sends events between the replies. Commands have
 * IDs, so that the reply to an abandoned command is not mistaken for that to a later one.
 *
 * QEMU reads one byte per iteration of its event loop, so the length of a command dominates its cost. Commands
 * therefore have no white space, and their IDs restart at 1 whenever no reply is outstanding.
 */
#ifndef CHECKPOINTD_XEN_QMP_H
#define CHECKPOINTD_XEN_QMP_H

#include <stdint.h>

#define XEN_QMP_LINE 8192 /* bytes; the longest expected reply, to query-migrate, has a few hundred */

struct xen_qmp {
    int fd;              /* the socket; -1: closed */
    uint64_t id;         /* of the last command; 0: its reply has arrived */
    uint32_t from, to;   /* the received but unread part of `lines` */
    char lines[XEN_QMP_LINE];
};

/* Connect to the socket at `path` before `deadline` (ns of CLOCK_MONOTONIC). QEMU serves one client at a time; a second
 * one waits. Returns 0 or a negative errno: -ENOENT or -ECONNREFUSED if QEMU is not running. */
int xen_qmp_connect(struct xen_qmp *qmp, const char *path, int64_t deadline);
void xen_qmp_close(struct xen_qmp *qmp); /* idempotent */

/* Send `command`, with `arguments` (a JSON object) unless NULL, and with the descriptor `fd` unless -1. Returns the
 * command's ID or a negative errno. Does not wait. */
int64_t xen_qmp_send(struct xen_qmp *qmp, const char *command, const char *arguments, int fd);

/* Wait until `deadline` for the reply to command `id`. Unless `answer` is NULL, it receives the reply, which is valid
 * until the next call. Returns 0, -EREMOTEIO if QEMU refuses the command (see xen_libs_last_error()), -ETIMEDOUT (may
 * be retried), or -ECONNRESET if QEMU has exited. With a past deadline, it reads once without waiting. */
int xen_qmp_wait(struct xen_qmp *qmp, int64_t id, int64_t deadline, const char **answer);

/* Send a command, and wait for its reply. */
int xen_qmp_execute(struct xen_qmp *qmp, const char *command, const char *arguments, int fd, int64_t deadline,
                    const char **answer);

#endif
