#include "xen.h"

#include <string.h>

struct guest guest;
struct registers fake_registers;
void (*fake_meanwhile)(enum call call);
pthread_mutex_t fake_lock = PTHREAD_RECURSIVE_MUTEX_INITIALIZER_NP;

void fake_reset(uint64_t nr_pfns, uint64_t nr_frames)
{
    LOCKED;
    guest = (struct guest){ .nr_pfns = nr_pfns, .free_ports = 1000, .prompt = UINT32_MAX };
    guest.params[1] = STORE_PFN;
    guest.params[17] = CONSOLE_PFN;
    fake_memory_reset(nr_frames);
    fake_ioreq_reset();
    fake_store_reset();
}

void fake_stop(uint32_t reason)
{
    LOCKED;
    guest.freezing = false;
    guest.flags |= XEN_STATE_SHUTDOWN | reason << 16;
    fake_put("@releaseDomain", "");
}

enum { XS_READ = 2, XS_TRANSACTION_START = 6, XS_TRANSACTION_END = 7, XS_WRITE = 11 };

static void produce(const void *bytes, size_t size)
{
    for (size_t i = 0; i < size; i++)
        guest.ring.requests[guest.ring.produced++ % sizeof guest.ring.requests] = ((const char *)bytes)[i];
    guest.ring.consumed = guest.ring.produced;
}

static void send_request(uint32_t type, const char *text)
{
    uint32_t header[4] = { type, 0, 1, (uint32_t)strlen(text) + 1 };

    produce(header, sizeof header);
    produce(text, header[3]);
}

void fake_guest_reads(const char *path)
{
    send_request(XS_READ, path);
}

/* The requests of Linux for one watch event of control/shutdown. */
static void handle_event(bool acknowledges)
{
    send_request(XS_TRANSACTION_START, "");
    send_request(XS_READ, "control/shutdown");
    if (acknowledges)
        send_request(XS_WRITE, "control/shutdown");
    send_request(XS_TRANSACTION_END, acknowledges ? "T" : "F");
    if (acknowledges)
        fake_put(SHUTDOWN_NODE, "");
}

void fake_refuse(void)
{
    LOCKED;
    guest.freezing = false;
    fake_react();
}

void fake_react(void)
{
    if (guest.freezing)
        return;
    if (strcmp(fake_get(SHUTDOWN_NODE), "suspend") != 0) {
        handle_event(false);
        return;
    }
    if (guest.manner != STOPS_UNANSWERED) {
        if (guest.interposed[0])
            fake_put(SHUTDOWN_NODE, guest.interposed);
        guest.interposed[0] = '\0';
    }
    if (guest.manner == IGNORES)
        return;
    if (guest.manner != STOPS_UNANSWERED)
        handle_event(true);
    if (guest.manner == FREEZES)
        guest.freezing = true;
    else if (guest.manner == REFUSES)
        fake_refuse();
    else if (guest.manner != ANSWERS_ONLY)
        fake_stop(XEN_SHUTDOWN_SUSPEND);
}
