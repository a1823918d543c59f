/*
 * eBPF programs that redirect a guest's frames to a tap and back (docs/design/network.md). net/tc.py attaches them as tc
 * filters.
 *
 *   guest ──► interface ──to_tap──► tap ──► this process ──► tap ──return──► interface ──to_tap──► bridge
 *
 * A returning frame carries a mark that distinguishes it from a newly sent one. A guest cannot set marks.
 *
 * Each function but the last loads one program and returns its descriptor, or a negative errno. Unless `log` is NULL,
 * it receives up to `log_size` bytes of the verifier's log as a string.
 */
#ifndef CHECKPOINTD_REDIRECT_H
#define CHECKPOINTD_REDIRECT_H

#include <stdint.h>

#define CK_REDIRECT_MARK 0x636b7064 /* "ckpd": distinct from the small numbers and single bits that others use */

/* For the guest's interface. A marked frame is unmarked and continues to other filters and the bridge. Any other frame
 * is redirected to the interface `tap`, or dropped if that does not exist. Index 0 never exists. */
int ck_redirect_to_tap(uint32_t tap, char *log, uint32_t log_size);

/* For the guest's interface during teardown: unmark and pass every frame. */
int ck_redirect_pass(char *log, uint32_t log_size);

/* For the tap's ingress: mark the frames that the primary writes, and redirect them to the ingress of `guest`. */
int ck_redirect_return(uint32_t guest, char *log, uint32_t log_size);

/* For the tap's egress: pass only frames from ck_redirect_to_tap(). Others come from programs on the host that send on
 * every interface, and are dropped. Also for the egress of an isolated vif, where the secondary marks its frames. */
int ck_redirect_tap_egress(char *log, uint32_t log_size);

/* For the ingress of an isolated network's bridge: deliver frames for any MAC address to the local IP stack. */
int ck_redirect_to_host(char *log, uint32_t log_size);

/* Return the number of tcx programs (Linux 6.6 and later) that run before the ingress filters of the interface `guest`,
 * or a negative errno. */
int ck_redirect_count_tcx(uint32_t guest);

#endif
