/* The calls that roll a domain back. */
#include "xen.h"

#include <string.h>

int xc_domain_setmaxmem(struct xen_ctrl *c, uint32_t domid, uint64_t kib)
{
    guest.max_pages = kib / (PAGE / 1024);
    return 0;
}

int xc_domain_populate_physmap_exact(struct xen_ctrl *c, uint32_t domid, unsigned long nr, unsigned order,
                                     unsigned flags, unsigned long *pfns)
{
    if (order)
        return set_errno(EBUSY); /* this host's free memory is fragmented */
    for (unsigned long i = 0; i < nr; i++)
        if (guest.tot_pages >= guest.max_pages || !fake_give(pfns[i], -2))
            return set_errno(EBUSY);
    return 0;
}

/* As in Xen, a new page replaces the shared info page, and the domain crashes if it may not have one. */
int xc_domain_soft_reset(struct xen_ctrl *c, uint32_t domid)
{
    if (!(guest.flags & XEN_STATE_SHUTDOWN) || !(guest.flags & XEN_STATE_PAUSED))
        return set_errno(EINVAL);
    if (guest.shared_info && (guest.tot_pages >= guest.max_pages || !fake_give(guest.shared_info, -2)))
        return set_errno(ENOMEM);
    guest.shared_info = 0;
    guest.flags = XEN_STATE_PAUSED;
    return 0;
}

int xc_vcpu_setcontext(struct xen_ctrl *c, uint32_t domid, uint32_t vcpu, struct xen_vcpu_context *context)
{
    if (context || vcpu >= VCPUS)
        return set_errno(EINVAL);
    guest.blocked[vcpu] = false;
    return 0;
}

int xc_evtchn_alloc_unbound(struct xen_ctrl *c, uint32_t domid, uint32_t remote)
{
    return ++guest.last_port;
}

int xc_hvm_param_set(struct xen_ctrl *c, uint32_t domid, uint32_t index, uint64_t value)
{
    enum { ACPI_IOPORTS_LOCATION = 19, VM86_TSS = 15, ALTP2M = 35, VM86_TSS_SIZED = 37, TSS_BYTES = 104 };

    if (index >= PARAMS || (index == VM86_TSS_SIZED && value >> 32 < TSS_BYTES))
        return set_errno(EINVAL);
    if (index == ALTP2M) /* read-only since Xen 4.19 */
        return set_errno(EEXIST);
    if (index == ACPI_IOPORTS_LOCATION && !guest.emulated)
        return set_errno(ENODEV);
    if (index == VM86_TSS) {
        index = VM86_TSS_SIZED;
        value |= value ? UINT64_C(128) << 32 : 0;
    }
    guest.params[index] = value;
    return 0;
}

int xc_gnttab_get_version(struct xen_ctrl *c, uint32_t domid)
{
    return guest.grants_v2 ? 2 : 1;
}

int xc_gnttab_query_size(struct xen_ctrl *c, struct xen_grant_size *size)
{
    size->frames = size->max_frames = sizeof guest.grants / PAGE;
    size->status = 0;
    return 0;
}

int xc_domain_set_tsc_info(struct xen_ctrl *c, uint32_t domid, uint32_t mode, uint64_t nsec, uint32_t khz,
                           uint32_t incarnation)
{
    guest.tsc_nsec = nsec;
    return 0;
}

int xc_domain_hvm_setcontext(struct xen_ctrl *c, uint32_t domid, uint8_t *context, uint32_t size)
{
    if (size > sizeof guest.context)
        return set_errno(EINVAL);
    memcpy(guest.context, context, size);
    guest.context_size = size;
    return 0;
}

int xc_set_domain_cpu_policy(struct xen_ctrl *c, uint32_t domid, uint32_t nr_leaves, struct xen_cpuid_leaf *leaves,
                             uint32_t nr_msrs, struct xen_msr_entry *msrs, uint32_t *leaf, uint32_t *subleaf,
                             uint32_t *msr)
{
    guest.policy_entries = nr_leaves + nr_msrs;
    return 0;
}

bool xs_introduce_domain(struct xen_store *store, unsigned domid, unsigned long pfn, unsigned port)
{
    guest.store_port = port;
    return true;
}
