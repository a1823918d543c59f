/*
 * Writes a guest's non-memory state as libxc stream records: those that end each epoch, and those that start the
 * stream. Formats: Xen's docs/specs/libxc-migration-stream.
 */
#include "strict.h"
#include "domain.h"
#include "hvm_context.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

enum record {
    X86_TSC_INFO = 0x08, HVM_CONTEXT = 0x09, HVM_PARAMS = 0x0a, STATIC_DATA_END = 0x10,
    X86_CPUID_POLICY = 0x11, X86_MSR_POLICY = 0x12,
};

/* An output buffer. After one overflow, all further writes are dropped. */
struct writer {
    uint8_t *at;
    uint64_t left;
    bool full;
};

/* Reserve `length` bytes. NULL: the buffer is full. */
static void *reserve(struct writer *w, uint64_t length)
{
    uint8_t *at = w->at;

    if (w->full || length > w->left) {
        w->full = true;
        return NULL;
    }
    w->at += length;
    w->left -= length;
    return at;
}

static void put(struct writer *w, const void *data, uint64_t length)
{
    void *at = reserve(w, length);

    if (at)
        memcpy(at, data, length);
}

static void put_header(struct writer *w, enum record type, uint64_t length)
{
    uint32_t header[2] = { type, (uint32_t)length };

    put(w, header, sizeof header);
}

static void pad(struct writer *w, uint64_t length)
{
    static const uint8_t zeros[8];

    put(w, zeros, -length % 8);
}

static int64_t written(const struct writer *w, const uint8_t *buffer)
{
    return w->full ? -ENOSPC : w->at - buffer;
}

/* ------------------------------------------------------------ epoch tail */

/* The HVM parameters (public/hvm/params.h) that libxc saves, in its order. The guest may set some at any time
 * (hvm_allow_set_param()), and its firmware does so in every boot. libxl sets the others before the guest first runs. */
static const struct { uint32_t index; bool guest_sets; } saved_params[XEN_PARAMS] = {
    { XEN_STORE_PFN, false },
    { 5, false },  /* IOREQ_PFN */
    { 6, false },  /* BUFIOREQ_PFN */
    { 27, false }, /* PAGING_RING_PFN */
    { 28, false }, /* MONITOR_RING_PFN */
    { 29, false }, /* SHARING_RING_PFN */
    { 37, true },  /* VM86_TSS_SIZED */
    { XEN_CONSOLE_PFN, false },
    { 19, true },  /* ACPI_IOPORTS_LOCATION */
    { XEN_VIRIDIAN, false },
    { 12, false }, /* IDENT_PT */
    { 34, true },  /* VM_GENERATION_ID_ADDR */
    { 32, false }, /* IOREQ_SERVER_PFN */
    { 33, false }, /* NR_IOREQ_SERVER_PAGES */
    { 36, true },  /* X87_FIP_WIDTH */
    { 38, false }, /* MCA_CAP */
};

/* Read the parameters that the guest may set, or the others. Each is a hypercall that takes no lock. */
static int read_params(struct xen_domain *d, bool guest_sets)
{
    for (unsigned i = 0; i < XEN_PARAMS; i++)
        if (saved_params[i].guest_sets == guest_sets
            && d->libs->xc_hvm_param_get(d->libs->ctrl, d->domid, saved_params[i].index, &d->params[i]) < 0)
            return -errno;
    return 0;
}

int xen_context_prepare(struct xen_domain *d)
{
    int bytes = d->libs->xc_domain_hvm_getcontext(d->libs->ctrl, d->domid, NULL, 0);

    if (bytes < 0)
        return -errno;
    d->context_bytes = (uint32_t)bytes;
    return read_params(d, false);
}

uint64_t xen_domain_param(const struct xen_domain *d, uint32_t index)
{
    for (unsigned i = 0; i < XEN_PARAMS; i++)
        if (saved_params[i].index == index)
            return d->params[i];
    return 0;
}

static int put_tsc(struct writer *w, struct xen_domain *d)
{
    struct { uint32_t mode, khz; uint64_t nsec; uint32_t incarnation, reserved; } tsc = { 0 };

    if (d->libs->xc_domain_get_tsc_info(d->libs->ctrl, d->domid, &tsc.mode, &tsc.nsec, &tsc.khz,
                                        &tsc.incarnation) < 0)
        return -errno;
    put_header(w, X86_TSC_INFO, sizeof tsc);
    put(w, &tsc, sizeof tsc);
    return 0;
}

