/*
 * Suspends and resumes the guest.
 *
 * A suspend is requested through control/shutdown in xenstore. The guest acknowledges by clearing that node, quiesces
 * its drivers, and shuts down with reason "suspend", on which xenstored fires @releaseDomain. (Linux does not use the
 * older suspend event channel.) A guest can also acknowledge the request and then refuse it: see refusal.c.
 *
 * Other programs use the same node to suspend, shut down or reboot the guest, which cannot distinguish requesters. So
 * the writes to the node are counted from this engine's request on. Two are expected: the request and its
 * acknowledgement. With one more, or without an acknowledgement, the guest has also suspended for another program
 * (xl save, xl migrate), which is now reading its memory, so it is not resumed. Requests that were acknowledged earlier
 * do not count: a guest that is powering off keeps serving suspend requests until it is off.
 *
 * A watch event may still be in transit, and an acknowledgement of two requests must not be mistaken for that of one.
 * xenstored replies in order, so the events of all earlier writes arrive before the reply to a read. The node is
 * therefore read after the guest has suspended. That round trip can take as long as an entire checkpoint, so a separate
 * thread makes it, concurrently with the hypercalls and the copy, and resume() waits for it. A request made after that
 * read is found by its watch event, or else is served when the guest runs.
 *
 * A throttled guest can stay suspended for longer than libxl waits for an acknowledgement. So each harvest of a
 * suspended guest also checks for such a request.
 *
 * An HVM guest without PV drivers, or in S3, ignores the node. Xen suspends it, with no record of the requester. So
 * each checkpoint of an HVM guest checks for a libxl save (migration_detect.h), and checks again before resuming such a
 * guest. libxl runs for milliseconds before it suspends the guest, so no save is missed in between.
 */
#include "strict.h"
#include "domain.h"
#include "emulator.h"

#include <errno.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "clock.h"

#define RELEASED "released"
#define SHUTDOWN "shutdown"
/* Attempts per transaction. Only a write to control/shutdown makes it fail, but the guest can write indefinitely. */
#define MAX_ATTEMPTS 16
/* No event signals a refusal, so it is polled. An ordinary suspend takes less than this, and is not slowed down. */
#define REFUSAL_POLL_NS 50000000
/* Between two checks for backpressure while the device model delays a suspend. Short, because the guest is stopped. */
#define EMULATOR_POLL_NS 5000000
/* How long a guest may take to suspend, however soon the engine stops waiting. By default Linux allows 20 s to freeze
 * its processes, and 20 s for its kernel threads. Its drivers follow. */
#define LATE_LIMIT_NS 45000000000

void xen_drain_watches(struct xen_domain *d)
{
    char **fired;

    while ((fired = d->libs->xs_check_watch(d->store)) != NULL) {
        d->writes += strcmp(fired[1], SHUTDOWN) == 0; /* path, token */
        free(fired);
    }
}

/* Read control/shutdown into `word`; "" if it is empty or missing. Returns 0 or a negative errno. */
static int read_request(struct xen_domain *d, uint32_t transaction, char *word, size_t size)
{
    unsigned length = 0;
    char *value = d->libs->xs_read(d->store, transaction, d->shutdown_path, &length);

    word[0] = '\0';
    if (!value)
        return errno == ENOENT ? 0 : -errno;
    snprintf(word, size, "%.*s", (int)length, value);
    free(value);
    return 0;
}

static void read_node(void *domain)
{
    struct xen_domain *d = domain;

    d->word_rc = read_request(d, 0, d->word, sizeof d->word);
}

int xen_suspend_prepare(struct xen_domain *d)
{
    snprintf(d->shutdown_path, sizeof d->shutdown_path, "/local/domain/%u/control/shutdown",
             d->domid);
    if (!d->libs->xs_watch(d->store, "@releaseDomain", RELEASED)
        || !d->libs->xs_watch(d->store, d->shutdown_path, SHUTDOWN))
        return -errno;
    return xen_async_start(&d->reader, "control-node", read_node, d);
}

void xen_suspend_end(struct xen_domain *d)
{
    xen_async_stop(&d->reader);
}

/* Replace `from` with `to` in control/shutdown. Returns 1 on success, 0 if the node held another value, or a negative
 * errno. If `writes` is nonzero, also returns 0 if the node has had more writes since this engine's request. xenstored
 * replies in order, so earlier writes are counted by the time of the read, and a later one would fail the transaction.
 * So on 1, only this write and later ones are still uncounted. */
