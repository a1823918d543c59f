#include "strict.h"
#include "light.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>

#include "arena.h"
#include "clock.h"
#include "device_state.h"
#include "domain.h"
#include "interposer.h"

/* Between two full epochs. It bounds the age of QEMU's clock in the replica, and the time until a mismatch is found. */
#define AUDIT_INTERVAL_NS INT64_C(10000000000)
/* For requests in flight. A longer wait would often be futile: the write log may be full, or a vCPU may have stopped
 * between a request and its doorbell. `stop` handles both. */
#define REQUEST_WAIT_NS 5000000
#define MAX_FD 256 /* the page is the first file that QEMU opens, after the few that libxl passes to it */

_Static_assert(XEN_DEVICE_NAME == XEN_SECTION_NAME, "the name of a device is that of its section");
_Static_assert(sizeof(struct xen_interposer_page) <= XEN_INTERPOSER_SIZE, "the structure must fit its page");

/* The mapping of a ring's index in guest memory. */
struct ring {
    uint64_t address;
    uint8_t *page; /* NULL: not mapped */
};

struct xen_light {
    struct xen_domain *domain;
    struct xen_interposer_page *page; /* NULL: QEMU has no interposer */
    struct xen_light_stats *stats;
    uint64_t epochs;                  /* counted so far */

    /* The base. */
    enum xen_epoch_kind obstacle;     /* why it is unusable; XEN_EPOCH_LIGHT: it is usable */
    uint8_t *base, *spare;            /* two of `buffers`; a new state is read into the spare one */
    uint32_t length;
    struct xen_device_layout layout;
    uint32_t accesses;                /* the page's count before it was saved */
    int64_t saved_ns;
    uint64_t p2m_generation;          /* of the domain, when the rings were mapped */
    struct { struct ring available, used; } rings[XEN_QUEUES];

    /* The present epoch. */
    enum xen_epoch_kind kind;         /* XEN_FULL_LONG_SUSPEND, unless xen_light_park() was called */
    uint16_t indexes[XEN_QUEUES];     /* of the used rings, at the last examine() */
    uint32_t next_accesses;           /* `accesses` for the state that QEMU is saving */

    uint8_t buffers[2][CK_DEVICES_SIZE]; /* only their used parts take memory */
};

/* ------------------------------------------------------------ the interposer's page */

static bool is_page(const char *link)
{
    static const char expected[] = "/memfd:" XEN_INTERPOSER_NAME " (deleted)";
    char target[sizeof expected];

    return readlink(link, target, sizeof target) == sizeof expected - 1
           && memcmp(target, expected, sizeof expected - 1) == 0;
}

/* Map the page at this path in /proc. An unprivileged QEMU must not make the engine open another file, or fault on a
 * truncated one. So the file is first pinned without being opened, and must be sealed. */
static void *map_page(const char *link)
{
    int pinned = open(link, O_PATH | O_CLOEXEC), fd = -1, seals;
    void *page = MAP_FAILED;
    struct stat file;
    char own[32];

    if (pinned < 0)
        return NULL;
    snprintf(own, sizeof own, "/proc/self/fd/%d", pinned);
    if (is_page(own) && fstat(pinned, &file) == 0 && S_ISREG(file.st_mode))
        fd = open(own, O_RDWR | O_NONBLOCK | O_CLOEXEC);
    close(pinned);
    if (fd < 0)
        return NULL;
    seals = fcntl(fd, F_GET_SEALS); /* with vm.memfd_noexec, the kernel adds F_SEAL_EXEC */
    if (seals > 0 && seals & F_SEAL_SHRINK && fstat(fd, &file) == 0 && file.st_size == XEN_INTERPOSER_SIZE)
        page = mmap(NULL, XEN_INTERPOSER_SIZE, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_POPULATE, fd, 0);
    close(fd);
    return page == MAP_FAILED ? NULL : page;
}

/* NULL: the process has no interposer of this version. */
static struct xen_interposer_page *find_page(int pid)
{
    for (int fd = 0; fd < MAX_FD; fd++) {
        char link[48];

        snprintf(link, sizeof link, "/proc/%d/fd/%d", pid, fd);
        if (is_page(link))
            return map_page(link);
    }
    return NULL;
}

static void unpark(struct xen_interposer_page *page, enum xen_loop_request request)
{
    if (atomic_exchange(&page->request, request) == XEN_LOOP_PARK)
        xen_futex_wake(&page->request);
}

