#include "xen.h"

#include <string.h>

#define CONTEXT_BYTES 1003
#define CONTEXT  5168 /* bytes of a vCPU's registers */
#define RAX      75   /* index of rax among them */
#define EXTENDED 848  /* bytes of the extended (AVX) state */
#define FEATURES 7u   /* x87, SSE and AVX */

struct xen_ctrl *xc_interface_open(struct xen_logger *l, struct xen_logger *m, unsigned flags)
{
    return HANDLE;
}

int xc_interface_close(struct xen_ctrl *c)
{
    return 0;
}

/* ------------------------------------------------------------ domain state */

/* Lists dom0 and the guest. */
int xc_domain_getinfolist(struct xen_ctrl *c, uint32_t first, unsigned max, struct xen_dominfo *out)
{
    struct xen_dominfo info = {
        .tot_pages = 100, .nr_online_vcpus = VCPUS, .max_vcpu_id = VCPUS - 1, .gpaddr_bits = 46,
    };

    if (guest.unseen_at && --guest.unseen_at == 0)
        return set_errno(ENOMEM);
    if (first > DOMID || (first > 0 && guest.gone))
        return 0;
    if (first > 0) {
        info.domain = DOMID;
        info.flags = guest.flags | XEN_STATE_HVM;
        info.tot_pages = guest.tot_pages;
        info.cpu_time = !guest.unstarted;
        info.emulated = guest.emulated ? 0x3ff : 1; /* as libxl creates HVM and PVH domains */
        for (unsigned i = 0; i < sizeof info.handle; i++)
            info.handle[i] = (uint8_t)(0x11 * i);
    }
    info.max_pages = info.tot_pages;
    *out = info;
    return 1;
}

int xc_domain_pause(struct xen_ctrl *c, uint32_t domid)
{
    guest.flags |= XEN_STATE_PAUSED;
    return 0;
}

int xc_domain_unpause(struct xen_ctrl *c, uint32_t domid)
{
    guest.flags &= ~XEN_STATE_PAUSED;
    return 0;
}

int xc_domain_shutdown(struct xen_ctrl *c, uint32_t domid, int reason)
{
    if (guest.flags & XEN_STATE_SHUTDOWN || guest.flags >> 16)
        return 0; /* the first reason stays */
    if (guest.deferred)
        guest.flags |= (uint32_t)reason << 16;
    else
        fake_stop((uint32_t)reason);
    return 0;
}

void fake_reply(void)
{
    guest.deferred = false;
    if (guest.flags >> 16)
        fake_stop(guest.flags >> 16);
}

/* Does the guest suspend itself by a hypercall? */
static bool stops_itself(void)
{
    return !guest.emulated || (guest.drivers && !guest.sleeps);
}

/* The suspend hypercall of vCPU 0 must return 1 ("cancelled") in rax, or the guest would reconnect its devices. As in
 * Xen, XEN_SET_CONTEXT clears the extended state. */
static int resume(void)
{
    LOCKED;
    if (!(guest.flags & XEN_STATE_SHUTDOWN)) {
        if (guest.cannot_cancel)
            return set_errno(EINVAL);
        guest.flags &= 0xffff;
        return 0;
    }
    if ((guest.rax == 1) != stops_itself())
        return set_errno(EINVAL);
    guest.rax = 0;
    guest.flags &= XEN_STATE_PAUSED;
    guest.resumes++;
    fake_react(); /* to requests made while it was suspended */
    return 0;
}

