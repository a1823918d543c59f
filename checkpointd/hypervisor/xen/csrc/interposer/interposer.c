/*
 * The interposer: a library that deploy/xen/qemu-checkpointd preloads into QEMU (docs/design/light-epochs.md).
 *
 * This file parks QEMU's main loop on the engine's request, and counts the guest's accesses to its devices. The library
 * wraps only functions of libc and of Xen's stable libraries, because QEMU exports none.
 *
 * It fails safe. If QEMU does not sleep in ppoll(), it is never parked. If its I/O requests are not recognized, each
 * counts as an access. In both cases the engine takes full epochs.
 */
#include "strict.h"
#include "wrappers.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <stdbool.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/un.h>

static struct xen_interposer_page unshared;
struct xen_interposer_page *page = &unshared;
static _Thread_local bool is_main_thread;

__attribute__((constructor(BEFORE_OTHER_CONSTRUCTORS))) static void create_page(void)
{
    int fd = memfd_create(XEN_INTERPOSER_NAME, MFD_CLOEXEC | MFD_ALLOW_SEALING);
    void *shared = MAP_FAILED;

    if (fd < 0)
        return;
    if (ftruncate(fd, XEN_INTERPOSER_SIZE) == 0 && fcntl(fd, F_ADD_SEALS, F_SEAL_SHRINK | F_SEAL_SEAL) == 0)
        shared = mmap(NULL, XEN_INTERPOSER_SIZE, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (shared == MAP_FAILED) {
        close(fd);
        return;
    }
    page = shared;
    is_main_thread = true;
}

/* ------------------------------------------------------------ accesses */

/* ioreq_t and the start of buffered_iopage_t, public/hvm/ioreq.h. */
struct ioreq { uint64_t address, data; uint32_t count, size, port; uint16_t padding; uint8_t flags, type; };
struct buffered_ioreqs { uint32_t read_pointer, write_pointer; };

#define IOREQ_FLAGS       0x3fu /* the state, data_is_ptr, and the direction */
#define IOREQ_READY_WRITE 0x01u /* STATE_IOREQ_READY, immediate data, IOREQ_WRITE */
#define IOREQ_PAGE        4096u /* bytes */
#define MAX_VCPUS         (IOREQ_PAGE / sizeof(struct ioreq))
#define IOREQ_SERVER      0     /* XENMEM_resource_ioreq_server, public/memory.h */
#define LIBXL_SOCKET      "/qmp-libxl-"

/* Only the main thread uses these. */
static const volatile struct ioreq *requests; /* one for each vCPU; NULL: unknown */
static const volatile struct buffered_ioreqs *buffered;
static struct vcpu { uint32_t port; bool at_doorbell; } vcpus[MAX_VCPUS];
static unsigned nr_vcpus;

static void count_access(enum xen_access_kind kind, uint64_t address)
{
    page->last_kind = kind;
    page->last_address = address;
    page->accesses++;
}

/* Xen does not wait for buffered requests, such as a change of the RTC's offset, so they get no reply. */
static void count_buffered_requests(void)
{
    static uint32_t counted;

    if (buffered && buffered->write_pointer != counted) {
        counted = buffered->write_pointer;
        count_access(XEN_ACCESS_OTHER, 0);
    }
}

void *xenforeignmemory_map_resource(void *handle, uint16_t domid, unsigned type, unsigned id, unsigned long frame,
                                    unsigned long nr_frames, void **address, int protection, int flags)
{
    REAL(xenforeignmemory_map_resource);
    void *resource = real(handle, domid, type, id, frame, nr_frames, address, protection, flags);

    if (resource && type == IOREQ_SERVER && frame == 0 && nr_frames == 2) {
        buffered = *address;
        requests = (const void *)((const char *)*address + IOREQ_PAGE);
    }
    return resource;
}

/* QEMU binds the event channels of the vCPUs in their order. */
int xenevtchn_bind_interdomain(void *handle, uint32_t domid, uint32_t remote_port)
{
    REAL(xenevtchn_bind_interdomain);
    int port = real(handle, domid, remote_port);

    if (port >= 0 && requests && nr_vcpus < MAX_VCPUS && requests[nr_vcpus].port == remote_port)
        vcpus[nr_vcpus++].port = (uint32_t)port;
    return port;
}

/* Return the vCPU with this event channel, or NULL. */
static struct vcpu *vcpu_of(uint32_t port)
{
    for (struct vcpu *vcpu = vcpus; vcpu < vcpus + nr_vcpus; vcpu++)
        if (vcpu->port == port)
            return vcpu;
    return NULL;
}

static bool is_doorbell(struct ioreq request)
{
    if ((request.flags & IOREQ_FLAGS) != IOREQ_READY_WRITE || request.count != 1)
        return false;
    for (const struct xen_doorbell *each = page->doorbells; each < page->doorbells + XEN_DOORBELLS; each++)
        if (request.type == each->kind && request.address - each->first < each->length)
            return true;
    return false;
}

/* QEMU calls this before it reads a request. By the time of its reply, the vCPU may have written the next one. */
int xenevtchn_unmask(void *handle, uint32_t port)
{
    REAL(xenevtchn_unmask);
    struct vcpu *vcpu = vcpu_of(port);

    if (vcpu)
        vcpu->at_doorbell = is_doorbell(requests[vcpu - vcpus]);
    return real(handle, port);
}

/* The reply to a request. It is an access, unless the request is known to be a write to a doorbell. */
int xenevtchn_notify(void *handle, uint32_t port)
{
    REAL(xenevtchn_notify);
    struct vcpu *vcpu = vcpu_of(port);

    if (!vcpu) {
        count_access(XEN_ACCESS_OTHER, 0);
    } else if (vcpu->at_doorbell) {
        vcpu->at_doorbell = false;
    } else {
        struct ioreq request = requests[vcpu - vcpus];

        count_access(request.type <= XEN_ACCESS_MEMORY ? request.type : XEN_ACCESS_OTHER, request.address);
    }
    return real(handle, port);
}

/* The level of an interrupt line is part of both Xen's state and QEMU's. An MSI is only part of Xen's. */
int xendevicemodel_set_isa_irq_level(void *handle, uint16_t domid, uint8_t irq, unsigned level)
{
    REAL(xendevicemodel_set_isa_irq_level);

    count_access(XEN_ACCESS_ISA_IRQ, irq);
    return real(handle, domid, irq, level);
}

int xendevicemodel_set_pci_intx_level(void *handle, uint16_t domid, uint16_t segment, uint8_t bus, uint8_t device,
                                      uint8_t pin, unsigned level)
{
    REAL(xendevicemodel_set_pci_intx_level);

    count_access(XEN_ACCESS_OTHER, 0);
    return real(handle, domid, segment, bus, device, pin, level);
}

/* Every program except the engine uses libxl's QMP socket, as for block_resize. A reply follows its effect. */
ssize_t sendmsg(int fd, const struct msghdr *message, int flags)
{
    REAL(sendmsg);
    struct sockaddr_un name = { 0 };
    socklen_t size = sizeof name;

    if (getsockname(fd, (struct sockaddr *)&name, &size) == 0 && name.sun_family == AF_UNIX
        && memmem(name.sun_path, sizeof name.sun_path, LIBXL_SOCKET, strlen(LIBXL_SOCKET)))
        count_access(XEN_ACCESS_MONITOR, 0);
    return real(fd, message, flags);
}

/* ------------------------------------------------------------ the main loop */

static void begin_sleep(void)
{
    count_buffered_requests();
    page->sleeps++;
    if (page->request != XEN_LOOP_RUN)
        xen_futex_wake(&page->sleeps);
}

/* Returns false if the main loop is parked, and must sleep again. */
static bool end_sleep(void)
{
    page->sleeps++;
    return page->request != XEN_LOOP_PARK;
}

static void wait_while_parked(void)
{
    if (xen_futex_wait(&page->request, XEN_LOOP_PARK, (struct timespec){ .tv_sec = XEN_PARK_LIMIT }) < 0
        && errno != EAGAIN && errno != EINTR) {
        count_access(XEN_ACCESS_TIMEOUT, 0); /* before any work, so that the engine repeats its checkpoint */
        page->request = XEN_LOOP_RUN;
    }
}

int ppoll(struct pollfd *fds, nfds_t count, const struct timespec *timeout, const sigset_t *mask)
{
    REAL(ppoll);
    bool has_deferred_work = timeout && timeout->tv_sec == 0 && timeout->tv_nsec == 0; /* such as an interrupt */
    int rc, error;

    if (!is_main_thread || has_deferred_work)
        return real(fds, count, timeout, mask);
    begin_sleep();
    rc = real(fds, count, timeout, mask);
    error = errno;
    while (!end_sleep()) {
        begin_sleep();
        wait_while_parked();
    }
    errno = error;
    return rc;
}
