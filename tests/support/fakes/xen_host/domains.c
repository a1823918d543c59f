/*
 * Replaces the functions of ../xenlibs that know only one guest in one process. The domains are in the shared file
 * ROOT/domains. xenstore is the directory of ../xenstore.py, and watches read the written paths from ROOT/events.
 * A guest suspends and connects its devices immediately, and otherwise acts only through the host_*() functions.
 */
#include "libs.h"

#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/inotify.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

#pragma GCC diagnostic ignored "-Wunused-parameter"
#define PROTOTYPE(library, result, name, arguments) result name arguments;
XEN_FUNCTIONS(PROTOTYPE)

enum { PAGE = 4096, PFNS = 2048, STORE_PFN = PFNS - 4, CONSOLE_PFN = PFNS - 1, DOMAINS = 100, NAME = 256 };
/* Declare the string `name`. */
#define FORMAT(name, ...) char name[2 * NAME] = ""; if (snprintf(name, sizeof name, __VA_ARGS__) >= 2 * NAME) abort()

static struct domain { /* by domid, which is never reused */
    struct xen_dominfo info;
    bool exists, logs, powers_off, present[PFNS];
    unsigned pauses;
    uint8_t log[PFNS / 8];
    uint64_t params[64];
    _Alignas(PAGE) uint32_t memory[PFNS][PAGE / 4];
} *domains;
static char root[NAME];

static int fail(int error) { errno = error; return -1; }
static int open_file(const char *name, int flags)
{
    FORMAT(path, "%s/%s", root, name);
    return open(path, flags | O_CLOEXEC, 0600);
}

/* Lock all domains until the function returns. Declares `file`. */
static void unlock(int *file) { flock(*file, LOCK_UN); close(*file); }
#define LOCK __attribute__((cleanup(unlock))) int file = open_file("domains", O_RDWR); \
    while (flock(file, LOCK_EX) && errno == EINTR) {}
/* The same, and declares `d` for `domid`. */
#define FIND LOCK; struct domain *d = &domains[domid % DOMAINS]; if (!d->exists) return fail(ESRCH)
/* The same, for a call that Xen refuses for a PV guest. */
#define HVM FIND; if (is_pv(d)) return fail(EINVAL)

static bool is_pv(const struct domain *d) { return !(d->info.flags & XEN_STATE_HVM); }

/* ------------------------------------------------------------ xenstore */

struct watch { char path[2 * NAME], token[NAME]; bool is_new; };
struct xen_store { int events, notify; unsigned count; struct watch watches[32]; };

static void fire(const char *path)
{
    int events = open_file("events", O_WRONLY | O_APPEND);
    FORMAT(event, "%s", path);

    if (write(events, event, sizeof event) < 0)
        abort();
    close(events);
}

void host_put(const char *path, const char *value)
{
    FORMAT(node, "%s/nodes%s", root, path);
    FORMAT(staged, "%s/node.%d", root, gettid());
    FILE *file = fopen(staged, "we");

    for (char *slash = node + strlen(root); (slash = strchr(slash + 1, '/')); *slash = '/')
        *slash = '\0', mkdir(node, 0700);
    fputs(value, file);
    fclose(file);
    rename(staged, node);
    fire(path);
}

struct xen_store *xs_open(unsigned long flags) { return calloc(1, sizeof(struct xen_store)); }
uint32_t xs_transaction_start(struct xen_store *s) { return 1; }
bool xs_transaction_end(struct xen_store *s, uint32_t t, bool aborted) { return true; }

void xs_close(struct xen_store *s)
{
    if (s && s->notify)
        close(s->events), close(s->notify);
    free(s);
}

void *xs_read(struct xen_store *s, uint32_t t, const char *path, unsigned *length)
{
    FORMAT(node, "nodes/%s", path);
    int file = open_file(node, O_RDONLY);
    char value[PAGE] = "";

    if (file < 0)
        return NULL;
    *length = read(file, value, PAGE - 1) < 0 ? 0 : strlen(value);
    close(file);
    return strdup(value);
}

