#include "strict.h"
#include "hypercall.h"

#include <string.h>
#include <sys/mman.h>

#include "hypervisor.h"

/* struct hvm_hw_cpu, public/arch-x86/hvm/save.h, up to the segments' attributes. */
struct cpu {
    uint8_t fpu[512];
    uint64_t rax, rbx, rcx, rdx, rbp, rsi, rdi, rsp, r8, r9, r10, r11, r12, r13, r14, r15;
    uint64_t rip, rflags, cr0, cr2, cr3, cr4, debug[6];
    uint32_t selectors[8], limits[10];
    uint64_t bases[10];
    uint32_t cs_attributes;
};
_Static_assert(offsetof(struct cpu, rdi) == 560 && offsetof(struct cpu, cr4) == 680
               && offsetof(struct cpu, cs_attributes) == 888, "public/arch-x86/hvm/save.h");

#define RECORD_CPU 2         /* HVM_SAVE_CODE(CPU) */
#define RECORD_MAX 4096     /* bytes; the record has about 1 KiB, and may grow */
#define CS_LONG (1u << 9)    /* of the attributes: 64-bit code */

/* xen_add_to_physmap_t, public/memory.h. */
struct add_to_physmap {
    uint16_t domain, count;
    uint32_t space;
    uint64_t index, pfn;
};
_Static_assert(sizeof(struct add_to_physmap) == 24, "public/memory.h");

#define ADD_TO_PHYSMAP 7 /* XENMEM_add_to_physmap */
#define SPACE_GRANTS   1 /* XENMAPSPACE_grant_table */

/* ------------------------------------------------------------ pages */

#define ARGUMENT 0 /* index in `kept`; page tables have their level */

static uint8_t *map_page(const struct xen_guest_view *view, uint64_t pfn)
{
    unsigned long asked = pfn;
    int error = 0;
    uint8_t *page = view->libs->xenforeignmemory_map(view->libs->memory, view->domid, PROT_READ, 1, &asked,
                                                     &error);

    if (page && error) {
        view->libs->xenforeignmemory_unmap(view->libs->memory, page, 1);
        return NULL;
    }
    return page;
}

static void unmap_page(const struct xen_guest_view *view, struct xen_guest_page *kept)
{
    if (kept->page)
        view->libs->xenforeignmemory_unmap(view->libs->memory, kept->page, 1);
    kept->page = NULL;
}

/* Map `pfn`, and cache it in slot `what`: a page table level, or ARGUMENT. NULL: it cannot be mapped. */
static const uint8_t *map_cached(struct xen_guest_view *view, int what, uint64_t pfn)
{
    struct xen_guest_page *kept = &view->kept[what];

    if (!kept->page || kept->pfn != pfn) {
        unmap_page(view, kept);
        *kept = (struct xen_guest_page){ pfn, map_page(view, pfn) };
    }
    return kept->page;
}

void xen_guest_view_unmap(struct xen_guest_view *view)
{
    for (int i = 0; i <= XEN_LEVELS; i++)
        unmap_page(view, &view->kept[i]);
}

/* ------------------------------------------------------------ addresses */

/* Page tables of 64-bit code: AMD64 Architecture Programmer's Manual, volume 2, 5.3. */
#define FIVE_LEVELS   (UINT64_C(1) << 12) /* of CR4 */
#define ENTRY_PRESENT UINT64_C(1)
#define ENTRY_LARGE   (UINT64_C(1) << 7) /* at levels 3 and 2: a page of 1 GiB or 2 MiB, not a table */
#define ENTRY_ADDRESS UINT64_C(0x000ffffffffff000)
#define ENTRIES       512

/* Translate a virtual address to a physical one. False: it is not mapped, or a table is unreadable. */
static bool translate(struct xen_guest_view *view, const struct cpu *cpu, uint64_t address, uint64_t *physical)
{
    uint64_t table = cpu->cr3 & ENTRY_ADDRESS;

    for (int level = cpu->cr4 & FIVE_LEVELS ? XEN_LEVELS : 4; level > 0; level--) {
        uint64_t below = ((uint64_t)CK_PAGE_SIZE << 9 * (level - 1)) - 1; /* for lower levels */
        const uint8_t *entries = map_cached(view, level, table / CK_PAGE_SIZE);
        uint64_t entry;

        if (!entries)
            return false;
        memcpy(&entry, entries + address / (below + 1) % ENTRIES * sizeof entry, sizeof entry);
        if (!(entry & ENTRY_PRESENT))
            return false;
        table = entry & ENTRY_ADDRESS;
        if (level == 1 || (level <= 3 && entry & ENTRY_LARGE)) {
            *physical = (table & ~below) | (address & below);
            return true;
        }
    }
    return false;
}

/* Read from a virtual address, across a page boundary if necessary. */
static bool read_guest(struct xen_guest_view *view, const struct cpu *cpu, uint64_t address, void *to, size_t size)
{
    uint8_t *out = to;

    while (size) {
        uint64_t physical, offset = address % CK_PAGE_SIZE;
        size_t part = size < CK_PAGE_SIZE - offset ? size : CK_PAGE_SIZE - offset;
        const uint8_t *page;

        if (!translate(view, cpu, address, &physical))
            return false;
        page = map_cached(view, ARGUMENT, physical / CK_PAGE_SIZE);
        if (!page)
            return false;
        memcpy(out, page + offset, part);
        out += part, address += part, size -= part;
    }
    return true;
}

/* ------------------------------------------------------------ the hypercall */

uint64_t xen_grant_frame_put(struct xen_guest_view *view, uint32_t vcpu)
{
    union { struct cpu cpu; uint8_t reserved[RECORD_MAX]; } record;
    struct add_to_physmap put;

    if (view->libs->xc_domain_hvm_getcontext_partial(view->libs->ctrl, view->domid, RECORD_CPU,
                                                     (uint16_t)vcpu, &record, sizeof record) != 0)
        return XEN_NO_GRANT_FRAME;
    if (!(record.cpu.cs_attributes & CS_LONG) || record.cpu.rdi != ADD_TO_PHYSMAP
        || !read_guest(view, &record.cpu, record.cpu.rsi, &put, sizeof put)
        || put.space != SPACE_GRANTS)
        return XEN_NO_GRANT_FRAME;
    return put.pfn;
}
