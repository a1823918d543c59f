/*
 * Xen's libraries, loaded at run time, so that this module can be built and tested without Xen's headers.
 *
 * deploy/xen/abi_check.c compares these declarations with Xen's headers. libxenctrl and libxenguest have no stable ABI,
 * so they are opened by the name of the running release. The other libraries have a stable ABI.
 */
#ifndef CHECKPOINTD_XEN_LIBS_H
#define CHECKPOINTD_XEN_LIBS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* XEN_DOMCTL_SHADOW_OP_* and the one mode, public/domctl.h. */
#define XEN_LOG_OFF         0u
#define XEN_LOG_ENABLE      2u
#define XEN_LOG_CLEAN      11u
#define XEN_LOG_PEEK       12u
#define XEN_LOG_MODE_FINAL  1u

/* Shutdown reasons, public/sched.h. */
#define XEN_SHUTDOWN_POWEROFF   0u
#define XEN_SHUTDOWN_REBOOT     1u
#define XEN_SHUTDOWN_SUSPEND    2u
#define XEN_SHUTDOWN_CRASH      3u
#define XEN_SHUTDOWN_WATCHDOG   4u
#define XEN_SHUTDOWN_SOFT_RESET 5u

/* XEN_DOMINF_*: flags of xen_domain_state, public/domctl.h. */
#define XEN_STATE_DYING    (1u << 0)
#define XEN_STATE_HVM      (1u << 1)
#define XEN_STATE_SHUTDOWN (1u << 2)
#define XEN_STATE_PAUSED   (1u << 3)
#define XEN_STATE_BLOCKED  (1u << 4)

/* XEN_DOMCTL_PFINFO_*: the type is in bits 31-28 of each result of xc_get_pfn_type_batch(). */
#define XEN_TYPE_SHIFT 28

/* xc_domaininfo_t of 4.16 to 4.20 (112 bytes). Domains are queried one at a time into a larger buffer, so that a longer
 * struct of another release cannot overflow it. */
struct xen_dominfo {
    uint16_t domain, pad1;
    uint32_t flags; /* XEN_STATE_*; the shutdown reason in bits 16-23 */
    uint64_t tot_pages, max_pages, outstanding_pages, shr_pages, paged_pages, shared_info_frame;
    uint64_t cpu_time;
    uint32_t nr_online_vcpus, max_vcpu_id, ssidref;
    uint8_t handle[16]; /* the UUID */
    uint32_t cpupool;
    uint8_t gpaddr_bits, pad2[7];
    uint32_t emulated; /* XEN_EMULATES_*, public/arch-x86/xen.h: the emulated platform devices */
    uint32_t misc_flags;
};

/* HVM domains emulate all platform devices; PVH domains only the interrupt controllers. */
#define XEN_EMULATES_PM (1u << 2)

/* struct xen_domctl, public/domctl.h, for operations that use no libxenctrl wrapper. Pointers must be to hypercall-safe
 * memory. */
#define XEN_SET_CONTEXT  12u
#define XEN_GET_CONTEXT  13u
#define XEN_VCPU_INFO    14u
#define XEN_RESUME       27u
#define XEN_SET_EXTENDED 62u
#define XEN_GET_EXTENDED 63u
struct xen_domctl {
    uint32_t command, version; /* libxenctrl sets that */
    uint16_t domain, pad[3];
    union {
        struct { uint32_t vcpu; void *memory; } context;
        struct { uint32_t vcpu; uint64_t features, size; void *memory; } extended; /* registers: XSAVE */
        struct { uint32_t vcpu; uint64_t cpu_time; } info;
        uint8_t reserved[128];
    };
};

struct xen_log_stats { uint32_t faults, dirty; };    /* xc_shadow_op_stats_t */
struct xen_cpuid_leaf { uint32_t leaf, subleaf, a, b, c, d; }; /* xen_cpuid_leaf_t */
struct xen_msr_entry { uint32_t index, flags; uint64_t value; }; /* xen_msr_entry_t */
struct xen_grant_size { uint16_t domain; uint32_t frames, max_frames; int16_t status; }; /* gnttab_query_size_t */

/* xc_hypercall_buffer_t: memory that a hypercall may write. Initialize with XEN_BUFFER_INIT. */
struct xen_buffer {
    void *memory;
    struct xen_buffer *shadow;
    int direction;
    void *user;
    size_t size;
};
#define XEN_BUFFER_INIT { NULL, NULL, 0, (void *)-1, 0 }

/* resume.c: a buffer for a vCPU's registers, and the domctl for those beyond SSE. */
struct xen_registers {
    struct xen_buffer buffer;
    int pages;
    uint64_t *memory;
    struct xen_domctl extended;
};