char **xs_directory(struct xen_store *s, uint32_t t, const char *path, unsigned *count)
{
    FORMAT(node, "%s/nodes/%s", root, path);
    DIR *directory = opendir(node);

    if (!directory)
        return NULL;
    struct { char *names[DOMAINS], text[DOMAINS][NAME]; } *list = malloc(sizeof *list);
    *count = 0;
    for (struct dirent *entry; (entry = readdir(directory));)
        if (entry->d_name[0] != '.')
            list->names[*count] = strcpy(list->text[*count], entry->d_name), ++*count;
    closedir(directory);
    return list->names;
}

/* Set the xenbus states of a device, if the domain has it. */
static void set_states(unsigned domid, const char *kind, unsigned id, const char *frontend, const char *backend)
{
    FORMAT(front, "/local/domain/%u/device/%s/%u/state", domid, kind, id);
    FORMAT(back, "/local/domain/0/backend/%s/%u/%u/state", kind, domid, id);
    FORMAT(node, "%s/nodes%s", root, back);

    if (access(node, F_OK) == 0)
        host_put(front, frontend), host_put(back, backend);
}

bool xs_write(struct xen_store *s, uint32_t t, const char *path, const void *data, unsigned length)
{
    FORMAT(value, "%.*s", (int)length, (const char *)data);
    unsigned domid, id;
    char kind[4];

    host_put(path, value);
    if (sscanf(path, "/local/domain/%u/device/%3s/%u", &domid, kind, &id) == 3)
        set_states(domid, kind, id, value, strcmp(value, "1") ? value : "2");
    else if (strcmp(value, "suspend") == 0 && !xen_has_emulator(&domains[domid].info))
        host_put(path, ""), xc_domain_shutdown(NULL, domid, XEN_SHUTDOWN_SUSPEND);
    return true;
}

int xs_fileno(struct xen_store *s)
{
    FORMAT(path, "%s/events", root);

    if (!s->notify) {
        s->notify = inotify_init1(IN_NONBLOCK | IN_CLOEXEC);
        if (inotify_add_watch(s->notify, path, IN_MODIFY) < 0)
            perror("fake xenstore: inotify"), abort();
        lseek(s->events = open_file("events", O_RDONLY), 0, SEEK_END);
    }
    return s->notify;
}

bool xs_watch(struct xen_store *s, const char *path, const char *token)
{
    struct watch *watch = &s->watches[s->count++];

    xs_fileno(s);
    strcpy(watch->path, path), strcpy(watch->token, token), watch->is_new = true;
    fire(""); /* each watch fires once at the start */
    return true;
}

bool xs_unwatch(struct xen_store *s, const char *path, const char *token)
{
    for (unsigned i = 0; i < s->count; i++)
        if (strcmp(s->watches[i].path, path) == 0)
            s->watches[i] = s->watches[--s->count];
    return true;
}

char **xs_check_watch(struct xen_store *s)
{
    char path[2 * NAME];

    while (read(xs_fileno(s), path, sizeof path) > 0) {}
    while (read(s->events, path, sizeof path) > 0)
        for (struct watch *w = s->watches; w < s->watches + s->count; w++)
            if (path[0] ? strncmp(path, w->path, strlen(w->path)) == 0 : w->is_new) {
                struct { char *pair[2]; struct watch copy; } *event = malloc(sizeof *event);

                w->is_new = false;
                event->pair[0] = strcpy(event->copy.path, path[0] ? path : w->path);
                event->pair[1] = strcpy(event->copy.token, w->token);
                return event->pair;
            }
    errno = EAGAIN;
    return NULL;
}

/* 32-bit words of the xenstore ring's page (public/io/xs_wire.h). */
enum { REPLIES = 256, REQ_CONS = 512, REQ_PROD, RSP_CONS, RSP_PROD, FEATURES, CONNECTION };

/* As oxenstored: reset the ring on request, and otherwise confirm its first request. */
bool xs_introduce_domain(struct xen_store *s, unsigned domid, unsigned long pfn, unsigned port)
{
    uint32_t *ring = domains[domid].memory[pfn], reply[] = { ring[0], ring[1], 0, 3, 'O' | 'K' << 8 };

    if (ring[CONNECTION])
        ring[REQ_CONS] = ring[REQ_PROD] = ring[RSP_CONS] = ring[RSP_PROD] = ring[CONNECTION] = 0;
    else
        memcpy(ring + REPLIES, reply, sizeof reply), ring[REQ_CONS] = ring[REQ_PROD], ring[RSP_PROD] = sizeof reply - 1;
    return true;
}

