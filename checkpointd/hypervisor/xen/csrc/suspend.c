/*
 * Stopping the guest and letting it run on.
 *
 * The guest is asked by control/shutdown in xenstore: it answers by emptying that node, brings its drivers to
 * rest and shuts down with reason "suspend", upon which xenstored fires @releaseDomain. (The guest's own
 * suspend event channel, older than this, is left empty by Linux.)
 *
 * The same node is how others suspend, shut down or reboot this guest. Two askers cannot be told apart by the
 * guest, so the writes of the node are counted from our request on: that, and the guest's answer. One more, or
 * none by the guest, and it stopped for somebody else as well (xl save, xl migrate), who believes that it stopped
 * for him and reads its memory: it is not resumed then. What was asked and answered before our request does not
 * count: a guest that is powering off answers, and goes on suspending until it is off.
 *
 * A watch that has fired at xenstored may be on its way to us yet, and the guest's answer to both must not pass for
 * its answer to ours. xenstored answers in order: what was written before it answered a read of ours has been told
 * when that answer comes. So the node is read after the guest has stopped. A round trip takes as long as some other
 * pauses do as a whole, so a thread of its own makes it, while the pause goes on with calls to the hypervisor and
 * with copying. It is done by the time that resume() waits for it. What is asked after that read is not answered
 * before the guest runs: it is obeyed then.
 *
 * An HVM guest without drivers for Xen, or asleep, hears none of this. Xen stops it, for us as for others, and nothing
 * tells for whom. So each pause of an HVM guest looks whether libxl saves it (migration_detect.h), and once more before such a guest
 * runs on. libxl begins with steps of milliseconds before it has the guest stopped, so nobody is missed in between.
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
/* Attempts at one transaction. Only a write to control/shutdown makes it fail, and the guest can write without end. */
#define MAX_ATTEMPTS 16

void xen_look_at_watches(struct xen_domain *d)
{
    char **fired;

    while ((fired = d->libs->xs_check_watch(d->store)) != NULL) {
        d->writes += strcmp(fired[1], SHUTDOWN) == 0; /* path, token */
        free(fired);
    }
}

/* Read control/shutdown: a word, or "" if nothing is asked or the node is missing. 0 or a negative errno. */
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

static void look(void *domain)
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
    return xen_aside_start(&d->look, "control-node", look, d);
}

void xen_suspend_end(struct xen_domain *d)
{
    xen_aside_stop(&d->look);
}

/* Replace `from` by `to` in control/shutdown. Returns 1 if that was done, 0 if something else stood there, or a
 * negative errno. With `writes` not 0 it is not done either if the node was written to more often since our request.
 * xenstored answers in order, so what was written before is seen by the time it has answered the read; and had
 * anybody written since, the transaction would fail. So on 1, only what comes with and after this write is not seen
 * yet. */
