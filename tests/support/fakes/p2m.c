/*
 * The Xen backend's p2m code (p2m.c, invalidation.c) and dirty log on the fake Xen. The other table functions are
 * stubs, and canaries are not marked, so that a test sees only the pages that it has dirtied.
 */
#include "domain.h"
#include "p2m.h"
#include "xen.h"

#include <string.h>

#define HOOKS 8
/* Non-address bits of an entry. LARGE includes the PAT bit, which overlaps the address field of other entries. */
#define LARGE      (1u << 7 | 1u << 12)
#define NO_EXECUTE (1ull << 63)

#define TABLES 40 /* pfn of the guest's topmost page table; the others follow */

enum change { OUT, IN, OUT_IN, LEAVE };
/* A guest hypercall: its command, and its argument at `offset` of page `stack`, mapped by map_for_guest(). */
struct put { uint64_t pfn, command; uint32_t space; bool is_64bit; uint64_t stack, offset; int levels, last; };

static struct xen_libs libs = { XEN_FUNCTIONS(XEN_ENTRY) };
static struct xen_domain domain;
static struct hook { bool armed; enum call call; uint64_t after; enum change change; uint64_t pfn; } hooks[HOOKS];
static uint64_t log_words[MAX_PFNS / 64]; /* as last read */
static uint64_t expected_words[MAX_PFNS / 64];
static int64_t leaving; /* a frame that has left the p2m, while its vcpu is still in that hypercall */

/* ------------------------------------------------------------ the guest */

/* Balloon a page out. Returns whether its vCPU is unblocked. */
bool fake_out(uint64_t pfn)
{
    if (!fake_has_page(pfn))
        return true;
    fake_take(pfn);
    return fake_ask_and_wait((int)(pfn % VCPUS));
}

/* Finish LEAVE, after which the frame is still charged and no request was sent. Returns as fake_out(). */
bool fake_left(void)
{
    fake_release_frame(leaving);
    return fake_ask_and_wait(0);
}

/* Page tables of `levels` that map two neighbouring pages, the first of them around `physical`, by entries of level
 * `last`: 1 for 4 KiB, 2 for 2 MiB, 3 for 1 GiB; 0: of 4 KiB, and not present. Returns the virtual address. */
static uint64_t map_for_guest(uint64_t physical, int levels, int last)
{
    const int end = last ? last : 1;
    const uint64_t size = (uint64_t)PAGE << 9 * (end - 1);
    uint64_t address = physical % size, table = TABLES;

    for (int level = levels; level >= end; level--, table++) {
        uint64_t index = 100 + (uint64_t)level, entries[2] = { (table + 1) * PAGE | 1 };

        if (level == end) {
            entries[0] = (physical - physical % size) | (last > 1 ? LARGE : 0) | NO_EXECUTE | (last > 0);
            entries[1] = entries[0] + size;
        }
        memcpy(fake_page(table) + index * 8, entries, sizeof entries);
        address += index * ((uint64_t)PAGE << 9 * (level - 1));
    }
    return address;
}

/* vCPU 0 adds a grant table frame at put.pfn, as Linux does on resume. Returns whether it is unblocked. */
bool fake_put_grant(struct put put)
{
    struct { uint16_t domain, count; uint32_t space; uint64_t index, pfn; } argument = {
        .space = put.space, .pfn = put.pfn,
    };
    uint64_t physical = put.stack * PAGE + put.offset, in_page = PAGE - put.offset;
    size_t first = in_page < sizeof argument ? in_page : sizeof argument;
    bool is_alive;

    memcpy(fake_page(put.stack) + put.offset, &argument, first);
    memcpy(fake_page(put.stack + 1), (uint8_t *)&argument + first, sizeof argument - first);
    fake_registers = (struct registers){
        .rdi = put.command, .rsi = map_for_guest(physical, put.levels, put.last),
        .cr3 = TABLES * PAGE, .cr4 = put.levels == 5 ? 1u << 12 : 0, .cs = put.is_64bit ? 1u << 9 : 0,
    };
    is_alive = fake_ask_and_wait(0);
    fake_registers = (struct registers){ 0 };
    return is_alive;
}