/* ------------------------------------------------------------ domain state */

static bool runs(const struct domain *d) { return !d->pauses && !(d->info.flags & XEN_STATE_SHUTDOWN); }

static void obey_power_off(struct domain *d)
{
    if (d->powers_off && runs(d))
        d->info.flags |= XEN_STATE_SHUTDOWN, fire("@releaseDomain");
}

int xc_domain_getinfolist(struct xen_ctrl *c, uint32_t first, unsigned max, struct xen_dominfo *out)
{
    LOCK;
    for (struct domain *d = domains + first; d < domains + DOMAINS; d++)
        if (d->exists) {
            d->info.cpu_time += runs(d);
            *out = d->info;
            out->flags |= d->pauses ? XEN_STATE_PAUSED : XEN_STATE_BLOCKED;
            for (unsigned pfn = 0; pfn < PFNS; pfn++)
                out->tot_pages += d->present[pfn];
            return 1;
        }
    return 0;
}

int xc_domain_pause(struct xen_ctrl *c, uint32_t domid) { FIND; d->pauses++; return 0; }
int xc_domain_soft_reset(struct xen_ctrl *c, uint32_t domid) { FIND; d->info.flags = XEN_STATE_HVM; return 0; }
int xc_hvm_param_get(struct xen_ctrl *c, uint32_t domid, uint32_t i, uint64_t *v) { HVM; *v = d->params[i]; return 0; }
int xc_hvm_param_set(struct xen_ctrl *c, uint32_t domid, uint32_t i, uint64_t v) { HVM; d->params[i] = v; return 0; }

int xc_domain_unpause(struct xen_ctrl *c, uint32_t domid)
{
    FIND;
    if (!d->pauses)
        return fail(EINVAL);
    if (--d->pauses == 0 && !xen_has_emulator(&d->info))
        set_states(domid, "vbd", 51712, "4", "4"), set_states(domid, "vif", 0, "4", "4");
    d->info.cpu_time += runs(d);
    return 0;
}

int xc_domain_shutdown(struct xen_ctrl *c, uint32_t domid, int reason)
{
    FIND;
    if (!(d->info.flags & XEN_STATE_SHUTDOWN))
        d->info.flags |= XEN_STATE_SHUTDOWN | reason << 16;
    fire("@releaseDomain");
    return 0;
}

int xc_domctl(struct xen_ctrl *c, struct xen_domctl *op)
{
    uint32_t domid = op->domain;

    FIND;
    if (op->command == XEN_RESUME && xen_is_suspended(&d->info))
        d->info.flags = XEN_STATE_HVM, obey_power_off(d);
    if (op->command == XEN_GET_EXTENDED)
        op->extended.size = PAGE, op->extended.features = 7;
    return 0;
}

int xc_domain_hvm_getcontext(struct xen_ctrl *c, uint32_t domid, uint8_t *buffer, uint32_t size)
{
    const uint32_t context[10] = { 1, 24, 0x54381286, 1 }; /* HEADER and END, public/arch-x86/hvm/save.h */

    HVM;
    if (buffer)
        memcpy(buffer, context, sizeof context);
    return sizeof context;
}

/* Only inspection.py calls these two. The sixth and seventh word are the host's total and free pages. */
int xc_physinfo(struct xen_ctrl *c, uint64_t *info) { info[5] = info[6] = 1 << 20; return 0; }
int xc_domain_get_pod_target(struct xen_ctrl *c, uint32_t domid, void *all, void *cached, void *entries) { return 0; }

/* ------------------------------------------------------------ CPU policies: the leaves in the files of cpus.py */

struct xen_cpu_policy { uint32_t count; struct xen_cpuid_leaf leaves[16]; };

