#include "strict.h"
#include "emulator.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "clock.h"
#include "domain.h"
#include "light.h"

/* libxl gives each device model two QMP sockets. It uses the first itself, briefly for each command and for at most
 * 10 s. The second is for xentop, which works without it, so the engine can keep it open. */
#define LIBXL_SOCKET "%s/qmp-libxl-%u"
#define OUR_SOCKET   "%s/qmp-libxenstat-%u"

#define COMMAND_TIMEOUT (10 * INT64_C(1000000000)) /* ns; libxl's timeout for each command */
#define LOG_ON "{\"enable\":true}"
#define LOG_INTERVAL INT64_C(100000000) /* ns; see renew_log(). libxl disables the log after its helper has exited */
#define PROBE_TIMEOUT INT64_C(1000000000) /* ns; see responds(). A healthy QEMU needs about a millisecond */
#define TRIES 3 /* a dead engine's command may still arrive in between, but hardly two */

/* libxl's record of a device model's state (docs/specs/libxl-migration-stream of Xen). */
#define EMULATOR_CONTEXT 3u
#define QEMU 2u
#define SIGNATURE 0x4d564551u /* "QEVM", with which QEMU's state begins */
struct record { uint32_t type, length, emulator, index; };

struct xen_emulator {
    struct xen_qmp qmp;
    char directory[64];
    char save[96];   /* arguments of the command that saves the state */
    int state, sink; /* the state file: this process reads `state`, and the device model writes `sink` */
    int64_t log_ns;  /* when its log was last enabled */
    long log_pid;    /* the kernel's last PID at that time */
    int64_t probe_ns; /* after a light epoch: since when a reply has been outstanding */
    int64_t stopping; /* ID of the stop command */
    int stop_rc;     /* while `stopped`: the result of xen_emulator_stop() */
    int64_t saving;  /* ID of the save command; 0 once it has succeeded */
    bool parked;     /* for a light epoch */
    bool stopped;    /* the device model is stopped, or may be */
    bool lost;       /* it has not replied to "cont", or the connection broke and it has closed the state file */
};

static int64_t command_deadline(void)
{
    return ck_now_ns() + COMMAND_TIMEOUT;
}

/* ------------------------------------------------------------ attach */

/* Create the state file, and pass it to the device model, which refers to it by its fdset ID. */
static int make_file(struct xen_emulator *e)
{
    char path[32];
    const char *answer, *set;
    int rc;

    e->state = memfd_create("device model", MFD_CLOEXEC);
    if (e->state < 0)
        return -errno;
    snprintf(path, sizeof path, "/proc/self/fd/%d", e->state);
    e->sink = open(path, O_WRONLY | O_CLOEXEC); /* QEMU requires the access mode to match exactly */
    if (e->sink < 0)
        return -errno;
    rc = xen_qmp_execute(&e->qmp, "add-fd", NULL, e->sink, command_deadline(), &answer);
    if (rc)
        return rc;
    set = strstr(answer, "\"fdset-id\": ");
    if (!set)
        return -EPROTO;
    snprintf(e->save, sizeof e->save, "{\"filename\":\"/dev/fdset/%ld\",\"live\":false}",
             strtol(set + strlen("\"fdset-id\": "), NULL, 10));
    return 0;
}

int xen_emulator_connect(struct xen_domain *d, const char *directory)
{
    struct xen_dominfo info;
    struct xen_emulator *e;
    char path[128];
    int rc = xen_domain_state(d->libs, d->domid, &info);

    if (rc || !xen_has_emulator(&info))
        return rc;
    e = malloc(sizeof *e);
    if (!e)
        return -ENOMEM;
    *e = (struct xen_emulator){ .qmp.fd = -1, .state = -1, .sink = -1 };
    snprintf(e->directory, sizeof e->directory, "%s", directory);
    snprintf(path, sizeof path, OUR_SOCKET, directory, d->domid);
    d->emulator = e;
    xen_save_running(&d->save_scan, d->domid); /* the first scan is the slowest, so do it outside a checkpoint */
    rc = xen_qmp_connect(&e->qmp, path, command_deadline());
    if (rc)
        xen_libs_set_error("its device model does not listen at %s", path);
    return rc ? rc : make_file(e);
}

int xen_emulator_start_log(struct xen_domain *d)
{
    struct xen_emulator *e = d->emulator;

    return e ? xen_qmp_execute(&e->qmp, "xen-set-global-dirty-log", LOG_ON, -1, command_deadline(), NULL) : 0;
}

void xen_emulator_close(struct xen_domain *d)
{
    struct xen_emulator *e = d->emulator;

    if (!e)
        return;
    xen_qmp_close(&e->qmp);
    if (e->state >= 0)
        close(e->state);
    if (e->sink >= 0)
        close(e->sink);
    free(e);
    d->emulator = NULL;
}

