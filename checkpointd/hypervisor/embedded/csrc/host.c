/* See host.h. */
#include "../../../native/csrc/strict.h"
#include "host.h"

#include "inputlog.h"

#include <poll.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define NANOSECONDS 1000000000ll
/* A continuous program is woken at most this often, and then runs all steps that are due. */
#define TICK_NS 1000000ll           /* 1 ms: short compared with an epoch, long compared with a wakeup */
/* After a pause, the guest catches up by at most this much. */
#define CATCH_UP_NS 50000000ll      /* 50 ms: hides scheduling, does not turn a pause into a burst */
/* A secondary VM runs no step before it is forwarded, so a continuous program forwards its progress. */
#define FORWARD_TICKS 512u          /* steps; the VM catches up on that many in about 0.1 ms */
/* A request preempts the load, as an interrupt would. Otherwise a saturated guest would never reply. */
#define POLL_TICKS 256u             /* steps; a poll costs about as much as two */

static int64_t now_ns(void)
{
    struct timespec t;

    clock_gettime(CLOCK_MONOTONIC, &t);
    return t.tv_sec * NANOSECONDS + t.tv_nsec;
}

/* ---- setup ---- */

static struct control *control_new(uint64_t nr_pfns, int *fd)
{
    pthread_mutexattr_t attr;
    uint64_t bytes = control_bytes(nr_pfns);

    *fd = memfd_create("checkpointd-control", MFD_CLOEXEC);
    if (*fd < 0 || ftruncate(*fd, (off_t)bytes) != 0)
        return NULL;
    struct control *c = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, *fd, 0);
    if (c == MAP_FAILED)
        return NULL;
    c->abi = CONTROL_ABI;
    c->nr_pfns = nr_pfns;
    pthread_mutexattr_init(&attr);
    pthread_mutexattr_setpshared(&attr, PTHREAD_PROCESS_SHARED);
    pthread_mutexattr_setrobust(&attr, PTHREAD_MUTEX_ROBUST);
    pthread_mutex_init(&c->log_lock, &attr);
    pthread_mutexattr_destroy(&attr);
    return c;
}

struct host *host_new(int memory_fd, uint64_t nr_pfns, const uint64_t *populated, uint64_t seed, int udp_fd,
                      int input_log_fd, uint64_t output_limit_bytes)
{
    struct host *h = calloc(1, sizeof *h);

    if (!h)
        return NULL;
    h->mapper.socket = h->control_fd = -1;
    h->kick = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    h->notify = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    h->done = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    pthread_mutex_init(&h->balloon_lock, NULL);
    h->control = control_new(nr_pfns, &h->control_fd);
    h->machine = h->control ? machine_new(memory_fd, nr_pfns, populated, seed) : NULL;
    if (!h->machine || h->kick < 0 || h->notify < 0 || h->done < 0
        || nic_init(&h->nic, udp_fd, output_limit_bytes, h->control, &h->faults) != 0) {
        int error = errno;
        /* The process exits after this failure (host.py), which frees the rest. */
        free(h);
        errno = error;
        return NULL;
    }
    machine_share(h->machine, h->control);
    h->input_log = input_log_fd;
    return h;
}

int host_add_disk(struct host *h, uint64_t bytes, int fd, int memory, int era_map)
{
    return disk_init(&h->disk, bytes, fd, memory, era_map, h->kick, &h->faults);
}

int host_boot(struct host *h, const char *program, const uint8_t uuid[16])
{
    log_lock(h->control);
    int rc = guest_boot(h->machine, program, uuid, h->disk.blocks);
    log_unlock(h->control);
    return rc;
}

uint64_t host_step(const struct host *h)
{
    return guest_step_number(h->machine);
}

/* ---- the guest thread ---- */

/* End the guest. The disk is drained first, so that an engine can replicate all of the guest's writes. A paused
 * guest may have been handed over because its disk hangs, so it ends at once. `ended` is stored before the
 * notifications. */
static void finish(struct host *h, uint32_t reason)
{
    if (!LOAD(h->control->paused))
        disk_drain(&h->disk);
    STORE(h->control->ended, reason);
    event_signal(h->notify);
    event_signal(h->done);
}

/* A fatal error of the host. The guest has not shut down, so `ended` is unchanged. */
static bool fail(struct host *h, int rc)
{
    STORE(h->failure, rc);
    event_signal(h->done);
    return false;
}

static void submit(struct host *h, uint32_t slot)
{
    const void *data;
    const struct disk_request *request = guest_disk_request(h->machine, slot, &data);

    disk_submit(&h->disk, slot, request->block, data);
}