static int read_policy(const char *name, struct xen_cpu_policy *policy)
{
    int file = open_file(name, O_RDONLY);
    if (file < 0)
        return fail(ESRCH);
    policy->count = read(file, policy->leaves, sizeof policy->leaves) / sizeof *policy->leaves;
    return close(file);
}

struct xen_cpu_policy *xc_cpu_policy_init(void) { return calloc(1, sizeof(struct xen_cpu_policy)); }
void xc_cpu_policy_destroy(struct xen_cpu_policy *policy) { free(policy); }
int xc_cpu_policy_get_size(struct xen_ctrl *c, uint32_t *leaves, uint32_t *msrs) { *leaves = 16, *msrs = 4; return 0; }
int xc_cpu_policy_get_system(struct xen_ctrl *c, unsigned index, struct xen_cpu_policy *policy)
{
    return read_policy("cpu", policy);
}

int xc_cpu_policy_get_domain(struct xen_ctrl *c, uint32_t domid, struct xen_cpu_policy *policy)
{
    FORMAT(name, "var/lib/xen/%u.cpu", domid);
    return read_policy(name, policy);
}

int xc_cpu_policy_serialise(struct xen_ctrl *c, const struct xen_cpu_policy *policy, struct xen_cpuid_leaf *leaves,
                            uint32_t *nr_leaves, struct xen_msr_entry *msrs, uint32_t *nr_msrs)
{
    memcpy(leaves, policy->leaves, policy->count * sizeof *leaves);
    msrs[0] = (struct xen_msr_entry){ 0xce, 0, 1ull << 31 };
    *nr_leaves = policy->count, *nr_msrs = 1;
    return 0;
}

/* As in Xen, a feature that the host does not have is no error. Unlike Xen, this does not remove it. */
int xc_set_domain_cpu_policy(struct xen_ctrl *c, uint32_t domid, uint32_t nr_leaves, struct xen_cpuid_leaf *leaves,
                             uint32_t nr_msrs, struct xen_msr_entry *msrs, uint32_t *leaf, uint32_t *subleaf,
                             uint32_t *msr)
{
    FORMAT(name, "var/lib/xen/%u.cpu", domid);
    int file = open_file(name, O_WRONLY | O_CREAT | O_TRUNC);
    return write(file, leaves, nr_leaves * sizeof *leaves) < 0 ? -1 : close(file);
}

/* ------------------------------------------------------------ memory and the dirty log */

static void mark(struct domain *d, uint64_t pfn) { d->log[pfn / 8] |= d->present[pfn] << pfn % 8; }

/* A PV guest's kernel states its size, and has not done so early in its boot. */
int xc_domain_nr_gpfns(struct xen_ctrl *c, uint32_t domid, unsigned long *n) { FIND; *n = is_pv(d) ? 1 : PFNS; return 0; }

int xc_shadow_control(struct xen_ctrl *c, uint32_t domid, unsigned op, unsigned *mb, unsigned mode)
{
    FIND;
    if (is_pv(d)) /* without shadow paging */
        return fail(op == XEN_LOG_ENABLE ? EOPNOTSUPP : EINVAL);
    if (op == XEN_LOG_ENABLE && d->logs)
        return fail(EINVAL);
    d->logs = op == XEN_LOG_ENABLE;
    memset(d->log, 0, sizeof d->log);
    return 0;
}

long long xc_logdirty_control(struct xen_ctrl *c, uint32_t domid, unsigned op, struct xen_buffer *buffer,
                              unsigned long pages, unsigned mode, struct xen_log_stats *stats)
{
    FIND;
    if (!d->logs)
        return fail(EINVAL);
    memcpy(buffer->memory, d->log, sizeof d->log);
    if (op == XEN_LOG_CLEAN)
        memset(d->log, 0, sizeof d->log);
    return pages;
}

int xendevicemodel_modified_memory(struct xen_devices *x, uint16_t domid, uint64_t pfn, uint32_t count)
{
    FIND;
    while (count--)
        mark(d, pfn++);
    return 0;
}

