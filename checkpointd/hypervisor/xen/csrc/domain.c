#include "strict.h"
#include "domain.h"
#include "emulator.h"
#include "light.h"

#include <errno.h>
#include <stdlib.h>

static const struct ck_hypervisor functions = {
    .abi = CK_HYPERVISOR_ABI,
    .size = sizeof(struct ck_hypervisor),
    .suspend = xen_suspend,
    .suspend_briefly = xen_suspend_briefly,
    .resume = xen_resume_own,
    .harvest = xen_harvest,
    .p2m_changes = xen_p2m_changes,
    .types = xen_types,
    .map = xen_map,
    .unmap = xen_unmap,
    .context = xen_context,
    .devices = xen_devices,
};

static int log_pages(const struct xen_domain *d)
{
    return (int)((d->nr_pfns + 8 * CK_PAGE_SIZE - 1) / (8 * CK_PAGE_SIZE));
}

static int prepare(struct xen_domain *d, uint64_t max_pfns)
{
    int rc = max_pfns ? xen_nr_pfns(d->libs, d->domid, &d->nr_pfns) : 0;

    if (rc)
        return rc;
    if (d->nr_pfns > max_pfns)
        return -ERANGE;
    d->store = d->libs->xs_open(0);
    if (!d->store)
        return -errno;
    rc = xen_suspend_prepare(d);
    if (rc || !max_pfns)
        return rc;
    rc = xen_registers_prepare(d->libs, d->domid, &d->registers);
    if (rc)
        return rc;
    d->canaries = calloc(XEN_CANARIES, sizeof *d->canaries);
    d->expected = calloc((size_t)log_pages(d), CK_PAGE_SIZE);
    if (!d->canaries || !d->expected
        || !d->libs->xc__hypercall_buffer_alloc_pages(d->libs->ctrl, &d->log, log_pages(d)))
        return -ENOMEM;
    rc = xen_context_prepare(d);
    if (rc == 0 && xen_domain_param(d, XEN_VIRIDIAN) && !(d->viridian_context = malloc(d->context_bytes)))
        return -ENOMEM;
    return rc;
}

int xen_domain_new(struct xen_libs *libs, uint32_t domid, uint64_t max_pfns, const char *emulators,
                   struct xen_domain **out)
{
    struct xen_domain *d = calloc(1, sizeof *d);
    int rc;

    if (!d)
        return -ENOMEM;
    *d = (struct xen_domain){
        .table = functions, .libs = libs, .domid = domid, .log = XEN_BUFFER_INIT,
    };
    d->table.domain = d;
    d->pending_ns = &d->own_pending_ns;
    rc = prepare(d, max_pfns);
    if (rc == 0 && max_pfns)
        rc = xen_emulator_connect(d, emulators);
    if (rc) {
        xen_domain_free(d);
        return rc;
    }
    *out = d;
    return 0;
}

void xen_domain_free(struct xen_domain *d)
{
    if (!d)
        return;
    xen_suspend_end(d);
    xen_light_free(d->light);
    xen_emulator_close(d);
    xen_registers_free(d->libs, &d->registers);
    if (d->log.memory)
        d->libs->xc__hypercall_buffer_free_pages(d->libs->ctrl, &d->log, log_pages(d));
    free(d->canaries);
    free(d->expected);
    free(d->viridian_context);
    d->libs->xs_close(d->store);
    free(d);
}

struct ck_hypervisor *xen_domain_table(struct xen_domain *d)
{
    return &d->table;
}

uint64_t xen_domain_nr_pfns(const struct xen_domain *d)
{
    return d->nr_pfns;
}

void xen_domain_status(const struct xen_domain *d, struct xen_status *status)
{
    *status = (struct xen_status){ d->thefts, d->suspended, d->late || d->stops_late, d->foreign, d->grown,
                                   xen_emulator_is_lost(d), d->suspicions == d->resolved ? 0 : d->suspicions };
}