void xen_light_release(int pid)
{
    struct xen_interposer_page *page = find_page(pid);

    if (page) {
        unpark(page, XEN_LOOP_RUN);
        munmap(page, XEN_INTERPOSER_SIZE);
    }
}

/* ------------------------------------------------------------ the rings */

static void unmap_ring(struct xen_light *l, struct ring *ring)
{
    struct xen_libs *libs = l->domain->libs;

    if (ring->page)
        libs->xenforeignmemory_unmap(libs->memory, ring->page, 1);
    ring->page = NULL;
}

/* Unmap the rings of the queues from number `first` on. */
static void unmap_rings(struct xen_light *l, uint32_t first)
{
    for (uint32_t i = first; i < XEN_QUEUES; i++) {
        unmap_ring(l, &l->rings[i].available);
        unmap_ring(l, &l->rings[i].used);
    }
}

static bool map_ring(struct xen_light *l, struct ring *ring, uint64_t address)
{
    struct xen_libs *libs = l->domain->libs;
    unsigned long pfn = address >> CK_PAGE_SHIFT;

    if (ring->address != address)
        unmap_ring(l, ring);
    ring->address = address;
    if (!ring->page && pfn < l->domain->nr_pfns)
        ring->page = libs->xenforeignmemory_map(libs->memory, l->domain->domid, PROT_READ, 1, &pfn, NULL);
    return ring->page != NULL;
}

static uint16_t index_of(const struct ring *ring)
{
    return __atomic_load_n((const uint16_t *)(ring->page + ring->address % CK_PAGE_SIZE), __ATOMIC_ACQUIRE);
}

/* ------------------------------------------------------------ attach */

int xen_light_enable(struct xen_domain *d, int pid, struct xen_light_stats *stats)
{
    struct xen_light *l = calloc(1, sizeof *l);

    if (!l)
        return -ENOMEM;
    l->domain = d;
    l->stats = stats;
    l->base = l->buffers[0];
    l->spare = l->buffers[1];
    l->kind = XEN_FULL_LONG_SUSPEND;
    l->page = find_page(pid);
    stats->ended = l->page && l->page->mismatch;
    l->obstacle = !l->page ? XEN_FULL_NO_INTERPOSER : stats->ended ? XEN_FULL_MISMATCH : XEN_FULL_PERIODIC;
    d->light = l;
    return 0;
}

void xen_light_free(struct xen_light *l)
{
    if (!l)
        return;
    unmap_rings(l, 0);
    if (l->page) {
        unpark(l->page, XEN_LOOP_RUN);
        munmap(l->page, XEN_INTERPOSER_SIZE);
    }
    free(l);
}

void xen_light_write_trailer(struct xen_light *l, uint8_t *trailer)
{
    uint16_t cached = l->page ? l->page->cached_disks : 0;
    char text[XEN_TRAILER_SIZE + 1];

    snprintf(text, sizeof text, "cached-disks=0x%04x", cached);
    memcpy(trailer, text, XEN_TRAILER_SIZE);
    l->stats->flushes_each_write = l->page && cached != XEN_ALL_DISKS;
}

/* ------------------------------------------------------------ the decision */

/* The devices that guests commonly keep using, with their ports and interrupts on a PC. */
static const struct { uint32_t kind; uint64_t first, last; enum xen_epoch_kind cause; } legacy_devices[] = {
    { XEN_ACCESS_PORT, 0x3f8, 0x3ff, XEN_FULL_SERIAL_PORT }, { XEN_ACCESS_PORT, 0x2f8, 0x2ff, XEN_FULL_SERIAL_PORT },
    { XEN_ACCESS_ISA_IRQ, 3, 4, XEN_FULL_SERIAL_PORT },
    { XEN_ACCESS_PORT, 0x1f0, 0x1f7, XEN_FULL_CD_DRIVE }, { XEN_ACCESS_PORT, 0x3f6, 0x3f6, XEN_FULL_CD_DRIVE },
    { XEN_ACCESS_PORT, 0x170, 0x177, XEN_FULL_CD_DRIVE }, { XEN_ACCESS_PORT, 0x376, 0x376, XEN_FULL_CD_DRIVE },
    { XEN_ACCESS_ISA_IRQ, 14, 15, XEN_FULL_CD_DRIVE },
};