static int exchange(struct xen_domain *d, const char *from, const char *to, uint64_t writes)
{
    char word[32];

    for (unsigned attempt = 0; attempt < MAX_ATTEMPTS; attempt++) {
        uint32_t transaction = d->libs->xs_transaction_start(d->store);
        int rc;

        if (transaction == 0)
            return -errno;
        rc = read_request(d, transaction, word, sizeof word);
        xen_drain_watches(d);
        if (rc == 0 && strcmp(word, from) == 0 && (!writes || d->writes <= writes))
            rc = d->libs->xs_write(d->store, transaction, d->shutdown_path, to,
                                   (unsigned)strlen(to)) ? 1 : -errno;
        if (d->libs->xs_transaction_end(d->store, transaction, rc != 1))
            return rc;
        if (errno != EAGAIN)
            return rc < 0 ? rc : -errno;
    }
    return 0; /* as if the node held something else */
}

enum { RUNNING, SUSPENDED };

static int guest_state(struct xen_domain *d)
{
    struct xen_dominfo info;
    int rc = xen_domain_state(d->libs, d->domid, &info);

    if (rc == -ESRCH || (rc == 0 && xen_is_ended(&info)))
        return -ESHUTDOWN;
    if (rc)
        return rc;
    return xen_is_suspended(&info) ? SUSPENDED : RUNNING;
}

static void set_marker(struct xen_domain *d, int64_t pending_ns)
{
    __atomic_store_n(d->pending_ns, (uint64_t)pending_ns, __ATOMIC_SEQ_CST);
}

/* No request is pending any more, except an earlier one that the guest has acknowledged and may still serve. */
static void clear_marker(struct xen_domain *d)
{
    if (!d->late)
        set_marker(d, 0);
}

void xen_domain_set_marker(struct xen_domain *d, uint64_t *pending_ns)
{
    d->pending_ns = pending_ns;
    d->late = *pending_ns != 0;
}

static int mark_foreign(struct xen_domain *d)
{
    d->foreign = true;
    set_marker(d, 0);
    return -EBUSY;
}

#define REQUESTED 1           /* writes to the node from this engine's request on: only the request */
#define REQUESTED_AND_ACKED 2 /* the request and its acknowledgement */

/* Stop waiting. Withdraw the request (-ETIMEDOUT), or allow for a late suspend (-EINPROGRESS, -ECANCELED). Never
 * withdraw another program's request: it would take the empty node for an acknowledgement, and the next suspend for its
 * own. */
static int withdraw(struct xen_domain *d)
{
    char word[32];
    int rc = exchange(d, "suspend", "", REQUESTED);

    if (rc == 0)
        rc = read_request(d, 0, word, sizeof word);
    if (rc < 0)
        return rc;
    if (rc == 0 && strcmp(word, "suspend") == 0 && d->writes == REQUESTED_AND_ACKED)
        return mark_foreign(d); /* another program overwrote the request before the guest read it */
    if (rc == 0) {
        d->late = true; /* the guest has acknowledged it, and may still suspend */
        return xen_has_refused(d) ? -ECANCELED : -EINPROGRESS;
    }
    clear_marker(d);
    return -ETIMEDOUT;
}

/* A forced suspend has timed out, because a vCPU is waiting for the device model. Xen after 4.22 refuses to cancel it.
 * It then stays pending, with the other vCPUs stopped, until the device model replies. */
static int cancel_forced(struct xen_domain *d)
{
    int rc = xen_clear_shutdown(d->libs, d->store, d->domid);

    if (rc)
        return rc == -EINVAL ? -EINPROGRESS : rc;
    d->late = false;
    clear_marker(d);
    return -ETIMEDOUT;
}

void xen_domain_watch_writes(struct xen_domain *d, const uint64_t *writes_wait)
{
    d->writes_wait = writes_wait;
}

static bool waits_for_writes(const struct xen_domain *d)
{
    return d->writes_wait && __atomic_load_n(d->writes_wait, __ATOMIC_SEQ_CST);
}

