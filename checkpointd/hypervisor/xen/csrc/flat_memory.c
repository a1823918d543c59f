#include "strict.h"
#include "flat_memory.h"

#include <errno.h>
#include <string.h>
#include <sys/mman.h>

#include "hypervisor.h"

int xen_map_zeros(uintptr_t *address, uint64_t count, uint32_t mode)
{
    int protection = mode == XEN_ZEROS_READ_ONLY ? PROT_READ : PROT_READ | PROT_WRITE;
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | (*address ? MAP_FIXED : 0)
                | (mode == XEN_ZEROS_ALLOCATED ? MAP_POPULATE : MAP_NORESERVE);
    void *mapped = mmap((void *)*address, count * CK_PAGE_SIZE, protection, flags, -1, 0);

    if (mapped == MAP_FAILED)
        return -errno;
    /* After a fork, each write would have to allocate a page. privcmd does the same for its mappings. */
    madvise(mapped, count * CK_PAGE_SIZE, MADV_DONTFORK);
    *address = (uintptr_t)mapped;
    return 0;
}

void xen_unmap_range(uintptr_t address, uint64_t count)
{
    munmap((void *)address, count * CK_PAGE_SIZE);
}

int xen_map_frames(struct xen_libs *libs, uint32_t domid, uintptr_t address, uint64_t first, uint32_t count)
{
    unsigned long pfns[CK_EXTENT_PAGES];
    int errors[CK_EXTENT_PAGES];

    if (count == 0 || count > CK_EXTENT_PAGES)
        return -EINVAL;
    for (uint32_t i = 0; i < count; i++)
        pfns[i] = first + i;
    if (!libs->xenforeignmemory_map2(libs->memory, domid, (void *)address, PROT_READ | PROT_WRITE, MAP_FIXED, count,
                                     pfns, errors)) {
        int error = errno ? errno : EIO;

        /* The library has unmapped the range. Occupy it at once, before the kernel gives it to another thread. */
        xen_map_zeros(&address, count, XEN_ZEROS_READ_ONLY);
        return -error;
    }
    for (uint32_t i = 0; i < count; i++)
        if (errors[i]) {
            xen_libs_set_error("pfn %#lx cannot be mapped", pfns[i]);
            return -EFAULT;
        }
    return 0;
}

int xen_map_present(struct xen_libs *libs, uint32_t domid, uint64_t first, uint32_t count, uintptr_t *address,
                    uint8_t *present)
{
    unsigned long pfns[CK_EXTENT_PAGES], types[CK_EXTENT_PAGES];
    int errors[CK_EXTENT_PAGES];

    *address = 0;
    if (count == 0 || count > CK_EXTENT_PAGES)
        return -EINVAL;
    for (uint32_t i = 0; i < count; i++)
        pfns[i] = types[i] = first + i;
    if (libs->xc_get_pfn_type_batch(libs->ctrl, domid, count, types) < 0)
        return errno ? -errno : -EIO;
    for (uint32_t i = 0; i < count; i++)
        present[i] = (types[i] >> XEN_TYPE_SHIFT & 0xf) == CK_TYPE_NOTAB;
    if (!memchr(present, 1, count))
        return 0;
    *address = (uintptr_t)libs->xenforeignmemory_map(libs->memory, domid, PROT_READ, count, pfns, errors);
    if (!*address)
        return errno ? -errno : -EIO;
    for (uint32_t i = 0; i < count; i++)
        if (errors[i])
            present[i] = 0;
    return 0;
}

int xen_populate_superpage(struct xen_libs *libs, uint32_t domid, uint64_t first)
{
    unsigned long pfn = first;

    return libs->xc_domain_populate_physmap_exact(libs->ctrl, domid, 1, CK_EXTENT_SHIFT, 0, &pfn) < 0 ? -ENOMEM : 0;
}

void xen_copy_differing(uintptr_t to, uintptr_t from, uint64_t count)
{
    static const uint8_t zeros[CK_PAGE_SIZE];

    for (uint64_t at = 0; at < count * CK_PAGE_SIZE; at += CK_PAGE_SIZE) {
        const void *page = from ? (const void *)(from + at) : zeros;

        if (memcmp((void *)(to + at), page, CK_PAGE_SIZE) != 0)
            memcpy((void *)(to + at), page, CK_PAGE_SIZE);
    }
}