int xen_emulator_query(struct xen_domain *d, const char *command, char *answer, uint32_t size)
{
    const char *line;
    int rc = d->emulator ? xen_qmp_execute(&d->emulator->qmp, command, NULL, -1, command_deadline(), &line) : 0;

    if (rc || !d->emulator)
        return rc;
    snprintf(answer, size, "%s", line);
    return 1;
}

/* ------------------------------------------------------------ checkpoint */

/* An interrupted `xl save` disables the device model's log. Enabling it is a third of a checkpoint's QMP traffic, so
 * frequent checkpoints omit that while no process, and thus no save helper, has been started. */
static int renew_log(struct xen_emulator *e, long last_pid)
{
    int64_t now = ck_now_ns(), id;

    if (last_pid && last_pid == e->log_pid && now - e->log_ns < LOG_INTERVAL)
        return 0;
    id = xen_qmp_send(&e->qmp, "xen-set-global-dirty-log", LOG_ON, -1);
    if (id < 0)
        return (int)id;
    e->log_pid = last_pid;
    e->log_ns = now;
    return 0;
}

/* Send the commands that stop the device model and save its state. Returns -EINPROGRESS, or the error. */
static int send_stop(struct xen_emulator *e, long last_pid)
{
    int rc;

    e->stopping = xen_qmp_send(&e->qmp, "stop", NULL, -1);
    rc = e->stopping < 0 ? (int)e->stopping : renew_log(e, last_pid);
    if (rc)
        return rc;
    lseek(e->sink, 0, SEEK_SET); /* the device model shares this offset */
    e->saving = xen_qmp_send(&e->qmp, "xen-save-devices-state", e->save, -1);
    return e->saving < 0 ? (int)e->saving : -EINPROGRESS;
}

/* A QEMU that hangs in its sleep appears to be idle. So the reply to the last renew_log() must arrive in time. */
static bool responds(struct xen_emulator *e)
{
    int rc = e->qmp.id ? xen_qmp_wait(&e->qmp, (int64_t)e->qmp.id, 0, NULL) : 0;

    return rc == 0 || (rc == -ETIMEDOUT && ck_now_ns() - e->probe_ns < PROBE_TIMEOUT);
}

bool xen_emulator_park(struct xen_domain *d)
{
    struct xen_emulator *e = d->emulator;

    if (!e || !d->light || e->stopped)
        return false;
    if (!e->parked)
        e->parked = xen_light_park(d->light, responds(e));
    return e->parked;
}

int xen_emulator_stop(struct xen_domain *d, int64_t deadline)
{
    struct xen_emulator *e = d->emulator;

    if (!e)
        return 0;
    if (!e->stopped) {
        if (d->light)
            xen_light_begin_full(d->light);
        e->parked = false;
        e->stopped = true; /* even if sending fails */
        e->stop_rc = send_stop(e, d->save_scan.last);
    }
    if (e->stop_rc == -EINPROGRESS) {
        int rc = xen_qmp_wait(&e->qmp, e->stopping, deadline, NULL);

        if (rc != -ETIMEDOUT)
            e->stop_rc = rc;
    }
    return e->stop_rc;
}

/* Wait for the state of the stopped device model. Returns its length, or a negative errno. */
static int64_t wait_for_state(struct xen_emulator *e, int64_t deadline)
{
    int rc = e->stop_rc;

    if (rc == 0 && e->saving)
        rc = xen_qmp_wait(&e->qmp, e->saving, deadline, NULL);
    if (rc)
        return rc;
    e->saving = 0;
    return lseek(e->sink, 0, SEEK_CUR); /* the rest of an earlier, longer state may follow */
}

int64_t xen_devices(void *domain, uint8_t *buffer, uint64_t capacity)
{
    struct xen_domain *d = domain;
    struct xen_emulator *e = d->emulator;
    struct record header = { .type = EMULATOR_CONTEXT, .emulator = QEMU };
    const uint8_t *predicted = NULL;
    uint64_t length, padded, trailer = d->light ? XEN_TRAILER_SIZE : 0;
    uint32_t signature;
    int64_t rc;

    if (!d->suspended)
        return -EINVAL;
    if (!e)
        return 0;
    rc = e->parked ? xen_light_state(d->light, &predicted) : wait_for_state(e, command_deadline());
    if (rc < 0)
        return rc;
    length = (uint64_t)rc;
    padded = (sizeof header + length + trailer + 7) / 8 * 8;
    if (padded > capacity)
        return -ENOSPC;
    if (predicted)
        memcpy(buffer + sizeof header, predicted, length);
    else if (length < sizeof signature || pread(e->state, buffer + sizeof header, length, 0) != (ssize_t)length)
        return -EIO;
    memcpy(&signature, buffer + sizeof header, sizeof signature);
    if (signature != SIGNATURE)
        return -EPROTO;
    if (trailer)
        xen_light_write_trailer(d->light, buffer + sizeof header + length);
    length += trailer;
    header.length = (uint32_t)length + 8;
    memcpy(buffer, &header, sizeof header);
    memset(buffer + sizeof header + length, 0, padded - sizeof header - length);
    return (int64_t)padded;
}