static int exchange(struct xen_domain *d, const char *from, const char *to, uint64_t writes)
{
    char word[32];

    for (unsigned attempt = 0; attempt < MAX_ATTEMPTS; attempt++) {
        uint32_t transaction = d->libs->xs_transaction_start(d->store);
        int rc;

        if (transaction == 0)
            return -errno;
        rc = read_request(d, transaction, word, sizeof word);
        xen_look_at_watches(d);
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

static int look_at_guest(struct xen_domain *d)
{
    struct xen_dominfo info;
    int rc = xen_domain_state(d->libs, d->domid, &info);

    if (rc == -ESRCH || (rc == 0 && xen_is_ended(&info)))
        return -ESHUTDOWN;
    if (rc)
        return rc;
    return xen_is_suspended(&info) ? SUSPENDED : RUNNING;
}

static void keep(struct xen_domain *d, int64_t asked_ns)
{
    __atomic_store_n(d->asked_ns, (uint64_t)asked_ns, __ATOMIC_SEQ_CST);
}

/* No request is under way any more, except an earlier one that the guest took and may still obey. */
static void forget(struct xen_domain *d)
{
    if (!d->late)
        keep(d, 0);
}

void xen_domain_keep(struct xen_domain *d, uint64_t *asked_ns)
{
    d->asked_ns = asked_ns;
    d->late = *asked_ns != 0;
}

static int leave_to_others(struct xen_domain *d)
{
    d->foreign = true;
    keep(d, 0);
    return -EBUSY;
}

#define ASKED 1              /* writes of the node from our request on: only the request */
#define ASKED_AND_ANSWERED 2 /* the request and the guest's answer */

/* The guest does not stop in time: take the request back (-ETIMEDOUT), or expect it to stop late (-EINPROGRESS). Never
 * take back somebody else's request: they would take the empty node for the guest's answer, and the next suspend for
 * theirs. */
static int withdraw(struct xen_domain *d)
{
    char word[32];
    int rc = exchange(d, "suspend", "", ASKED);

    if (rc == 0)
        rc = read_request(d, 0, word, sizeof word);
    if (rc < 0)
        return rc;
    if (rc == 0 && strcmp(word, "suspend") == 0 && d->writes == ASKED_AND_ANSWERED)
        return leave_to_others(d); /* somebody wrote over our request before the guest took it */
    if (rc == 0) {
        d->late = true; /* the guest took it, and may still obey */
        return -EINPROGRESS;
    }
    forget(d);
    return -ETIMEDOUT;
}

/* The guest was to be stopped by Xen, and one of its vcpus waits for the device model. */
static int let_it_be(struct xen_domain *d)
{
    int rc = xen_stay(d->libs, d->store, d->domid);

    if (rc)
        return rc;
    forget(d);
    return -ETIMEDOUT;
}

static int wait_for_suspend(struct xen_domain *d, int64_t deadline)
{
    struct pollfd poll_store = { .fd = d->libs->xs_fileno(d->store), .events = POLLIN };

    for (;;) {
        int state = look_at_guest(d);
        int64_t left = deadline - ck_now_ns();

        if (state != RUNNING)
            return state;
        if (left <= 0)
            return d->forced ? let_it_be(d) : withdraw(d);
        if (poll(&poll_store, 1, (int)(left / 1000000 + 1)) < 0 && errno != EINTR)
            return -errno;
        xen_look_at_watches(d);
    }
}

/* Does libxl save the guest? Only for one with a device model, whose log it ends when it has done, or given up. */
static bool is_saved(struct xen_domain *d)
{
    return d->emulator && xen_savers_look(&d->savers, d->domid);
}

bool xen_stands_for_others(struct xen_domain *d)
{
    if (!d->foreign && !d->suspended && !d->late && (look_at_guest(d) == SUSPENDED || is_saved(d)))
        leave_to_others(d);
    return d->foreign;
}

/* Ask the guest to stop. 1: it was asked. */
static int ask_guest(struct xen_domain *d)
{
    int rc = exchange(d, "", "suspend", 0);

    if (rc > 0)
        d->writes = 0;
    if (rc != 0)
        return rc;
    forget(d);
    return -EBUSY; /* somebody asks for something else: the guest answers that first */
}

/* Have Xen stop the guest. 1: it will, or has. */
static int force_guest(struct xen_domain *d)
{
    if (d->libs->xc_domain_shutdown(d->libs->ctrl, d->domid, XEN_SHUTDOWN_SUSPEND) == 0)
        return 1;
    forget(d);
    return -errno;
}

int xen_suspend(void *domain, int64_t timeout_ns)
{
    struct xen_domain *d = domain;
    int64_t deadline = ck_now_ns() + timeout_ns;
    int rc = look_at_guest(d);

    if (rc < 0)
        return rc;
    if (d->foreign || (!d->suspended && !d->late && (rc == SUSPENDED || is_saved(d))))
        return leave_to_others(d);
    if (xen_emulator_is_lost(d))
        return -ECONNRESET; /* signs() tells it, and the guest is not stopped in vain */
    if (rc == RUNNING) {
        /* At every pause: drivers load while a guest boots. */
        int itself = d->emulator ? xen_stops_itself(d->libs, d->domid) : 1;

        if (itself < 0)
            return itself;
        d->forced = !itself;
        d->suspended = false;
        keep(d, timeout_ns > 0 ? timeout_ns : 1);
        rc = d->forced ? force_guest(d) : ask_guest(d);
        if (rc < 0)
            return rc;
        rc = wait_for_suspend(d, deadline);
        if (rc < 0) {
            d->late |= rc != -ETIMEDOUT && rc != -ESHUTDOWN; /* nobody knows whether it was taken: it may stop yet */
            return rc;
        }
    }
    d->suspended = true;
    if (!d->forced)
        xen_aside_begin(&d->look);
    return xen_emulator_stop(d, deadline);
}

/* Has somebody else asked the guest to suspend while we had it suspended? Then it stands still for them, and stays
 * so. */
static int is_taken(struct xen_domain *d)
{
    char word[32];
    bool looked = xen_aside_end(&d->look) && d->word_rc == 0;
    int rc;

    xen_look_at_watches(d);
    if (d->forced) {
        if (is_saved(d))
            leave_to_others(d);
        return d->foreign;
    }
    if (looked && d->word[0] == '\0' && d->writes == ASKED_AND_ANSWERED && !d->late)
        return 0;
    rc = read_request(d, 0, word, sizeof word);
    if (rc) {
        d->foreign = d->writes > ASKED_AND_ANSWERED; /* by the watches that have reached us */
        if (d->foreign)
            keep(d, 0);
        return rc;
    }
    xen_look_at_watches(d); /* every write before that answer has reached us by now */
    if (strcmp(word, "") == 0) {
        d->foreign = d->writes > ASKED_AND_ANSWERED; /* the guest has answered both at once */
    } else if (strcmp(word, "suspend") == 0) {
        /* The request is not answered. If it is ours, the guest stopped for whoever asked before: for us, if it was
         * late. If it is somebody else's, they wait for the answer and find the guest suspended. The guest must not
         * obey it after a resume. */
        d->foreign = !(d->late && d->writes < ASKED_AND_ANSWERED);
        rc = exchange(d, "suspend", "", 0);
    } /* poweroff, reboot: the guest answers once it runs */
    if (d->foreign)
        keep(d, 0);
    return rc < 0 ? rc : d->foreign;
}

int xen_resume_ours(void *domain)
{
    struct xen_domain *d = domain;
    bool came_late = false;
    int rc;

    if (d->foreign)
        return -ESHUTDOWN; /* ended() tells how the guest ended */
    if (!d->suspended) {
        if (!d->late)
            return 0;
        rc = look_at_guest(d); /* the guest may have stopped after its request was given up */
        if (rc != SUSPENDED)
            return rc;
        d->suspended = came_late = true;
    }
    rc = is_taken(d);
    if (d->foreign)
        return rc < 0 ? rc : -ESHUTDOWN;
    /* rc < 0: xenstored does not answer. Then nobody else can have asked, and the guest has to run. */
    rc = xen_emulator_run(d);
    if (rc)
        return rc; /* the device model hangs. A guest that ran now would lose what it writes to its devices */
    rc = xen_resume_with(d->libs, d->store, d->domid, &d->registers);
    if (rc)
        return look_at_guest(d) == -ESHUTDOWN ? -ESHUTDOWN : rc;
    d->suspended = d->late = false;
    keep(d, 0);
    return came_late;
}