/* Arm a change: it happens in the call `after` calls from now. */
void fake_hook(enum call call, uint64_t after, enum change change, uint64_t pfn)
{
    for (int i = 0; i < HOOKS; i++)
        if (!hooks[i].armed) {
            hooks[i] = (struct hook){ true, call, guest.calls[call] + after, change, pfn };
            return;
        }
}

/* Lets the guest act between two calls of a pre-copy iteration. */
static void happen(enum call call)
{
    for (int i = 0; i < HOOKS; i++) {
        struct hook *h = &hooks[i];

        if (!h->armed || h->call != call || domain.suspended || guest.calls[call] < h->after)
            continue;
        h->armed = false;
        if (h->change == LEAVE)
            leaving = fake_page_out(h->pfn);
        if (h->change == OUT || h->change == OUT_IN)
            fake_out(h->pfn);
        if (h->change == IN || h->change == OUT_IN)
            fake_give(h->pfn, (int64_t)(1000000 + guest.calls[call] * 1000 + (uint64_t)i));
    }
}

/* ------------------------------------------------------------ the rest of the table */

void xen_drain_watches(struct xen_domain *d) {}
bool xen_foreign_suspend(struct xen_domain *d) { return false; }

static int suspend(void *d, int64_t timeout_ns)
{
    domain.suspended = domain.checkpoint_starts = true;
    return 0;
}

static int resume(void *d)
{
    domain.suspended = false;
    return 0;
}

static int harvest(void *d, struct ck_bitmap *bitmap, int flags)
{
    int rc = xen_harvest(d, bitmap, flags);

    if (rc == 0 && flags != CK_HARVEST_PEEK)
        domain.must_clean = false; /* as if a canary had been marked */
    return rc;
}

static int64_t context(void *d, uint8_t *buffer, uint64_t capacity)
{
    memset(buffer, 0, 8);
    return 8;
}

static int64_t devices(void *d, uint8_t *buffer, uint64_t capacity)
{
    return 0;
}

/* ------------------------------------------------------------ lifecycle */

/* Create a guest whose first nr_frames / 2 pfns are populated, dirty, and contain their pfn, and return the backend's
 * table for it. NULL: a guest already exists. */
void *fake_new(uint64_t nr_pfns, uint64_t nr_frames, bool marks)
{
    if (domain.p2m)
        return NULL;
    fake_reset(nr_pfns, nr_frames);
    guest.marks = marks;
    xc_shadow_control(NULL, DOMID, XEN_LOG_ENABLE, NULL, 0);
    for (uint64_t p = 0; p < nr_pfns; p++)
        fake_write(p, (int64_t)p);
    memset(hooks, 0, sizeof hooks);
    fake_meanwhile = happen;
    memset(log_words, 0, sizeof log_words);
    memset(expected_words, 0, sizeof expected_words);
    domain = (struct xen_domain){
        .libs = &libs, .domid = DOMID, .nr_pfns = nr_pfns,
        .log.memory = log_words, .expected = expected_words, .log_on = true,
    };
    domain.table = (struct ck_hypervisor){
        .abi = CK_HYPERVISOR_ABI, .size = sizeof(struct ck_hypervisor), .domain = &domain,
        .suspend = suspend, .resume = resume, .harvest = harvest, .p2m_changes = xen_p2m_changes,
        .types = xen_types, .map = xen_map, .unmap = xen_unmap, .context = context, .devices = devices,
    };
    return &domain.table;
}

int fake_begin(bool ignore_changes)
{
    uint16_t server = 0;
    int rc = xen_p2m_init(&domain, ignore_changes, &server);

    return rc ? rc : server;
}

int fake_watch(void) { return xen_p2m_watch(&domain); }
int fake_end(void) { return xen_p2m_destroy(&domain); }
uint64_t fake_requests(void) { return xen_p2m_requests(&domain); }
int fake_ioreq_destroy(uint16_t server) { return xen_ioreq_destroy(&libs, DOMID, server); }
