#include "strict.h"
#include "rollback.h"

#include <errno.h>
#include <string.h>
#include <sys/mman.h>

#include "bitmap.h"
#include "hypervisor.h"

_Static_assert(sizeof(struct xen_grant_size) == 16, "struct gnttab_query_size");

/* The result of a library call that sets errno: itself, or a negative errno. */
static int result(int rc)
{
    if (rc >= 0)
        return rc;
    return errno ? -errno : -EIO;
}

/* ------------------------------------------------------------ populating and freeing */

int xen_limit_memory(struct xen_libs *libs, uint32_t domid, uint64_t kib)
{
    return result(libs->xc_domain_setmaxmem(libs->ctrl, domid, kib));
}

/* Move the pfns that have memory, or those that have none, to the front. Returns their number. Xen's own pages, such as
 * the grant table, count as none. */
static int select_pfns(struct xen_libs *libs, uint32_t domid, uint64_t *pfns, uint32_t count, bool present)
{
    unsigned long types[XEN_BATCH];
    int found = 0;

    if (count > XEN_BATCH)
        return -E2BIG;
    memcpy(types, pfns, count * sizeof *pfns);
    if (libs->xc_get_pfn_type_batch(libs->ctrl, domid, count, types) < 0)
        return result(-1);
    for (uint32_t i = 0; i < count; i++)
        if (((types[i] >> XEN_TYPE_SHIFT & 0xf) != CK_TYPE_XTAB) == present)
            pfns[found++] = pfns[i];
    return found;
}

int xen_populate_missing(struct xen_libs *libs, uint32_t domid, uint64_t *pfns, uint32_t count)
{
    unsigned long frames[XEN_BATCH]; /* libxenctrl may overwrite its argument */
    int found = select_pfns(libs, domid, pfns, count, false);

    if (found <= 0)
        return found;
    memcpy(frames, pfns, (size_t)found * sizeof *pfns);
    if (libs->xc_domain_populate_physmap_exact(libs->ctrl, domid, (unsigned long)found, 0, 0, frames) < 0)
        return errno == EBUSY ? -ENOMEM : result(-1); /* EBUSY: Xen has allocated only some */
    return found;
}

int xen_free_present(struct xen_libs *libs, uint32_t domid, uint64_t *pfns, uint32_t count)
{
    int found = select_pfns(libs, domid, pfns, count, true);
    int rc = found > 0 ? xen_free_pages(libs, domid, pfns, (unsigned long)found) : 0;

    return rc ? rc : found;
}

/* ------------------------------------------------------------ page contents */

/* Map all of these pages, or none. */
static int map_pages(struct xen_libs *libs, uint32_t domid, int protection, const uint64_t *pfns, uint32_t count,
                     uint8_t **pages)
{
    int errors[XEN_BATCH];

    if (count == 0 || count > XEN_BATCH)
        return -EINVAL;
    *pages = libs->xenforeignmemory_map(libs->memory, domid, protection, count, pfns, errors);
    if (!*pages)
        return result(-1);
    for (uint32_t i = 0; i < count; i++)
        if (errors[i]) {
            libs->xenforeignmemory_unmap(libs->memory, *pages, count);
            xen_libs_set_error("pfn %#lx cannot be mapped", pfns[i]);
            return -EFAULT;
        }
    return 0;
}

static const void *image_page(uintptr_t image, uint64_t pfn)
{
    return (const void *)(image + pfn * CK_PAGE_SIZE);
}

int xen_write_pages(struct xen_libs *libs, uint32_t domid, uintptr_t image, const uint64_t *pfns, uint32_t count)
{
    uint8_t *pages;
    int rc = map_pages(libs, domid, PROT_READ | PROT_WRITE, pfns, count, &pages);

    if (rc)
        return rc;
    for (uint32_t i = 0; i < count; i++)
        memcpy(pages + (size_t)i * CK_PAGE_SIZE, image_page(image, pfns[i]), CK_PAGE_SIZE);
    libs->xenforeignmemory_unmap(libs->memory, pages, count);
    return 0;
}