/* Write the step that has just run to the packet feed. */
static void forward_step(struct host *h, enum step_kind kind, const struct sockaddr_storage *from, socklen_t from_bytes,
                         const void *input, uint32_t bytes)
{
    struct forwarded_step step = { .step = guest_step_number(h->machine), .last_input = h->last_input, .kind = kind };

    nic_forward(&h->nic, &step, from, from_bytes, input, bytes);
    h->last_forwarded = step.step;
    if (kind != STEP_TICK)
        h->last_input = step.step;
}

/* One step, logged first if it has input. Returns false once the guest has ended. */
static bool run_step(struct host *h, enum step_kind kind, const struct sockaddr_storage *from, socklen_t from_bytes,
                     const void *input, uint32_t bytes, uint32_t *changed)
{
    struct step_result result;
    int rc = 0;

    fault_pass(&h->faults, FAULT_HOST_STEP);
    if (kind != STEP_TICK) {
        rc = inputlog_append(h->input_log, guest_step_number(h->machine) + 1, (uint16_t)kind, from,
                             input, bytes);
        fault_pass(&h->faults, FAULT_HOST_INPUT_LOGGED);
    }
    if (rc == 0) {
        log_lock(h->control);
        rc = guest_step(h->machine, kind, input, bytes, &result);
        log_unlock(h->control);
    }
    if (rc != 0)
        return fail(h, rc);     /* an input that is not in the log must not be run */
    /* A step that ends the guest is not forwarded: the secondary VM must remain a copy that can be promoted. */
    if (kind != STEP_TICK && result.end == END_NONE)
        forward_step(h, kind, from, from_bytes, input, bytes);
    if (changed)
        *changed = result.changed;
    if (result.written) {
        struct requester *requester = &h->requesters[result.written - 1];

        memset(requester, 0, sizeof *requester);
        if (from)
            *requester = (struct requester){ *from, from_bytes };
        submit(h, result.written - 1);
    }
    if (result.reply_bytes && from_bytes)
        nic_send(&h->nic, from, from_bytes, result.reply, result.reply_bytes);
    STORE(h->control->step, guest_step_number(h->machine));     /* its output is queued by then */
    if (result.end)
        finish(h, result.end);
    return result.end == END_NONE;
}

static bool stop_requested(struct host *h)
{
    struct control *c = h->control;

    return LOAD(h->stop) || LOAD(c->request) || LOAD(c->paused);
}

static void wait_for_kick(struct host *h)
{
    struct pollfd kick = { .fd = h->kick, .events = POLLIN };

    poll(&kick, 1, -1);
    event_drain(h->kick);
}

/* Stay suspended while the engine or the operator requests it. The context is written before `state`, because the
 * engine reads it as soon as its ticket appears there. */
static void stay_suspended(struct host *h)
{
    struct control *c = h->control;

    c->context_bytes = (uint32_t)guest_context(h->machine, c->context, sizeof c->context);
    c->devices_bytes = (uint32_t)guest_devices(h->machine, c->devices, sizeof c->devices);
    while (stop_requested(h) && !LOAD(h->stop)) {
        uint32_t ticket = LOAD(c->request);

        if (ticket != LOAD(c->state)) {
            STORE(c->state, ticket);
            if (ticket) {
                event_signal(h->notify);
                fault_pass(&h->faults, FAULT_HOST_SUSPENDED);
            }
        }
        wait_for_kick(h);
    }
    STORE(c->state, 0);
}

static bool serve_datagram(struct host *h)
{
    uint8_t data[DATAGRAM_MAX];
    struct sockaddr_storage from;
    socklen_t from_bytes = sizeof from;
    ssize_t n = recvfrom(h->nic.udp, data, sizeof data, MSG_DONTWAIT, (struct sockaddr *)&from, &from_bytes);

    if (n < 0)
        return true;    /* a spurious wakeup, or an ICMP error for an earlier reply */
    uint32_t bytes = guest_add_random(data, (uint32_t)n, h->random = guest_mix(h->random));
    return run_step(h, STEP_DATAGRAM, &from, from_bytes, data, bytes, NULL);
}

/* Reduce a balloon request to its feasible part before it is logged. That depends on the engine's mappings, which
 * replay cannot reproduce. The number of free frames can only grow in the meantime. */
static uint32_t plan_balloon(struct host *h, bool in, uint32_t *pfns, uint32_t nr)
{
    uint64_t budget = in ? machine_free_frames(h->machine) : nr;
    uint32_t kept = 0;

    for (uint32_t i = 0; i < nr && kept < budget; i++) {
        bool there = machine_page(h->machine, pfns[i]) != NULL;

        if (pfns[i] < h->machine->nr_pfns && there != in && guest_may_balloon(h->machine, pfns[i]))
            pfns[kept++] = pfns[i];
    }
    return kept;
}

