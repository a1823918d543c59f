/*
 * Small eBPF programs by which the kernel brings what a guest sends to a tap of ours, and back again
 * (docs/design/network.md). checkpointd/net/tc.py attaches them to interfaces, as filters of tc.
 *
 *   guest ──► interface ──hold──► tap ──► this process ──► tap ──return──► interface ──hold──► bridge
 *
 * A frame that comes back carries a mark, by which the interface's program tells it from one that the guest has
 * just sent. A guest cannot set marks.
 *
 * Each function but the last loads one program and returns its descriptor, or a negative errno. `log` may be NULL. Otherwise it
 * gets `log_size` bytes at most of what the kernel says about a program that it does not take, as a string.
 */
#ifndef CHECKPOINTD_REDIRECT_H
#define CHECKPOINTD_REDIRECT_H

#include <stdint.h>

#define CK_REDIRECT_MARK 0x636b7064 /* "ckpd", to be unlike the small numbers and single bits that others use */

/* The guest's interface, while output is held: a marked frame goes its way without the mark, to other filters and the
 * bridge. Any other frame goes to the interface `tap`, and is dropped if there is no such interface. No interface has
 * the index 0. */
int ck_redirect_to_tap(uint32_t tap, char *log, uint32_t log_size);

/* The guest's interface, as the hold ends: every frame goes its way, a marked one without the mark. */
int ck_redirect_pass(char *log, uint32_t log_size);

/* The tap, for frames that the engine writes to it: the interface `guest` receives them, marked. */
int ck_redirect_return(uint32_t guest, char *log, uint32_t log_size);

/* The tap, for frames that the engine reads from it: only those that ck_redirect_to_tap has sent there. Others are
 * dropped, because they come from the host's own programs, some of which use every interface. */
int ck_redirect_tap_egress(char *log, uint32_t log_size);

/* How many eBPF programs of others get what the interface `guest` receives before any filter does (tcx, since Linux
 * 6.6). A negative errno if the kernel does not say. */
int ck_redirect_count_tcx(uint32_t guest);

#endif