/* Handles of the libraries, opaque. */
struct xen_ctrl;
struct xen_memory;
struct xen_memory_resource;
struct xen_events;
struct xen_devices;
struct xen_store;
struct xen_cpu_policy;
struct xen_logger;
struct xen_vcpu_context;

/* F(library, result, name, arguments): each function that is called. */
#define XEN_FUNCTIONS(F) \
    F(CTRL, struct xen_ctrl *, xc_interface_open, (struct xen_logger *, struct xen_logger *, unsigned)) \
    F(CTRL, int, xc_interface_close, (struct xen_ctrl *)) \
    F(CTRL, int, xc_domain_getinfolist, (struct xen_ctrl *, uint32_t, unsigned, struct xen_dominfo *)) \
    F(CTRL, int, xc_domain_pause, (struct xen_ctrl *, uint32_t)) \
    F(CTRL, int, xc_domain_unpause, (struct xen_ctrl *, uint32_t)) \
    F(CTRL, int, xc_domain_shutdown, (struct xen_ctrl *, uint32_t, int)) \
    F(CTRL, int, xc_domain_nr_gpfns, (struct xen_ctrl *, uint32_t, unsigned long *)) \
    F(CTRL, int, xc_domain_decrease_reservation_exact, \
      (struct xen_ctrl *, uint32_t, unsigned long, unsigned, unsigned long *)) \
    F(CTRL, int, xc_domctl, (struct xen_ctrl *, struct xen_domctl *)) \
    F(CTRL, int, xc_shadow_control, (struct xen_ctrl *, uint32_t, unsigned, unsigned *, unsigned)) \
    F(CTRL, long long, xc_logdirty_control, \
      (struct xen_ctrl *, uint32_t, unsigned, struct xen_buffer *, unsigned long, unsigned, \
       struct xen_log_stats *)) \
    F(CTRL, void *, xc__hypercall_buffer_alloc_pages, (struct xen_ctrl *, struct xen_buffer *, int)) \
    F(CTRL, void, xc__hypercall_buffer_free_pages, (struct xen_ctrl *, struct xen_buffer *, int)) \
    F(CTRL, int, xc_get_pfn_type_batch, (struct xen_ctrl *, uint32_t, unsigned, unsigned long *)) \
    F(CTRL, int, xc_domain_get_tsc_info, \
      (struct xen_ctrl *, uint32_t, uint32_t *, uint64_t *, uint32_t *, uint32_t *)) \
    F(CTRL, int, xc_domain_hvm_getcontext, (struct xen_ctrl *, uint32_t, uint8_t *, uint32_t)) \
    F(CTRL, int, xc_domain_hvm_getcontext_partial, \
      (struct xen_ctrl *, uint32_t, uint16_t, uint16_t, void *, uint32_t)) \
    F(CTRL, int, xc_hvm_param_get, (struct xen_ctrl *, uint32_t, uint32_t, uint64_t *)) \
    F(CTRL, int, xc_hvm_param_set, (struct xen_ctrl *, uint32_t, uint32_t, uint64_t)) \
    F(CTRL, int, xc_domain_hvm_setcontext, (struct xen_ctrl *, uint32_t, uint8_t *, uint32_t)) \
    F(CTRL, int, xc_domain_set_tsc_info, (struct xen_ctrl *, uint32_t, uint32_t, uint64_t, uint32_t, uint32_t)) \
    F(CTRL, int, xc_domain_setmaxmem, (struct xen_ctrl *, uint32_t, uint64_t)) \
    F(CTRL, int, xc_domain_populate_physmap_exact, \
      (struct xen_ctrl *, uint32_t, unsigned long, unsigned, unsigned, unsigned long *)) \
    F(CTRL, int, xc_domain_soft_reset, (struct xen_ctrl *, uint32_t)) \
    F(CTRL, int, xc_vcpu_setcontext, (struct xen_ctrl *, uint32_t, uint32_t, struct xen_vcpu_context *)) \
    F(CTRL, int, xc_evtchn_alloc_unbound, (struct xen_ctrl *, uint32_t, uint32_t)) \
    F(CTRL, int, xc_gnttab_get_version, (struct xen_ctrl *, uint32_t)) \
    F(CTRL, int, xc_gnttab_query_size, (struct xen_ctrl *, struct xen_grant_size *)) \
    F(GUEST, int, xc_set_domain_cpu_policy, \
      (struct xen_ctrl *, uint32_t, uint32_t, struct xen_cpuid_leaf *, uint32_t, struct xen_msr_entry *, \
       uint32_t *, uint32_t *, uint32_t *)) \
    F(GUEST, struct xen_cpu_policy *, xc_cpu_policy_init, (void)) \
    F(GUEST, void, xc_cpu_policy_destroy, (struct xen_cpu_policy *)) \
    F(GUEST, int, xc_cpu_policy_get_domain, (struct xen_ctrl *, uint32_t, struct xen_cpu_policy *)) \
    F(GUEST, int, xc_cpu_policy_get_size, (struct xen_ctrl *, uint32_t *, uint32_t *)) \
    F(GUEST, int, xc_cpu_policy_serialise, \
      (struct xen_ctrl *, const struct xen_cpu_policy *, struct xen_cpuid_leaf *, uint32_t *, \
       struct xen_msr_entry *, uint32_t *)) \
    F(MEMORY, struct xen_memory *, xenforeignmemory_open, (struct xen_logger *, unsigned)) \
    F(MEMORY, int, xenforeignmemory_close, (struct xen_memory *)) \
    F(MEMORY, void *, xenforeignmemory_map, \
      (struct xen_memory *, uint32_t, int, size_t, const unsigned long *, int *)) \
    F(MEMORY, void *, xenforeignmemory_map2, \
      (struct xen_memory *, uint32_t, void *, int, int, size_t, const unsigned long *, int *)) \
    F(MEMORY, int, xenforeignmemory_unmap, (struct xen_memory *, void *, size_t)) \
    F(MEMORY, struct xen_memory_resource *, xenforeignmemory_map_resource, \
      (struct xen_memory *, uint16_t, unsigned, unsigned, unsigned long, unsigned long, void **, \
       int, int)) \
    F(MEMORY, int, xenforeignmemory_unmap_resource, \
      (struct xen_memory *, struct xen_memory_resource *)) \
    F(EVENTS, struct xen_events *, xenevtchn_open, (struct xen_logger *, unsigned)) \
    F(EVENTS, int, xenevtchn_close, (struct xen_events *)) \
    F(EVENTS, int, xenevtchn_fd, (struct xen_events *)) \
    F(EVENTS, int, xenevtchn_bind_interdomain, (struct xen_events *, uint32_t, uint32_t)) \
    F(EVENTS, int, xenevtchn_unbind, (struct xen_events *, uint32_t)) \
    F(EVENTS, int, xenevtchn_notify, (struct xen_events *, uint32_t)) \
    F(EVENTS, int, xenevtchn_pending, (struct xen_events *)) \
    F(EVENTS, int, xenevtchn_unmask, (struct xen_events *, uint32_t)) \
    F(DEVICES, struct xen_devices *, xendevicemodel_open, (struct xen_logger *, unsigned)) \
    F(DEVICES, int, xendevicemodel_close, (struct xen_devices *)) \
    F(DEVICES, int, xendevicemodel_modified_memory, \
      (struct xen_devices *, uint16_t, uint64_t, uint32_t)) \
    F(DEVICES, int, xendevicemodel_create_ioreq_server, \
      (struct xen_devices *, uint16_t, int, uint16_t *)) \
    F(DEVICES, int, xendevicemodel_set_ioreq_server_state, \
      (struct xen_devices *, uint16_t, uint16_t, int)) \
    F(DEVICES, int, xendevicemodel_destroy_ioreq_server, (struct xen_devices *, uint16_t, uint16_t)) \
    F(STORE, struct xen_store *, xs_open, (unsigned long)) \
    F(STORE, void, xs_close, (struct xen_store *)) \
    F(STORE, void *, xs_read, (struct xen_store *, uint32_t, const char *, unsigned *)) \
    F(STORE, bool, xs_write, (struct xen_store *, uint32_t, const char *, const void *, unsigned)) \
    F(STORE, char **, xs_directory, (struct xen_store *, uint32_t, const char *, unsigned *)) \
    F(STORE, uint32_t, xs_transaction_start, (struct xen_store *)) \
    F(STORE, bool, xs_transaction_end, (struct xen_store *, uint32_t, bool)) \
    F(STORE, bool, xs_watch, (struct xen_store *, const char *, const char *)) \
    F(STORE, bool, xs_unwatch, (struct xen_store *, const char *, const char *)) \
    F(STORE, int, xs_fileno, (struct xen_store *)) \
    F(STORE, char **, xs_check_watch, (struct xen_store *)) \
    F(STORE, bool, xs_introduce_domain, (struct xen_store *, unsigned, unsigned long, unsigned)) \
    F(STORE, bool, xs_resume_domain, (struct xen_store *, unsigned))