static int put_context(struct writer *w, struct xen_domain *d)
{
    uint32_t *header = reserve(w, 8);
    uint8_t *body = reserve(w, d->context_bytes);
    int length;

    if (!body)
        return 0; /* written() reports the overflow */
    length = d->libs->xc_domain_hvm_getcontext(d->libs->ctrl, d->domid, body, d->context_bytes);
    if (length < 0)
        return -errno;
    xen_arm_deadline_timers(body, (uint32_t)length);
    header[0] = HVM_CONTEXT;
    header[1] = (uint32_t)length;
    w->at -= d->context_bytes - (uint32_t)length;
    w->left += d->context_bytes - (uint32_t)length;
    pad(w, (uint32_t)length);
    return 0;
}

/* As in libxc, the record omits the parameters that are 0. */
static void put_params(struct writer *w, const struct xen_domain *d)
{
    struct { uint64_t index, value; } entries[XEN_PARAMS];
    uint32_t count[2] = { 0, 0 };

    for (unsigned i = 0; i < XEN_PARAMS; i++)
        if (d->params[i]) {
            entries[count[0]].index = saved_params[i].index;
            entries[count[0]++].value = d->params[i];
        }
    if (count[0] == 0)
        return;
    put_header(w, HVM_PARAMS, sizeof count + count[0] * sizeof *entries);
    put(w, count, sizeof count);
    put(w, entries, count[0] * sizeof *entries);
}

int64_t xen_context(void *domain, uint8_t *buffer, uint64_t capacity)
{
    struct xen_domain *d = domain;
    struct writer w = { buffer, capacity, false };
    int rc;

    if (!d->suspended)
        return -EINVAL;
    rc = put_tsc(&w, d);
    if (rc == 0)
        rc = put_context(&w, d);
    if (rc == 0)
        rc = read_params(d, true);
    if (rc)
        return rc;
    put_params(&w, d);
    return written(&w, buffer);
}

/* ------------------------------------------------------------ static records */

static int put_policies(struct writer *w, struct xen_domain *d, struct xen_cpu_policy *policy)
{
    struct xen_libs *libs = d->libs;
    struct xen_cpuid_leaf *leaves = NULL;
    struct xen_msr_entry *msrs = NULL;
    uint32_t nr_leaves, nr_msrs;
    int rc = -ENOMEM;

    if (libs->xc_cpu_policy_get_size(libs->ctrl, &nr_leaves, &nr_msrs) < 0)
        return -errno;
    leaves = calloc(nr_leaves, sizeof *leaves);
    msrs = calloc(nr_msrs, sizeof *msrs);
    if (!leaves || !msrs)
        goto out;
    rc = libs->xc_cpu_policy_get_domain(libs->ctrl, d->domid, policy);
    if (rc == 0)
        rc = libs->xc_cpu_policy_serialise(libs->ctrl, policy, leaves, &nr_leaves, msrs, &nr_msrs);
    if (rc) {
        rc = errno ? -errno : -EIO;
        goto out;
    }
    if (nr_leaves) {
        put_header(w, X86_CPUID_POLICY, nr_leaves * sizeof *leaves);
        put(w, leaves, nr_leaves * sizeof *leaves);
    }
    if (nr_msrs) {
        put_header(w, X86_MSR_POLICY, nr_msrs * sizeof *msrs);
        put(w, msrs, nr_msrs * sizeof *msrs);
    }
out:
    free(leaves);
    free(msrs);
    return rc;
}

int64_t xen_static_records(struct xen_domain *d, uint32_t major, uint32_t minor, uint8_t *buffer,
                           uint64_t capacity)
{
    /* Marker, "XENF", version 3, options 0 (little endian records), reserved; big endian as the format requires. */
    static const uint8_t image_header[24] = {
        0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 'X', 'E', 'N', 'F', 0, 0, 0, 3,
    };
    struct { uint32_t type; uint16_t page_shift, reserved; uint32_t major, minor; } domain_header = {
        2 /* HVM and PVH */, CK_PAGE_SHIFT, 0, major, minor,
    };
    struct writer w = { buffer, capacity, false };
    struct xen_cpu_policy *policy = d->libs->xc_cpu_policy_init();
    int rc;

    if (!policy)
        return -ENOMEM;
    put(&w, image_header, sizeof image_header);
    put(&w, &domain_header, sizeof domain_header);
    rc = put_policies(&w, d, policy);
    d->libs->xc_cpu_policy_destroy(policy);
    put_header(&w, STATIC_DATA_END, 0);
    return rc ? rc : written(&w, buffer);
}
