#include "strict.h"
#include "hvm_context.h"

#include <stdbool.h>
#include <string.h>

#include "hypervisor.h"

#define MAX_VCPUS 128 /* HVM_MAX_VCPUS */

enum { END = 0, LAPIC = 5, LAPIC_REGS = 6, VIRIDIAN_DOMAIN = 15, VIRIDIAN_VCPU = 17 }; /* HVM_SAVE_CODE() */

#define DEADLINE      16    /* offset of tdt_msr in struct hvm_hw_lapic */
#define LVT_TIMER     0x320 /* offset of that register in struct hvm_hw_lapic_regs */
#define LVT_MASKED    (1u << 16)
#define LVT_MODE      (3u << 17)
#define LVT_DEADLINE  (2u << 17)
#define VIRIDIAN_PFN  UINT64_C(0xffffffffffff) /* Xen ignores the higher bits (union hv_vp_assist_page_msr) */

/* A position in a context. Start with { context, length }. */
struct cursor {
    uint8_t *next;
    uint32_t left;
    struct { uint16_t type, vcpu; uint32_t length; } entry; /* struct hvm_save_descriptor */
    uint8_t *body;
};

/* Move to the next entry. False: there is none. */
static bool advance(struct cursor *c)
{
    if (c->left < sizeof c->entry)
        return false;
    memcpy(&c->entry, c->next, sizeof c->entry);
    c->left -= (uint32_t)sizeof c->entry;
    if (c->entry.type == END || c->entry.length > c->left)
        return false;
    c->body = c->next + sizeof c->entry;
    c->next = c->body + c->entry.length;
    c->left -= c->entry.length;
    return true;
}

/* Read the 8 bytes at `offset` of the entry, which need not be aligned. False: it has another type, or is too short. */
static bool read_field(const struct cursor *c, uint16_t type, uint32_t offset, uint64_t *value)
{
    if (c->entry.type != type || c->entry.vcpu >= MAX_VCPUS || c->entry.length < offset + sizeof *value)
        return false;
    memcpy(value, c->body + offset, sizeof *value);
    return true;
}

void xen_arm_deadline_timers(uint8_t *context, uint32_t length)
{
    static const uint64_t past = 1;
    uint8_t *unarmed[MAX_VCPUS] = { 0 };
    uint64_t value;

    /* Xen saves the entries in the order of their types. */
    for (struct cursor c = { .next = context, .left = length }; advance(&c);) {
        if (read_field(&c, LAPIC, DEADLINE, &value) && value == 0)
            unarmed[c.entry.vcpu] = c.body + DEADLINE;
        if (read_field(&c, LAPIC_REGS, LVT_TIMER, &value) && (value & (LVT_MASKED | LVT_MODE)) == LVT_DEADLINE
            && unarmed[c.entry.vcpu])
            memcpy(unarmed[c.entry.vcpu], &past, sizeof past);
    }
}

uint32_t xen_viridian_pages(uint8_t *context, uint32_t length, uint32_t kinds, uint64_t *pfns)
{
    /* The saved MSRs that have a page's address. Bit 0 enables the page. */
    static const struct { uint32_t kind; uint16_t type; uint32_t offset; } msrs[] = {
        { XEN_DOMAIN_PAGES, VIRIDIAN_DOMAIN, 0 },  /* hypercall_gpa */
        { XEN_DOMAIN_PAGES, VIRIDIAN_DOMAIN, 24 }, /* reference_tsc */
        { XEN_VCPU_PAGES, VIRIDIAN_VCPU, 0 },      /* vp_assist_msr */
        { XEN_VCPU_PAGES, VIRIDIAN_VCPU, 16 },     /* simp_msr */
    };
    uint32_t count = 0;
    uint64_t msr;

    for (struct cursor c = { .next = context, .left = length }; advance(&c);)
        for (unsigned i = 0; i < sizeof msrs / sizeof *msrs && count < XEN_VIRIDIAN_PAGES; i++)
            if (msrs[i].kind & kinds && read_field(&c, msrs[i].type, msrs[i].offset, &msr) && msr & 1)
                pfns[count++] = msr >> CK_PAGE_SHIFT & VIRIDIAN_PFN;
    return count;
}
