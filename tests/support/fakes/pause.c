/*
 * The Xen backend's suspend, dirty log and context code on the fake Xen. The p2m code and the scan for libxl's save
 * helper are stubs that the test controls.
 */
#include "domain.h"
#include "p2m.h"
#include "xen.h"

static struct xen_libs libs = { XEN_FUNCTIONS(XEN_ENTRY) };
static struct xen_domain *attached;
static uint64_t requests;

int64_t xen_p2m_changes(void *domain, struct ck_bitmap *bitmap)
{
    return 0;
}

int xen_types(void *domain, uint64_t *pfns, uint32_t count)
{
    for (uint32_t i = 0; i < count; i++)
        if (!fake_has_page(pfns[i]))
            pfns[i] |= CK_TYPE_XTAB << CK_TYPE_SHIFT;
    return 0;
}

int xen_types_now(struct xen_domain *domain, uint64_t *pfns, uint32_t count)
{
    return xen_types(domain, pfns, count);
}

int xen_map(void *domain, uint64_t first, uint32_t count, void **base)
{
    return -ENOSYS;
}

int xen_unmap(void *domain, void *base, uint32_t count)
{
    return -ENOSYS;
}

bool xen_save_running(struct xen_save_scan *savers, uint32_t domid)
{
    return guest.saved;
}

uint64_t xen_p2m_requests(const struct xen_domain *domain)
{
    return requests;
}

/* ------------------------------------------------------------ for the test */

/* Create a fully populated guest, and attach the backend to it. NULL: a guest already exists. `emulators`: the socket
 * directory of an HVM guest's device model; NULL for a PVH guest. */
void *fake_attach(uint64_t nr_pfns, const char *emulators)
{
    if (attached)
        return NULL;
    fake_reset(nr_pfns, 2 * nr_pfns);
    requests = 0;
    guest.emulated = emulators != NULL;
    return xen_domain_new(&libs, DOMID, UINT64_MAX, emulators, &attached) ? NULL : attached;
}

void fake_detach(void)
{
    xen_domain_free(attached);
    attached = NULL;
}

void fake_request(void)
{
    requests++;
}
