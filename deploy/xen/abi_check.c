/*
 * Compares checkpointd's declarations of Xen's interfaces with Xen's own headers. Run it with deploy/check-xen-headers.
 * It is only compiled: each difference is a compiler error.
 *
 * checkpointd loads Xen's libraries at run time, so its build does not read those headers. This file covers the library
 * functions, and the structures that Xen may change between releases. The guest ABI (hypercall arguments, HVM
 * parameters, rings and grants) never changes, and is not checked.
 */
#include <stddef.h>

/* Xen uses the same tags for these. */
#define xen_domctl our_domctl
#define xen_cpuid_leaf our_cpuid_leaf
#define xen_msr_entry our_msr_entry
#include "libs.h"
#undef xen_domctl
#undef xen_cpuid_leaf
#undef xen_msr_entry

#include <xenctrl.h>

#include <libxl.h>
#include <xendevicemodel.h>
#include <xenevtchn.h>
#include <xenforeignmemory.h>
#include <xenguest.h>
#include <xenstore.h>

#define EQUAL(ours, xens) _Static_assert((ours) == (xens), #ours " differs from " #xens)
#define MEMBER_SIZE(type, member) sizeof(((type *)0)->member)
#define AT(type, member, offset, size) EQUAL(offset, offsetof(type, member)); EQUAL(size, MEMBER_SIZE(type, member))
#define MEMBER(ours, member, xens, their) \
    _Static_assert(offsetof(ours, member) == offsetof(xens, their) \
                   && MEMBER_SIZE(ours, member) == MEMBER_SIZE(xens, their), #ours "." #member " differs")
#define PROTOTYPE(result, name, arguments) \
    _Static_assert(__builtin_types_compatible_p(__typeof__(name), result arguments), "the prototype of " #name " differs")

/* ------------------------------------------------------------ libs.h */

EQUAL(XEN_LOG_OFF, XEN_DOMCTL_SHADOW_OP_OFF);
EQUAL(XEN_LOG_ENABLE, XEN_DOMCTL_SHADOW_OP_ENABLE_LOGDIRTY);
EQUAL(XEN_LOG_CLEAN, XEN_DOMCTL_SHADOW_OP_CLEAN);
EQUAL(XEN_LOG_PEEK, XEN_DOMCTL_SHADOW_OP_PEEK);
EQUAL(XEN_LOG_MODE_FINAL, XEN_DOMCTL_SHADOW_LOGDIRTY_FINAL);

EQUAL(XEN_SHUTDOWN_POWEROFF, SHUTDOWN_poweroff);
EQUAL(XEN_SHUTDOWN_REBOOT, SHUTDOWN_reboot);
EQUAL(XEN_SHUTDOWN_SUSPEND, SHUTDOWN_suspend);
EQUAL(XEN_SHUTDOWN_CRASH, SHUTDOWN_crash);
EQUAL(XEN_SHUTDOWN_WATCHDOG, SHUTDOWN_watchdog);
EQUAL(XEN_SHUTDOWN_SOFT_RESET, SHUTDOWN_soft_reset);

EQUAL(XEN_STATE_DYING, XEN_DOMINF_dying);
EQUAL(XEN_STATE_HVM, XEN_DOMINF_hvm_guest);
EQUAL(XEN_STATE_SHUTDOWN, XEN_DOMINF_shutdown);
EQUAL(XEN_STATE_PAUSED, XEN_DOMINF_paused);
EQUAL(XEN_STATE_BLOCKED, XEN_DOMINF_blocked);
EQUAL(16, XEN_DOMINF_shutdownshift);
EQUAL(0xff, XEN_DOMINF_shutdownmask);
EQUAL(XEN_EMULATES_PM, XEN_X86_EMU_PM);

EQUAL(XEN_SET_CONTEXT, XEN_DOMCTL_setvcpucontext);
EQUAL(XEN_GET_CONTEXT, XEN_DOMCTL_getvcpucontext);
EQUAL(XEN_VCPU_INFO, XEN_DOMCTL_getvcpuinfo);
EQUAL(XEN_RESUME, XEN_DOMCTL_resumedomain);
EQUAL(XEN_SET_EXTENDED, XEN_DOMCTL_setvcpuextstate);
EQUAL(XEN_GET_EXTENDED, XEN_DOMCTL_getvcpuextstate);

EQUAL(sizeof(struct xen_dominfo), sizeof(xc_domaininfo_t));
MEMBER(struct xen_dominfo, domain, xc_domaininfo_t, domain);
MEMBER(struct xen_dominfo, flags, xc_domaininfo_t, flags);
MEMBER(struct xen_dominfo, tot_pages, xc_domaininfo_t, tot_pages);
MEMBER(struct xen_dominfo, max_pages, xc_domaininfo_t, max_pages);
MEMBER(struct xen_dominfo, outstanding_pages, xc_domaininfo_t, outstanding_pages);
MEMBER(struct xen_dominfo, shr_pages, xc_domaininfo_t, shr_pages);
MEMBER(struct xen_dominfo, paged_pages, xc_domaininfo_t, paged_pages);
MEMBER(struct xen_dominfo, shared_info_frame, xc_domaininfo_t, shared_info_frame);
MEMBER(struct xen_dominfo, cpu_time, xc_domaininfo_t, cpu_time);
MEMBER(struct xen_dominfo, nr_online_vcpus, xc_domaininfo_t, nr_online_vcpus);
MEMBER(struct xen_dominfo, max_vcpu_id, xc_domaininfo_t, max_vcpu_id);
MEMBER(struct xen_dominfo, handle, xc_domaininfo_t, handle);
MEMBER(struct xen_dominfo, gpaddr_bits, xc_domaininfo_t, gpaddr_bits);
MEMBER(struct xen_dominfo, emulated, xc_domaininfo_t, arch_config.emulation_flags);

EQUAL(sizeof(struct our_domctl), sizeof(struct xen_domctl));
MEMBER(struct our_domctl, command, struct xen_domctl, cmd);
MEMBER(struct our_domctl, version, struct xen_domctl, interface_version);
MEMBER(struct our_domctl, domain, struct xen_domctl, domain);
MEMBER(struct our_domctl, context.vcpu, struct xen_domctl, u.vcpucontext.vcpu);
MEMBER(struct our_domctl, context.memory, struct xen_domctl, u.vcpucontext.ctxt);
MEMBER(struct our_domctl, info.vcpu, struct xen_domctl, u.getvcpuinfo.vcpu);
MEMBER(struct our_domctl, info.cpu_time, struct xen_domctl, u.getvcpuinfo.cpu_time);
MEMBER(struct our_domctl, extended.vcpu, struct xen_domctl, u.vcpuextstate.vcpu);
MEMBER(struct our_domctl, extended.features, struct xen_domctl, u.vcpuextstate.xfeature_mask);
MEMBER(struct our_domctl, extended.size, struct xen_domctl, u.vcpuextstate.size);
MEMBER(struct our_domctl, extended.memory, struct xen_domctl, u.vcpuextstate.buffer);

EQUAL(sizeof(struct xen_buffer), sizeof(xc_hypercall_buffer_t));
MEMBER(struct xen_buffer, memory, xc_hypercall_buffer_t, hbuf);
MEMBER(struct xen_buffer, shadow, xc_hypercall_buffer_t, param_shadow);
MEMBER(struct xen_buffer, direction, xc_hypercall_buffer_t, dir);
MEMBER(struct xen_buffer, user, xc_hypercall_buffer_t, ubuf);
MEMBER(struct xen_buffer, size, xc_hypercall_buffer_t, sz);

EQUAL(sizeof(struct xen_log_stats), sizeof(xc_shadow_op_stats_t));
MEMBER(struct xen_log_stats, dirty, xc_shadow_op_stats_t, dirty_count);

EQUAL(sizeof(struct our_cpuid_leaf), sizeof(xen_cpuid_leaf_t));
MEMBER(struct our_cpuid_leaf, subleaf, xen_cpuid_leaf_t, subleaf);
MEMBER(struct our_cpuid_leaf, a, xen_cpuid_leaf_t, a);
EQUAL(sizeof(struct our_msr_entry), sizeof(xen_msr_entry_t));
MEMBER(struct our_msr_entry, index, xen_msr_entry_t, idx);
MEMBER(struct our_msr_entry, value, xen_msr_entry_t, val);

/* ------------------------------------------------------------ resume.c, hypercall.c, p2m.c, core/context.py, scratch/ */

_Static_assert(sizeof(vcpu_guest_context_t) <= 2 * XC_PAGE_SIZE, "a vCPU's context exceeds CONTEXT_PAGES");
AT(vcpu_guest_context_t, user_regs.rax, 600, 8);

EQUAL(2, HVM_SAVE_CODE(CPU));
_Static_assert(sizeof(struct hvm_hw_cpu) <= 4096, "a vCPU's record exceeds RECORD_MAX");
AT(struct hvm_hw_cpu, rbp, 544, 8);
AT(struct hvm_hw_cpu, rdi, 560, 8);
AT(struct hvm_hw_cpu, cr3, 672, 8);
AT(struct hvm_hw_cpu, cr4, 680, 8);
AT(struct hvm_hw_cpu, cs_arbytes, 888, 4);
EQUAL(20, CPU_MSR_CODE);

EQUAL(28, XEN_DOMCTL_PFINFO_LTAB_SHIFT);

/* ------------------------------------------------------------ inspection.py and toolstack/recreate.py, which use ctypes */

EQUAL(3, XEN_SYSCTL_cpu_policy_hvm_max);
EQUAL(5, XEN_SYSCTL_cpu_policy_hvm_default);
_Static_assert(sizeof(xc_physinfo_t) <= 368, "xc_physinfo_t exceeds _Physinfo");
AT(xc_physinfo_t, free_pages, 48, 8);
AT(xc_physinfo_t, outstanding_pages, 64, 8);
PROTOTYPE(int, xc_physinfo, (xc_interface *, xc_physinfo_t *));
PROTOTYPE(int, xc_domain_get_pod_target, (xc_interface *, uint32_t, uint64_t *, uint64_t *, uint64_t *));
PROTOTYPE(int, xc_cpu_policy_get_system, (xc_interface *, unsigned, xc_cpu_policy_t *));

_Static_assert(sizeof(libxl_domain_config) <= 1 << 16, "libxl_domain_config exceeds CONFIG_SIZE");
EQUAL(7, XTL_WARN);
PROTOTYPE(xentoollog_logger_stdiostream *, xtl_createlogger_stdiostream, (FILE *, xentoollog_level, unsigned));
PROTOTYPE(int, libxl_ctx_alloc, (libxl_ctx **, int, unsigned, xentoollog_logger *));
PROTOTYPE(void, libxl_domain_config_init, (libxl_domain_config *));
PROTOTYPE(int, libxl_domain_config_from_json, (libxl_ctx *, libxl_domain_config *, const char *));
PROTOTYPE(int, libxl_domain_create_new,
          (libxl_ctx *, libxl_domain_config *, uint32_t *, const libxl_asyncop_how *, const libxl_asyncprogress_how *));
PROTOTYPE(int, libxl_domain_destroy, (libxl_ctx *, uint32_t, const libxl_asyncop_how *));
PROTOTYPE(int, libxl_domain_unpause, (libxl_ctx *, uint32_t, const libxl_asyncop_how *));
PROTOTYPE(int, libxl_userdata_store, (libxl_ctx *, uint32_t, const char *, const uint8_t *, int));

/* ------------------------------------------------------------ the functions of libs.h */

/* libxenctrl exports this for libxenguest, but Xen does not install its header, tools/libs/ctrl/xc_private.h. So it is
 * the one function that is not checked. */
int xc_get_pfn_type_batch(xc_interface *, uint32_t, unsigned, xen_pfn_t *);

/* From here on, each `struct NAME` of libs.h expands to Xen's type. */
typedef struct xs_handle xen_store;
typedef struct gnttab_query_size xen_grant_size;
typedef struct xen_domctl xen_domctl;
#define struct
#define xen_buffer          xc_hypercall_buffer_t
#define xen_cpu_policy      xc_cpu_policy_t
#define xen_cpuid_leaf      xen_cpuid_leaf_t
#define xen_ctrl            xc_interface
#define xen_devices         xendevicemodel_handle
#define xen_dominfo         xc_domaininfo_t
#define xen_events          xenevtchn_handle
#define xen_log_stats       xc_shadow_op_stats_t
#define xen_logger          xentoollog_logger
#define xen_memory          xenforeignmemory_handle
#define xen_memory_resource xenforeignmemory_resource_handle
#define xen_msr_entry       xen_msr_entry_t
#define xen_vcpu_context    vcpu_guest_context_any_t

#define CHECK(library, result, name, arguments) PROTOTYPE(result, name, arguments);
XEN_FUNCTIONS(CHECK)