static enum xen_epoch_kind classify_last_access(struct xen_light *l)
{
    uint32_t kind = l->page->last_kind;
    uint64_t address = l->page->last_address;

    if (kind == XEN_ACCESS_MONITOR)
        return XEN_FULL_MONITOR;
    if (kind == XEN_ACCESS_TIMEOUT)
        return XEN_FULL_LONG_PAUSE;
    for (size_t i = 0; i < sizeof legacy_devices / sizeof *legacy_devices; i++)
        if (kind == legacy_devices[i].kind && legacy_devices[i].first <= address && address <= legacy_devices[i].last)
            return legacy_devices[i].cause;
    l->stats->access_kind = kind;
    l->stats->access_address = address;
    return XEN_FULL_OTHER_ACCESS;
}

/* Return XEN_EPOCH_LIGHT if the base, with `indexes`, is QEMU's state. That is final only if QEMU is parked or
 * stopped. */
static enum xen_epoch_kind examine(struct xen_light *l)
{
    enum xen_epoch_kind kind = XEN_EPOCH_LIGHT;

    if (l->obstacle != XEN_EPOCH_LIGHT)
        return l->obstacle;
    if (l->page->accesses != l->accesses)
        return classify_last_access(l);
    if (l->p2m_generation != l->domain->p2m_generation)
        return XEN_FULL_MEMORY_MAP;
    for (uint32_t i = 0; i < l->layout.nr_queues; i++) {
        const struct xen_queue *queue = &l->layout.queues[i];

        l->indexes[i] = index_of(&l->rings[i].used);
        if (queue->changes_state && l->indexes[i] != queue->index)
            return XEN_FULL_CONTROL_QUEUE;
        if (queue->has_requests && l->indexes[i] != index_of(&l->rings[i].available))
            kind = XEN_FULL_BUSY;
    }
    return kind;
}

/* Park the main loop at its first sleep without a request in flight. Leaves a request in the page for any result. */
static enum xen_epoch_kind park(struct xen_light *l)
{
    int64_t deadline = ck_now_ns() + REQUEST_WAIT_NS;

    for (;;) {
        enum xen_epoch_kind kind = XEN_FULL_BUSY;
        uint32_t sleeps;
        int64_t left;

        l->page->request = XEN_LOOP_PARK;
        sleeps = l->page->sleeps;
        if (sleeps % 2 == 1)
            kind = examine(l);
        left = deadline - ck_now_ns();
        if (kind != XEN_FULL_BUSY || left <= 0)
            return kind;
        if (sleeps % 2 == 1)
            unpark(l->page, XEN_LOOP_NOTIFY); /* the main loop completes the requests */
        xen_futex_wait(&l->page->sleeps, sleeps, (struct timespec){ .tv_nsec = left });
    }
}

static void end_light_epochs(struct xen_light *l)
{
    l->page->mismatch = 1;
    l->obstacle = XEN_FULL_MISMATCH;
    unmap_rings(l, 0);
    l->stats->mismatches++;
    __atomic_store_n(&l->stats->ended, true, __ATOMIC_RELEASE); /* last: its reader also reads `device` */
}

static void count_epoch(struct xen_light *l)
{
    l->stats->epochs[l->kind]++;
    l->stats->recent[l->epochs++ % XEN_RECENT_EPOCHS] = (uint8_t)l->kind;
    l->kind = XEN_FULL_LONG_SUSPEND;
}

/* ------------------------------------------------------------ a light epoch */

bool xen_light_park(struct xen_light *l, bool responds)
{
    l->kind = examine(l);
    if (l->kind != XEN_EPOCH_LIGHT && l->kind != XEN_FULL_BUSY)
        return false;
    if (!responds)
        l->kind = XEN_FULL_UNRESPONSIVE;
    else if (ck_now_ns() - l->saved_ns >= AUDIT_INTERVAL_NS)
        l->kind = XEN_FULL_PERIODIC;
    else
        l->kind = park(l);
    if (l->kind != XEN_EPOCH_LIGHT)
        unpark(l->page, XEN_LOOP_RUN);
    return l->kind == XEN_EPOCH_LIGHT;
}

static void set_indexes(struct xen_light *l)
{
    for (uint32_t i = 0; i < l->layout.nr_queues; i++)
        xen_state_set_index(l->base, &l->layout.queues[i], l->indexes[i]);
}