int xen_compare_pages(struct xen_libs *libs, uint32_t domid, uintptr_t image, uint64_t *pfns, uint32_t count)
{
    uint8_t *pages;
    int found = 0, rc = map_pages(libs, domid, PROT_READ, pfns, count, &pages);

    if (rc)
        return rc;
    for (uint32_t i = 0; i < count; i++)
        if (memcmp(image_page(image, pfns[i]), pages + (size_t)i * CK_PAGE_SIZE, CK_PAGE_SIZE) != 0)
            pfns[found++] = pfns[i];
    libs->xenforeignmemory_unmap(libs->memory, pages, count);
    return found;
}

int xen_take_dirty(struct xen_libs *libs, uint32_t domid, void *bitmap)
{
    struct ck_bitmap *dirty = bitmap;
    struct xen_buffer log = XEN_BUFFER_INIT;
    struct xen_log_stats stats;
    int rc = 0, pages = (int)((dirty->nr_bits + 8 * CK_PAGE_SIZE - 1) / (8 * CK_PAGE_SIZE));
    uint64_t *words = libs->xc__hypercall_buffer_alloc_pages(libs->ctrl, &log, pages);
    long long covered;

    if (!words)
        return -ENOMEM;
    covered = libs->xc_logdirty_control(libs->ctrl, domid, XEN_LOG_CLEAN, &log, dirty->nr_bits, XEN_LOG_MODE_FINAL,
                                        &stats);
    if (covered < 0) {
        rc = result(-1);
    } else if ((uint64_t)covered != dirty->nr_bits) {
        rc = -EPROTO;
    } else {
        if (dirty->nr_bits % 64) /* Xen copies whole bytes */
            words[dirty->nr_bits / 64] &= (UINT64_C(1) << dirty->nr_bits % 64) - 1;
        ck_bitmap_take(dirty, words, false);
    }
    libs->xc__hypercall_buffer_free_pages(libs->ctrl, &log, pages);
    return rc;
}

int xen_map_page(struct xen_libs *libs, uint32_t domid, uint64_t pfn, void **page)
{
    uint8_t *mapped = NULL;
    int rc = map_pages(libs, domid, PROT_READ | PROT_WRITE, &pfn, 1, &mapped);

    *page = mapped;
    return rc;
}

void xen_unmap_page(struct xen_libs *libs, void *page)
{
    libs->xenforeignmemory_unmap(libs->memory, page, 1);
}

/* ------------------------------------------------------------ event channels, grants and vCPUs */

int xen_soft_reset(struct xen_libs *libs, struct xen_store *store, uint32_t domid)
{
    /* Xen resets only a domain that is shut down. */
    if (libs->xc_domain_shutdown(libs->ctrl, domid, XEN_SHUTDOWN_SUSPEND) < 0
        || libs->xc_domain_soft_reset(libs->ctrl, domid) < 0)
        return result(-1);
    /* If xenstored has noticed that shutdown, it would report no further one, also after a promotion. */
    return libs->xs_resume_domain(store, domid) ? 0 : result(-1);
}

int xen_reset_vcpu(struct xen_libs *libs, uint32_t domid, uint32_t vcpu)
{
    return result(libs->xc_vcpu_setcontext(libs->ctrl, domid, vcpu, NULL));
}

int xen_new_port(struct xen_libs *libs, uint32_t domid, uint32_t param)
{
    int port = result(libs->xc_evtchn_alloc_unbound(libs->ctrl, domid, 0));
    int rc = port < 0 ? port : xen_set_param(libs, domid, param, (uint64_t)port);

    return rc ? rc : port;
}

/* grant_entry_v1_t, public/grant_table.h. */
struct grant { uint16_t flags, domain; uint32_t frame; };