enum xen_library {
    XEN_LIBRARY_CTRL, XEN_LIBRARY_GUEST, XEN_LIBRARY_MEMORY, XEN_LIBRARY_EVENTS, XEN_LIBRARY_DEVICES,
    XEN_LIBRARY_STORE, XEN_LIBRARIES
};

#define XEN_MEMBER(library, result, name, arguments) result (*name) arguments;

/* The libraries and their shared handles; one instance per process. The handles are thread-safe, but do not survive a
 * fork. */
struct xen_libs {
    void *opened[XEN_LIBRARIES];
    struct xen_ctrl *ctrl;
    struct xen_memory *memory;
    struct xen_devices *devices;
    XEN_FUNCTIONS(XEN_MEMBER)
};

/* Open the libraries of Xen `major`.`minor` from `directory` ("": the system's search path), and their handles. Returns
 * NULL on failure, and describes the missing library, function or handle in `error`. */
struct xen_libs *xen_libs_open(uint32_t major, uint32_t minor, const char *directory, char *error,
                               size_t size);
void xen_libs_close(struct xen_libs *libs);

/* Return and clear this thread's last library log message; "" if there is none. */
const char *xen_libs_last_error(void);
/* Set that message. */
void xen_libs_set_error(const char *format, ...);

/* Query domain `domid`. Returns 0, -ESRCH if it does not exist, or another negative errno. */
int xen_domain_state(struct xen_libs *libs, uint32_t domid, struct xen_dominfo *info);