static int wait_for_suspend(struct xen_domain *d, int64_t deadline)
{
    struct pollfd poll_store = { .fd = d->libs->xs_fileno(d->store), .events = POLLIN };
    int64_t interval = d->forced ? EMULATOR_POLL_NS : REFUSAL_POLL_NS, check_at = ck_now_ns() + interval;

    for (;;) {
        int state = guest_state(d);
        int64_t now = ck_now_ns(), left;

        if (state != RUNNING)
            return state;
        if (now >= deadline)
            return d->forced ? cancel_forced(d) : withdraw(d);
        if (now >= check_at) {
            if (d->forced && waits_for_writes(d))
                return -EINPROGRESS; /* Xen completes the suspend when the device model has replied to the vCPU */
            if (!d->forced && d->writes >= REQUESTED_AND_ACKED && (waits_for_writes(d) || xen_has_refused(d)))
                return withdraw(d);
            check_at = now + interval;
        }
        left = (check_at < deadline ? check_at : deadline) - now;
        if (poll(&poll_store, 1, (int)(left / 1000000 + 1)) < 0 && errno != EINTR)
            return -errno;
        xen_drain_watches(d);
    }
}

/* Stop the device model of the suspended guest, or continue to wait for that. A stop cannot be withdrawn. */
static int stop_emulator(struct xen_domain *d, int64_t deadline)
{
    int rc;

    if (!d->emulator)
        return 0;
    do
        rc = xen_emulator_stop(d, ck_now_ns() + EMULATOR_POLL_NS);
    while (rc == -EINPROGRESS && ck_now_ns() < deadline && !waits_for_writes(d));
    d->stops_late = rc == -EINPROGRESS;
    return rc;
}

static bool is_emulator_stopping(struct xen_domain *d)
{
    return d->stops_late && xen_emulator_stop(d, 0) == -EINPROGRESS;
}

int xen_suspend_state(struct xen_domain *d)
{
    if (d->stops_late && !d->foreign)
        return is_emulator_stopping(d) ? XEN_SUSPEND_PENDING : XEN_SUSPEND_COMPLETE;
    if (!d->late || d->suspended || d->foreign)
        return XEN_SUSPEND_NONE;
    if (guest_state(d) == SUSPENDED)
        return XEN_SUSPEND_COMPLETE;
    if (d->forced)
        return XEN_SUSPEND_PENDING;
    if (d->emulator && xen_can_self_suspend(d->libs, d->domid) == 0)
        return XEN_SUSPEND_NONE; /* it has received no request */
    return xen_has_refused(d) ? XEN_SUSPEND_NONE : XEN_SUSPEND_PENDING;
}

/* Is libxl saving the guest? Checked only for a guest with a device model, whose log libxl disables afterwards. */
static bool is_saved(struct xen_domain *d)
{
    return d->emulator && xen_save_running(&d->save_scan, d->domid);
}

/* Request a suspend from the guest. 1: the request was written. */
static int request_suspend(struct xen_domain *d)
{
    int rc = exchange(d, "", "suspend", 0);

    if (rc > 0) {
        /* If the guest has since acknowledged another program's request, it may be suspending for that one. */
        d->late &= d->writes < 2 * REQUESTED_AND_ACKED;
        d->writes = 0;
    }
    if (rc != 0)
        return rc;
    clear_marker(d);
    return -EBUSY; /* another request is pending, which the guest must serve first */
}

/* Have Xen suspend the guest. 1: it will, or has. */
static int force_suspend(struct xen_domain *d)
{
    if (d->libs->xc_domain_shutdown(d->libs->ctrl, d->domid, XEN_SHUTDOWN_SUSPEND) == 0)
        return 1;
    clear_marker(d);
    return -errno;
}

/* Suspend the guest, but not its device model. */
static int suspend_guest(struct xen_domain *d, int64_t timeout_ns, int64_t deadline)
{
    int rc = guest_state(d);

    if (rc < 0)
        return rc;
    if (d->foreign || (!d->suspended && !d->late && (rc == SUSPENDED || is_saved(d))))
        return mark_foreign(d);
    if (xen_emulator_is_lost(d))
        return -ECONNRESET; /* the status reports the cause, and the guest is not suspended needlessly */
    d->checkpoint_starts = true;
    if (rc == SUSPENDED && d->suspended)
        return 0;
    if (rc == RUNNING) {
        /* Check at every checkpoint, because the drivers load while the guest boots. */
        int itself = d->emulator ? xen_can_self_suspend(d->libs, d->domid) : 1;

        if (itself < 0)
            return itself;
        d->forced = !itself;
        d->suspended = false;
        set_marker(d, timeout_ns > LATE_LIMIT_NS ? timeout_ns : LATE_LIMIT_NS);
        rc = d->forced ? force_suspend(d) : request_suspend(d);
        if (rc < 0)
            return rc;
        rc = wait_for_suspend(d, deadline);
        if (rc < 0) {
            d->late |= rc != -ETIMEDOUT && rc != -ESHUTDOWN; /* it may have been acknowledged, and be served later */
            return rc;
        }
    }
    d->suspended = true;
    if (!d->forced)
        xen_async_call(&d->reader);
    return 0;
}