int xc_get_pfn_type_batch(struct xen_ctrl *c, uint32_t domid, unsigned count, unsigned long *pfns)
{
    FIND;
    for (unsigned i = 0; i < count; i++)
        pfns[i] = pfns[i] < PFNS && d->present[pfns[i]] ? 0 : 0xful << XEN_TYPE_SHIFT;
    return 0;
}

int xc_domain_populate_physmap_exact(struct xen_ctrl *c, uint32_t domid, unsigned long count, unsigned order,
                                     unsigned flags, unsigned long *pfns)
{
    FIND;
    while (count--)
        memset(d->present + pfns[count], true, 1 << order);
    return 0;
}

int xc_domain_decrease_reservation_exact(struct xen_ctrl *c, uint32_t domid, unsigned long count, unsigned order,
                                         unsigned long *pfns)
{
    FIND;
    while (count--)
        d->present[pfns[count]] = false;
    return 0;
}

void *xenforeignmemory_map2(struct xen_memory *m, uint32_t domid, void *address, int protection, int flags,
                            size_t count, const unsigned long *pfns, int *errors)
{
    LOCK;
    struct domain *d = &domains[domid];
    char *base = mmap(address, count * PAGE, PROT_NONE, flags | MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);

    for (size_t i = 0; i < count; i++)
        if (!(errors[i] = d->exists && pfns[i] < PFNS && d->present[pfns[i]] ? 0 : -EINVAL))
            mmap(base + i * PAGE, PAGE, protection, MAP_SHARED | MAP_FIXED, file,
                 (char *)d->memory[pfns[i]] - (char *)domains);
    return base;
}

int xenforeignmemory_unmap(struct xen_memory *m, void *base, size_t count) { return munmap(base, count * PAGE); }

/* ------------------------------------------------------------ for the toolstack and for tests */

void host_open(const char *directory)
{
    snprintf(root, sizeof root, "%s", directory);
    LOCK;
    domains = mmap(NULL, DOMAINS * sizeof *domains, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (ftruncate(file, DOMAINS * sizeof *domains) || domains == MAP_FAILED)
        abort();
    madvise(domains, DOMAINS * sizeof *domains, MADV_RANDOM); /* no readahead in this large, sparse file */
}

void host_close(void) { munmap(domains, DOMAINS * sizeof *domains); }

enum kind { PVH, WITH_EMULATOR, PV };

/* Create a paused domain with the first unused domid from `domid` on, and return that. Without `pages` it is empty. */
int host_create(unsigned domid, const uint8_t *uuid, enum kind kind, unsigned vcpus, unsigned pages)
{
    LOCK;
    while (domains[domid].info.max_pages)
        if (++domid == DOMAINS)
            abort();
    struct domain *d = &domains[domid];
    d->info = (struct xen_dominfo){ .domain = domid, .flags = XEN_STATE_HVM, .max_pages = PFNS, .gpaddr_bits = 46,
                                    .nr_online_vcpus = vcpus, .max_vcpu_id = vcpus - 1, .emulated = kind == PVH };
    if (kind == WITH_EMULATOR)
        d->info.emulated = 0x3ff;
    if (kind == PV)
        d->info.flags = 0;
    memcpy(d->info.handle, uuid, sizeof d->info.handle);
    memset(d->present, true, pages < STORE_PFN ? pages : STORE_PFN);
    d->present[d->params[1] = STORE_PFN] = d->present[d->params[17] = CONSOLE_PFN] = pages;
    d->memory[STORE_PFN][FEATURES] = d->pauses = d->exists = 1;
    return domid;
}

int host_destroy(unsigned domid) { FIND; d->exists = false; fire("@releaseDomain"); return 0; }
int host_power_off(unsigned domid) { FIND; d->powers_off = true; obey_power_off(d); return 0; }
int host_runs(unsigned domid) { FIND; return runs(d); }
int host_logs(unsigned domid) { FIND; return d->logs; }
int host_read(unsigned domid, unsigned pfn) { FIND; return d->memory[pfn][0]; }

/* The guest writes the first word of a page. Returns whether it could, because it runs. */
int host_write(unsigned domid, unsigned pfn, unsigned value)
{
    FIND;
    if (runs(d))
        d->memory[pfn][0] = value, mark(d, pfn);
    return runs(d);
}