static void unpark(struct xen_domain *d)
{
    struct xen_emulator *e = d->emulator;

    e->parked = false;
    xen_light_unpark(d->light);
    if (!e->qmp.id)
        e->probe_ns = ck_now_ns();
    renew_log(e, d->save_scan.last); /* if this fails, no reply follows, and responds() detects that */
}

int xen_emulator_run(struct xen_domain *d)
{
    struct xen_emulator *e = d->emulator;
    int64_t deadline = command_deadline(), length;
    int rc;

    if (e && e->parked)
        unpark(d);
    if (!e || !e->stopped)
        return 0;
    if (d->light && (length = wait_for_state(e, deadline)) >= 0)
        xen_light_end_full(d->light, e->state, (uint64_t)length);
    rc = e->lost ? -ECONNRESET : xen_qmp_execute(&e->qmp, "cont", NULL, -1, deadline, NULL);
    if (rc && rc != -ETIMEDOUT) { /* QEMU is dead, or only the connection is broken: try the other socket */
        if (!e->lost)
            xen_qmp_close(&e->qmp);
        rc = xen_emulator_release(d->libs, d->domid, e->directory, &e->qmp, COMMAND_TIMEOUT);
        e->lost = rc != -ESHUTDOWN;
    }
    e->lost |= rc == -ETIMEDOUT;
    e->stopped = rc != 0;
    e->stop_rc = rc; /* after a failure it may continue at any time, so no checkpoint is possible */
    return rc;
}

bool xen_emulator_is_lost(const struct xen_domain *d)
{
    return d->emulator && d->emulator->lost;
}

/* ------------------------------------------------------------ after a dead engine */

/* Send "cont", followed by a status query. */
static int send_cont(struct xen_qmp *q)
{
    int64_t id = xen_qmp_send(q, "cont", NULL, -1);

    if (id > 0)
        id = xen_qmp_send(q, "query-status", NULL, -1);
    return id < 0 ? (int)id : 0;
}

/* A guest without PV drivers powers off through its device model, which passes that on to Xen and stops for good. Xen
 * ignores the request if a suspend has begun, so repeat it. Returns -ESHUTDOWN, or the error. */
static int complete_power_off(struct xen_libs *libs, uint32_t domid, const struct xen_dominfo *info)
{
    if (xen_is_suspended(info)) {
        struct xen_store *store = libs->xs_open(0);
        int rc = store ? xen_clear_shutdown(libs, store, domid) : -errno;

        if (store)
            libs->xs_close(store);
        if (rc)
            return rc;
    }
    return libs->xc_domain_shutdown(libs->ctrl, domid, XEN_SHUTDOWN_POWEROFF) < 0 ? -errno : -ESHUTDOWN;
}

int xen_emulator_release(struct xen_libs *libs, uint32_t domid, const char *directory, struct xen_qmp *q,
                         int64_t timeout_ns)
{
    int64_t deadline = ck_now_ns() + timeout_ns;
    struct xen_dominfo info;
    const char *answer;
    char path[128];
    int rc = xen_domain_state(libs, domid, &info);

    if (rc || !xen_has_emulator(&info))
        return rc;
    if (q->fd < 0) {
        /* Not the dead engine's socket: that stays busy for seconds, until the kernel has unmapped the guest. */
        snprintf(path, sizeof path, LIBXL_SOCKET, directory, domid);
        rc = xen_qmp_connect(q, path, deadline);
        if (rc == -ENOENT || rc == -ECONNREFUSED)
            return 0; /* the device model is dead, too */
        if (rc == 0)
            rc = send_cont(q);
    }
    for (int tries = 1; rc == 0; tries++) {
        rc = xen_qmp_wait(q, (int64_t)q->id, deadline, &answer);
        if (rc == -ETIMEDOUT)
            return rc; /* the next call continues to wait for this reply */
        if (rc || strstr(answer, "\"running\": true"))
            break;
        if (strstr(answer, "\"status\": \"shutdown\""))
            rc = complete_power_off(libs, domid, &info);
        else
            rc = tries == TRIES ? -ETIMEDOUT : send_cont(q); /* the next call starts over */
    }
    xen_qmp_close(q);
    return rc == -ECONNRESET ? 0 : rc; /* it has exited meanwhile */
}