int xen_suspend(void *domain, int64_t timeout_ns)
{
    int64_t deadline = ck_now_ns() + timeout_ns;
    int rc = suspend_guest(domain, timeout_ns, deadline);

    return rc ? rc : stop_emulator(domain, deadline);
}

int xen_suspend_briefly(void *domain, int64_t timeout_ns)
{
    int64_t deadline = ck_now_ns() + timeout_ns;
    int rc = suspend_guest(domain, timeout_ns, deadline);

    return rc || xen_emulator_park(domain) ? rc : stop_emulator(domain, deadline);
}

/* Has another program requested a suspend while this engine had the guest suspended? Then the guest stays suspended for
 * that program. */
static int check_foreign_request(struct xen_domain *d)
{
    char word[32];
    bool was_read = xen_async_wait(&d->reader) && d->word_rc == 0;
    int rc;

    xen_drain_watches(d);
    if (d->forced) {
        if (is_saved(d))
            mark_foreign(d);
        return d->foreign;
    }
    if (was_read && d->word[0] == '\0' && d->writes == REQUESTED_AND_ACKED && !d->late)
        return 0;
    rc = read_request(d, 0, word, sizeof word);
    if (rc) {
        d->foreign = d->writes > REQUESTED_AND_ACKED; /* based on the watch events received so far */
        if (d->foreign)
            set_marker(d, 0);
        return rc;
    }
    xen_drain_watches(d); /* the events of all writes before that reply have arrived */
    if (strcmp(word, "") == 0) {
        d->foreign = d->writes > REQUESTED_AND_ACKED; /* the guest has acknowledged both requests together */
    } else if (strcmp(word, "suspend") == 0) {
        /* The request is unacknowledged. If it is this engine's, the guest suspended for an earlier request, which was
         * this engine's if it was late. If it is another program's, that program waits for the acknowledgement and
         * finds the guest suspended. In both cases the guest must not serve it after a resume. */
        d->foreign = !(d->late && d->writes < REQUESTED_AND_ACKED);
        rc = exchange(d, "suspend", "", 0);
    } /* poweroff, reboot: the guest serves these when it runs */
    if (d->foreign)
        set_marker(d, 0);
    return rc < 0 ? rc : d->foreign;
}

bool xen_foreign_suspend(struct xen_domain *d)
{
    if (d->foreign)
        return true;
    if (d->suspended) {
        xen_drain_watches(d);
        if (d->forced || d->writes > REQUESTED_AND_ACKED)
            check_foreign_request(d);
    } else if (!d->late && (guest_state(d) == SUSPENDED || is_saved(d))) {
        mark_foreign(d);
    }
    return d->foreign;
}

int xen_resume_own(void *domain)
{
    struct xen_domain *d = domain;
    bool came_late = d->stops_late;
    int rc;

    if (d->foreign)
        return -ESHUTDOWN; /* ended() reports the reason */
    if (is_emulator_stopping(d))
        return 0; /* "cont" would wait for the disk writes, and those for the caller */
    if (!d->suspended) {
        if (!d->late)
            return 0;
        rc = guest_state(d); /* the guest may have suspended after the request timed out */
        if (rc != SUSPENDED)
            return rc;
        d->suspended = came_late = true;
    }
    rc = check_foreign_request(d);
    if (d->foreign)
        return rc < 0 ? rc : -ESHUTDOWN;
    /* rc < 0: xenstored is unreachable. Then no other program can have made a request, and the guest must run. */
    rc = xen_emulator_run(d);
    if (rc)
        return rc; /* the device model hangs; a running guest would lose its device writes */
    d->stops_late = false;
    rc = xen_resume_with(d->libs, d->store, d->domid, &d->registers);
    if (rc)
        return guest_state(d) == -ESHUTDOWN ? -ESHUTDOWN : rc;
    d->suspended = d->late = false;
    set_marker(d, 0);
    return came_late;
}