int xc_domctl(struct xen_ctrl *c, struct xen_domctl *op)
{
    uint64_t *registers = op->context.memory, *extended = op->extended.memory;

    switch (op->command) {
    case XEN_VCPU_INFO:
        op->info.cpu_time = (op->info.vcpu + UINT64_C(1)) << 40;
        return op->domain == DOMID && op->info.vcpu < VCPUS ? 0 : set_errno(ESRCH);
    case XEN_GET_CONTEXT:
        memset(registers, 0x5a, CONTEXT);
        registers[RAX] = guest.rax;
        return 0;
    case XEN_SET_CONTEXT:
        guest.rax = registers[RAX];
        guest.vectors = 0;
        return registers[RAX + 1] == 0x5a5a5a5a5a5a5a5a ? 0 : set_errno(EINVAL);
    case XEN_GET_EXTENDED:
        if (!extended) {
            op->extended.size = 4 * PAGE; /* at most */
            op->extended.features = FEATURES;
            return 0;
        }
        if (op->extended.features != FEATURES || op->extended.size < EXTENDED)
            return set_errno(EINVAL);
        memset(extended, 0, EXTENDED);
        extended[EXTENDED / 8 - 1] = guest.vectors;
        op->extended.size = EXTENDED;
        return 0;
    case XEN_SET_EXTENDED:
        if (op->extended.size != EXTENDED)
            return set_errno(EINVAL);
        if (guest.fail_vectors) {
            guest.fail_vectors--;
            return set_errno(ENOMEM);
        }
        guest.vectors = extended[EXTENDED / 8 - 1];
        return 0;
    case XEN_RESUME:
        return resume();
    default:
        return set_errno(ENOSYS);
    }
}

/* ------------------------------------------------------------ stream records */

int xc_domain_get_tsc_info(struct xen_ctrl *c, uint32_t domid, uint32_t *mode, uint64_t *nsec, uint32_t *khz,
                           uint32_t *incarnation)
{
    *mode = 1, *nsec = 0x1122334455667788, *khz = 2400000, *incarnation = 3;
    return 0;
}

/* The actual size may be less than the reported maximum. */
int xc_domain_hvm_getcontext(struct xen_ctrl *c, uint32_t domid, uint8_t *buffer, uint32_t size)
{
    if (!buffer)
        return guest.context_size > CONTEXT_BYTES ? (int)sizeof guest.context : CONTEXT_BYTES + 5;
    guest.contexts_read++;
    if (guest.context_size) {
        if (size < guest.context_size)
            return set_errno(ENOSPC);
        memcpy(buffer, guest.context, guest.context_size);
        return (int)guest.context_size;
    }
    memset(buffer, 0xc7, size);
    return CONTEXT_BYTES;
}

/* Fills in the registers (struct hvm_hw_cpu) that identify the vCPU's hypercall and page tables. */
int xc_domain_hvm_getcontext_partial(struct xen_ctrl *c, uint32_t domid, uint16_t code, uint16_t vcpu, void *to,
                                     uint32_t size)
{
    if (code != 2 || vcpu >= VCPUS || size < 1024)
        return set_errno(EINVAL);
    memset(to, 0, size);
    memcpy((uint8_t *)to + 552, &fake_registers.rsi, 8);
    memcpy((uint8_t *)to + 560, &fake_registers.rdi, 8);
    memcpy((uint8_t *)to + 672, &fake_registers.cr3, 8);
    memcpy((uint8_t *)to + 680, &fake_registers.cr4, 8);
    memcpy((uint8_t *)to + 888, &fake_registers.cs, 4);
    return 0;
}

int xc_hvm_param_get(struct xen_ctrl *c, uint32_t domid, uint32_t index, uint64_t *value)
{
    guest.params_read++;
    *value = index == 0 ? guest.drivers : index == 14 ? guest.sleeps : guest.params[index];
    return 0;
}

struct xen_cpu_policy *xc_cpu_policy_init(void)
{
    return HANDLE;
}

void xc_cpu_policy_destroy(struct xen_cpu_policy *policy)
{
}

int xc_cpu_policy_get_domain(struct xen_ctrl *c, uint32_t domid, struct xen_cpu_policy *policy)
{
    return 0;
}

int xc_cpu_policy_get_size(struct xen_ctrl *c, uint32_t *leaves, uint32_t *msrs)
{
    *leaves = 5, *msrs = 4;
    return 0;
}

/* Returns fewer entries than the maximum. */
int xc_cpu_policy_serialise(struct xen_ctrl *c, const struct xen_cpu_policy *policy, struct xen_cpuid_leaf *leaves,
                            uint32_t *nr_leaves, struct xen_msr_entry *msrs, uint32_t *nr_msrs)
{
    leaves[0] = (struct xen_cpuid_leaf){ 1, 0xffffffff, 2, 3, 4, 5 };
    msrs[0] = (struct xen_msr_entry){ 0xce, 0, 1ull << 31 };
    *nr_leaves = 1, *nr_msrs = 1;
    return 0;
}