static bool serve_balloon(struct host *h)
{
    uint32_t kind = LOAD(h->balloon_kind);

    if (kind == 0)
        return true;
    uint32_t nr = plan_balloon(h, kind == STEP_BALLOON_IN, h->balloon_pfns, h->balloon_pages);
    uint32_t changed = 0;
    bool alive = run_step(h, kind, NULL, 0, h->balloon_pfns, nr * 4, &changed);
    pthread_mutex_lock(&h->balloon_lock);
    h->balloon_changed = changed;
    STORE(h->balloon_kind, 0);
    pthread_mutex_unlock(&h->balloon_lock);
    event_signal(h->done);
    return alive;
}

/* Deliver disk completions to the guest. */
static bool serve_disk(struct host *h)
{
    uint32_t slot;

    while (!stop_requested(h) && disk_take_done(&h->disk, &slot)) {
        const struct requester *requester = &h->requesters[slot];

        if (!run_step(h, STEP_DISK_DONE, &requester->from, requester->from_bytes, &slot, sizeof slot, NULL))
            return false;
    }
    return true;
}

/* Whether the guest still has to read its disk, as it does when it boots. */
static bool is_booting(const struct host *h)
{
    return guest_disk_unread(h->machine) < h->disk.blocks;
}

static bool serve_boot(struct host *h)
{
    while (is_booting(h) && !stop_requested(h)) {
        struct disk_block block = { .block = guest_disk_unread(h->machine) };
        int rc = disk_find(&h->disk, &block);
        uint32_t bytes = block.block < h->disk.blocks ? sizeof block : sizeof block.block;

        if (rc != 0)
            return fail(h, rc);
        if (!run_step(h, STEP_DISK_READ, NULL, 0, &block, bytes, NULL))
            return false;
    }
    return true;
}

/* Steps without input per second. 0: the program only serves requests. */
static uint64_t tick_rate(const struct host *h)
{
    const struct guest_header *header = guest_header(h->machine);

    return header->dirty_pages * header->dirty_rate;
}

/* Run the steps that are due, until a datagram waits. `*due_ns` is the time of the next one. */
static bool serve_ticks(struct host *h, int64_t *due_ns)
{
    struct pollfd udp = { .fd = h->nic.udp, .events = POLLIN };
    int64_t period_ns = NANOSECONDS / (int64_t)tick_rate(h);
    int64_t now = now_ns();

    if (*due_ns < now - CATCH_UP_NS)
        *due_ns = now - CATCH_UP_NS;
    for (uint64_t n = 1; *due_ns <= now && !stop_requested(h); n++) {
        if (n % POLL_TICKS == 0 && poll(&udp, 1, 0) > 0)
            break;
        if (h->computes)
            h->computed = guest_compute(h->computed);
        if (!run_step(h, STEP_TICK, NULL, 0, NULL, 0, NULL))
            return false;
        *due_ns += period_ns;
    }
    if (guest_step_number(h->machine) >= h->last_forwarded + FORWARD_TICKS)
        forward_step(h, STEP_TICK, NULL, 0, NULL, 0);
    return true;
}

static void *run_guest(void *argument)
{
    struct host *h = argument;
    struct pollfd fds[] = { { .fd = h->kick, .events = POLLIN }, { .fd = h->nic.udp, .events = POLLIN } };
    int64_t due = now_ns();
    bool alive = true;

    while (alive && !LOAD(h->stop)) {
        struct timespec wait = { 0, 0 };

        if (stop_requested(h)) {
            stay_suspended(h);
            continue;
        }
        alive = serve_balloon(h) && serve_boot(h) && serve_disk(h);
        if (alive && is_booting(h))
            continue;
        if (alive && tick_rate(h))
            alive = serve_ticks(h, &due);
        if (!alive || stop_requested(h))
            continue;
        if (tick_rate(h)) {
            int64_t until = due - now_ns();

            if (until > 0) {    /* a program that is behind only polls for datagrams */
                until = until > TICK_NS ? until : TICK_NS;
                wait.tv_sec = until / NANOSECONDS;
                wait.tv_nsec = until % NANOSECONDS;
            }
        }
        if (ppoll(fds, 2, tick_rate(h) ? &wait : NULL, NULL) <= 0)
            continue;
        if (fds[0].revents)
            event_drain(h->kick);
        if (fds[1].revents && !stop_requested(h)) {
            uint64_t rate = tick_rate(h);

            alive = serve_datagram(h);
            if (tick_rate(h) != rate)   /* a new load starts at once, and has nothing to catch up on */
                due = now_ns();
        }
    }
    if (alive)
        finish(h, LOAD(h->stop));
    return NULL;
}

/* ---- control ---- */