int64_t xen_light_state(struct xen_light *l, const uint8_t **state)
{
    bool has_moved = false;

    /* First the rings, and then the accesses: a main loop that continues by itself counts one before it uses a ring. */
    for (uint32_t i = 0; l->kind == XEN_EPOCH_LIGHT && i < l->layout.nr_queues; i++)
        has_moved |= index_of(&l->rings[i].used) != l->indexes[i];
    atomic_thread_fence(memory_order_seq_cst);
    if (l->kind == XEN_EPOCH_LIGHT && l->page->accesses != l->accesses)
        l->kind = classify_last_access(l);
    if (l->kind == XEN_EPOCH_LIGHT && l->p2m_generation != l->domain->p2m_generation)
        l->kind = XEN_FULL_MEMORY_MAP; /* the indexes may be from frames that the guest no longer has */
    if (l->kind == XEN_EPOCH_LIGHT && has_moved) { /* QEMU uses its queues outside the parked main loop */
        strcpy(l->stats->device, "virtio");
        end_light_epochs(l);
        l->kind = XEN_FULL_MISMATCH;
    }
    if (l->kind != XEN_EPOCH_LIGHT)
        return -EAGAIN;
    set_indexes(l);
    *state = l->base;
    return l->length;
}

void xen_light_unpark(struct xen_light *l)
{
    unpark(l->page, XEN_LOOP_RUN);
    count_epoch(l);
}

/* ------------------------------------------------------------ a full epoch */

void xen_light_begin_full(struct xen_light *l)
{
    if (l->kind == XEN_EPOCH_LIGHT)
        l->kind = XEN_FULL_LONG_SUSPEND;
    if (!l->page)
        return;
    unpark(l->page, XEN_LOOP_RUN);
    l->next_accesses = l->page->accesses; /* a later one may be missing in the state */
}

/* If this epoch could have been a light one, compare its predicted state with the saved one in `spare`. */
static void audit(struct xen_light *l, uint32_t length)
{
    char differing[XEN_SECTION_NAME];

    if (examine(l) != XEN_EPOCH_LIGHT)
        return;
    set_indexes(l);
    l->stats->audits++;
    if (!xen_state_matches(l->base, l->length, &l->layout, l->spare, length, differing)) {
        strcpy(l->stats->device, differing);
        end_light_epochs(l);
    }
}

/* Parse the new base, and map its rings. Returns its obstacle. */
static enum xen_epoch_kind prepare_base(struct xen_light *l)
{
    enum xen_parse_result parsed = xen_state_parse(l->base, l->length, &l->layout);

    if (parsed != XEN_STATE_PARSED) {
        strcpy(l->stats->device, l->layout.refused);
        return parsed == XEN_STATE_DRIVER ? XEN_FULL_DRIVER : XEN_FULL_UNKNOWN_DEVICE;
    }
    unmap_rings(l, l->p2m_generation == l->domain->p2m_generation ? l->layout.nr_queues : 0);
    l->p2m_generation = l->domain->p2m_generation;
    for (uint32_t i = 0; i < l->layout.nr_queues; i++) {
        const struct xen_queue *queue = &l->layout.queues[i];

        if (!map_ring(l, &l->rings[i].available, queue->available) || !map_ring(l, &l->rings[i].used, queue->used))
            return XEN_FULL_MEMORY_MAP;
        if (index_of(&l->rings[i].used) != queue->index)
            return XEN_FULL_BUSY; /* the state has a request in flight, which each failover would repeat */
    }
    memcpy(l->page->doorbells, l->layout.doorbells, sizeof l->layout.doorbells);
    return XEN_EPOCH_LIGHT;
}

void xen_light_end_full(struct xen_light *l, int fd, uint64_t length)
{
    uint8_t *saved = l->spare;

    count_epoch(l);
    if (!l->page || l->stats->ended || length > CK_DEVICES_SIZE || pread(fd, saved, length, 0) != (ssize_t)length)
        return;
    audit(l, (uint32_t)length);
    if (!l->stats->ended) {
        l->spare = l->base;
        l->base = saved;
        l->length = (uint32_t)length;
        l->accesses = l->next_accesses;
        l->saved_ns = ck_now_ns();
        l->obstacle = prepare_base(l);
    }
    if (l->obstacle != XEN_EPOCH_LIGHT)
        unmap_rings(l, 0); /* a mapping keeps its frame charged to the guest */
}