/* The CPU time of a vCPU in ns, also of an offline one, or a negative errno. */
int64_t xen_vcpu_time(struct xen_libs *libs, uint32_t domid, uint32_t vcpu);

/* The first domain whose domid is `first` or more; else as xen_domain_state. */
int xen_domain_next(struct xen_libs *libs, uint32_t first, struct xen_dominfo *info);

static inline bool xen_is_suspended(const struct xen_dominfo *info)
{
    return (info->flags & XEN_STATE_SHUTDOWN) != 0 && (info->flags & XEN_STATE_DYING) == 0
           && (info->flags >> 16 & 0xff) == XEN_SHUTDOWN_SUSPEND;
}

/* Has Xen begun a forced suspend that waits for the device model? It reports the reason from the beginning on. */
static inline bool xen_is_suspending(const struct xen_dominfo *info)
{
    return (info->flags & (XEN_STATE_SHUTDOWN | XEN_STATE_DYING)) == 0 && (info->emulated & XEN_EMULATES_PM) != 0
           && (info->flags >> 16 & 0xff) == XEN_SHUTDOWN_SUSPEND;
}

/* Terminated: dying, or shut down for any reason other than a suspend. */
static inline bool xen_is_ended(const struct xen_dominfo *info)
{
    return (info->flags & XEN_STATE_DYING) != 0
           || ((info->flags & XEN_STATE_SHUTDOWN) != 0 && !xen_is_suspended(info));
}

/* Does the domain have a device model, whose state is part of a checkpoint? */
static inline bool xen_has_emulator(const struct xen_dominfo *info)
{
    return (info->emulated & XEN_EMULATES_PM) != 0;
}

/* Operations on a domain that need no attach. Each returns 0 or a negative errno. */
int xen_pause(struct xen_libs *libs, uint32_t domid);
int xen_unpause(struct xen_libs *libs, uint32_t domid);
int xen_crash(struct xen_libs *libs, uint32_t domid); /* unlike a suspend, it does not wait for the device model */
int xen_log_enable(struct xen_libs *libs, uint32_t domid); /* -EINVAL: it is already enabled */
int xen_log_off(struct xen_libs *libs, uint32_t domid);
/* Wake the vCPUs that are blocked on this server of a dead engine, and destroy it (invalidation.c). -ENOENT: the server
 * or domain is gone; -EBUSY: its owner is alive. May be repeated after an interruption. */
int xen_ioreq_destroy(struct xen_libs *libs, uint32_t domid, uint16_t server);
/* resume.c: does a domain with a device model act on a suspend request? Xen must suspend one that has no PV drivers or
 * is in S3. Returns 1, 0 or a negative errno. */
int xen_can_self_suspend(struct xen_libs *libs, uint32_t domid);
/* Clear the domain's shutdown state in Xen and xenstored. Up to Xen 4.22, that also cancels a pending forced suspend;
 * later releases return -EINVAL unless the shutdown is complete. */
int xen_clear_shutdown(struct xen_libs *libs, struct xen_store *store, uint32_t domid);
/* Resume a suspended domain with its registers and devices unchanged, and notify xenstored. Call this once per suspend.
 * -EINVAL: it is not suspended. */
int xen_resume(struct xen_libs *libs, struct xen_store *store, uint32_t domid);
/* The same with preallocated memory, so that nothing is allocated while the guest is suspended. */
int xen_registers_prepare(struct xen_libs *libs, uint32_t domid, struct xen_registers *registers);
int xen_resume_with(struct xen_libs *libs, struct xen_store *store, uint32_t domid,
                    const struct xen_registers *registers);
void xen_registers_free(struct xen_libs *libs, struct xen_registers *registers); /* also after a prepare that failed */
int xen_nr_pfns(struct xen_libs *libs, uint32_t domid, uint64_t *nr_pfns);
/* Free the guest's memory at these pfns, all of which must be populated. */
int xen_free_pages(struct xen_libs *libs, uint32_t domid, unsigned long *pfns, unsigned long count);

#endif