/* Reissue the writes that were in flight at the end of the guest's last epoch, in their original order. */
static void resubmit(struct host *h)
{
    const struct disk_request *request;
    const void *data;
    uint64_t last = 0;

    for (;;) {
        uint32_t next = DISK_SLOTS;
        uint64_t number = UINT64_MAX;

        for (uint32_t slot = 0; slot < DISK_SLOTS; slot++) {
            request = guest_disk_request(h->machine, slot, &data);
            if (request && request->number > last && request->number < number) {
                next = slot;
                number = request->number;
            }
        }
        if (next == DISK_SLOTS)
            return;
        submit(h, next);
        last = number;
    }
}

int host_add_fault(struct host *h, const struct fault_rule *rule)
{
    return fault_add(&h->faults, rule);
}

int host_start(struct host *h, bool paused)
{
    const struct guest_header *header = guest_header(h->machine);
    struct program program;
    sigset_t all, before;

    if (!header || !program_parse(header->program, &program) || header->disk_blocks != h->disk.blocks)
        return -EINVAL;
    if (tick_rate(h) > TICK_RATE_MAX)
        return -EINVAL;
    h->computes = program.kind == PROGRAM_COMPUTE;
    h->last_input = h->last_forwarded = header->step;
    h->random = (uint64_t)now_ns();
    STORE(h->control->paused, paused);
    STORE(h->control->step, header->step);
    /* Only the main thread handles signals. */
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    int rc = nic_start(&h->nic);
    if (rc == 0)
        rc = disk_start(&h->disk);
    if (rc == 0)
        resubmit(h);
    if (rc == 0)
        rc = -pthread_create(&h->thread, NULL, run_guest, h);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    h->running = rc == 0;
    return rc;
}

void host_end(struct host *h, uint32_t reason)
{
    STORE(h->stop, reason);
    event_signal(h->kick);
    if (h->running)
        pthread_join(h->thread, NULL);
    h->running = false;
}

void host_free(struct host *h)
{
    if (h->running)
        host_end(h, END_DESTROYED);
    host_detach(h);
    nic_stop(&h->nic);
    disk_stop(&h->disk);
    machine_free(h->machine);
    munmap(h->control, control_bytes(h->control->nr_pfns));
    close(h->control_fd);
    close(h->kick);
    close(h->notify);
    close(h->done);
    close(h->input_log);
    free(h->balloon_pfns);
    pthread_mutex_destroy(&h->balloon_lock);
    free(h);
}

void host_pause(struct host *h, bool paused)
{
    STORE(h->control->paused, paused);
    event_signal(h->kick);
}

int host_balloon(struct host *h, bool in, const uint32_t *pfns, uint32_t nr)
{
    if (LOAD(h->balloon_kind))
        return -EBUSY;
    uint32_t *copy = malloc(nr ? nr * sizeof *copy : 1);
    if (!copy)
        return -ENOMEM;
    memcpy(copy, pfns, nr * sizeof *copy);
    pthread_mutex_lock(&h->balloon_lock);
    free(h->balloon_pfns);
    h->balloon_pfns = copy;
    h->balloon_pages = nr;
    STORE(h->balloon_kind, in ? STEP_BALLOON_IN : STEP_BALLOON_OUT);
    pthread_mutex_unlock(&h->balloon_lock);
    event_signal(h->kick);
    return 0;
}

int64_t host_balloon_result(struct host *h)
{
    pthread_mutex_lock(&h->balloon_lock);
    int64_t result = h->balloon_kind ? -EAGAIN : (int64_t)h->balloon_changed;
    pthread_mutex_unlock(&h->balloon_lock);
    return result;
}

int host_attach(struct host *h, int *fd)
{
    struct control *c = h->control;

    log_lock(c);
    memset(control_changed(c), 0, bitmap_words(c->nr_pfns) * 8);    /* the new engine has nothing mapped */
    log_unlock(c);
    return mapper_start(&h->mapper, h->machine, fd);
}

void host_detach(struct host *h)
{
    struct control *c = h->control;

    mapper_stop(&h->mapper);
    disk_detach(&h->disk);
    host_set_feed(h, -1);
    host_disable_log(h);
    STORE(c->request, 0);
    event_signal(h->kick);
}

void host_set_feed(struct host *h, int fd)
{
    ck_packet_ring_set_feed(h->nic.ring, fd);
}

void host_disable_log(struct host *h)
{
    log_lock(h->control);
    h->control->log_on = 0;
    log_unlock(h->control);
}

int host_enable_log(struct host *h)
{
    struct control *c = h->control;
    int rc = -EINVAL;

    log_lock(c);
    if (!c->log_on) {
        memset(control_dirty(c), 0, bitmap_words(c->nr_pfns) * 8);
        c->log_on = 1;
        rc = 0;
    }
    log_unlock(c);
    return rc;
}