#define GRANT_MAPPED    (1u << 3 | 1u << 4) /* GTF_reading, GTF_writing */
#define GRANTS_RESERVED 8                   /* GNTTAB_NR_RESERVED_ENTRIES: the console and xenstore rings */
#define RESOURCE_GRANTS 1                   /* XENMEM_resource_grant_table, public/memory.h */

int xen_revoke_grants(struct xen_libs *libs, uint32_t domid)
{
    struct xen_grant_size size = { .domain = (uint16_t)domid };
    struct xen_memory_resource *resource;
    struct grant *table;
    void *frames = NULL;
    size_t count;
    int mapped = 0, version = result(libs->xc_gnttab_get_version(libs->ctrl, domid));

    if (version != 1)
        return version < 0 ? version : -EOPNOTSUPP;
    if (libs->xc_gnttab_query_size(libs->ctrl, &size) < 0)
        return result(-1);
    if (size.status != 0 || size.frames == 0)
        return -EIO;
    resource = libs->xenforeignmemory_map_resource(libs->memory, (uint16_t)domid, RESOURCE_GRANTS, 0, 0, size.frames,
                                                   &frames, PROT_READ | PROT_WRITE, 0);
    if (!resource)
        return result(-1);
    table = frames;
    count = (size_t)size.frames * CK_PAGE_SIZE / sizeof *table;
    for (size_t i = GRANTS_RESERVED; i < count; i++)
        mapped += (table[i].flags & GRANT_MAPPED) != 0;
    if (mapped == 0)
        memset(table + GRANTS_RESERVED, 0, (count - GRANTS_RESERVED) * sizeof *table);
    libs->xenforeignmemory_unmap_resource(libs->memory, resource);
    return mapped;
}

/* ------------------------------------------------------------ the records of a checkpoint */

int xen_set_cpu_policy(struct xen_libs *libs, uint32_t domid, void *cpuid, uint32_t cpuid_size, void *msrs,
                       uint32_t msrs_size)
{
    uint32_t leaf = UINT32_MAX, subleaf = UINT32_MAX, msr = UINT32_MAX;
    int rc = result(libs->xc_set_domain_cpu_policy(
        libs->ctrl, domid, cpuid_size / (uint32_t)sizeof(struct xen_cpuid_leaf), cpuid_size ? cpuid : NULL,
        msrs_size / (uint32_t)sizeof(struct xen_msr_entry), msrs_size ? msrs : NULL, &leaf, &subleaf, &msr));

    if (rc < 0 && (leaf != UINT32_MAX || msr != UINT32_MAX))
        xen_libs_set_error("leaf %#x, subleaf %#x, MSR %#x", leaf, subleaf, msr);
    return rc;
}

int xen_set_tsc(struct xen_libs *libs, uint32_t domid, uint32_t mode, uint32_t khz, uint64_t nsec,
                uint32_t incarnation)
{
    return result(libs->xc_domain_set_tsc_info(libs->ctrl, domid, mode, nsec, khz, incarnation));
}

int xen_get_param(struct xen_libs *libs, uint32_t domid, uint32_t param, uint64_t *value)
{
    return result(libs->xc_hvm_param_get(libs->ctrl, domid, param, value));
}

int xen_set_param(struct xen_libs *libs, uint32_t domid, uint32_t param, uint64_t value)
{
    return result(libs->xc_hvm_param_set(libs->ctrl, domid, param, value));
}

int xen_get_context(struct xen_libs *libs, uint32_t domid, uint8_t *buffer, uint32_t size)
{
    return result(libs->xc_domain_hvm_getcontext(libs->ctrl, domid, buffer, size));
}

int xen_set_context(struct xen_libs *libs, uint32_t domid, uint8_t *buffer, uint32_t size)
{
    return result(libs->xc_domain_hvm_setcontext(libs->ctrl, domid, buffer, size));
}
