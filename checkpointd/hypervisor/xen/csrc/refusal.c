/*
 * Detects that a guest has refused a suspend request which it had acknowledged.
 *
 * Linux drops the request if it cannot freeze its tasks, and writes nothing to xenstore. But the thread that suspends
 * the guest also handles its watch events, and the acknowledgement has caused one. So the guest reads control/shutdown
 * again exactly when the attempt has ended (drivers/xen/manage.c). Its recent requests are still in its xenstore ring.
 *
 * The guest controls that ring, and other kernels may differ. The result therefore only times the next request: a guest
 * that suspends after a refusal is still resumed.
 */
#include "strict.h"
#include "domain.h"

#include <sys/mman.h>

/* public/io/xs_wire.h, a stable ABI */
#define RING_BYTES 1024u
#define HEADER_BYTES 16u /* of a request. The header starts with the type, and the path follows it */
static const uint32_t XS_READ = 2;
struct store_ring {
    uint8_t requests[RING_BYTES], replies[RING_BYTES];
    uint32_t consumed, produced; /* bytes of requests */
};

static const char PATH[] = "control/shutdown";

static bool ring_has(const struct store_ring *ring, uint32_t position, const void *bytes, uint32_t size)
{
    for (uint32_t i = 0; i < size; i++)
        if (ring->requests[(position + i) % RING_BYTES] != ((const uint8_t *)bytes)[i])
            return false;
    return true;
}

static bool has_continued(const struct store_ring *ring)
{
    uint32_t end = __atomic_load_n(&ring->produced, __ATOMIC_ACQUIRE);

    for (uint32_t back = sizeof PATH; back + HEADER_BYTES <= RING_BYTES; back++)
        if (ring_has(ring, end - back, PATH, sizeof PATH))
            return ring_has(ring, end - back - HEADER_BYTES, &XS_READ, sizeof XS_READ);
    return end >= RING_BYTES; /* if other requests have overwritten the acknowledgement, tasks are running */
}

bool xen_has_refused(const struct xen_domain *d)
{
    unsigned long pfn = xen_domain_param(d, XEN_STORE_PFN);
    int error = 0;
    struct store_ring *ring = d->libs->xenforeignmemory_map(d->libs->memory, d->domid, PROT_READ, 1, &pfn, &error);
    bool refused = pfn && ring && !error && has_continued(ring);

    if (ring)
        d->libs->xenforeignmemory_unmap(d->libs->memory, ring, 1);
    return refused;
}
