/*
 * A library that lets Debian's unchanged QEMU for Xen run with `accel=xen`, but without Xen. It is preloaded after the
 * interposer, and hides the functions of Xen's libraries that QEMU calls. The test acts as Xen and as the guest.
 *
 * It also hides sync_file_range() and fdatasync(), so that the test decides when a write reaches the storage, and when
 * it is durable.
 */
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <unistd.h>

#include "qemu_xen.h"

#pragma GCC diagnostic ignored "-Wunused-parameter"

#define PAGE 4096u

static struct shared *shared;

__attribute__((constructor)) static void map_shared(void)
{
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED, atoi(getenv("QEMU_XEN_FD")), 0);
    if (shared == MAP_FAILED)
        abort();
}

/* ------------------------------------------------------------ calls whose effects no test observes */

#define SUCCEEDS(name) int name(void) { return 0; }
#define IS_TRUE(name)  bool name(void) { return true; }
#define OPENS(name)    void *name(void) { return shared; }
#define FINDS_NOTHING(name) void *name(void) { errno = ENOENT; return NULL; }

OPENS(xc_interface_open)
SUCCEEDS(xc_domain_populate_physmap_exact)
SUCCEEDS(xc_set_hvm_param)

OPENS(xendevicemodel_open)
SUCCEEDS(xendevicemodel_map_io_range_to_ioreq_server)
SUCCEEDS(xendevicemodel_map_pcidev_to_ioreq_server)
SUCCEEDS(xendevicemodel_pin_memory_cacheattr)
SUCCEEDS(xendevicemodel_relocate_memory)
SUCCEEDS(xendevicemodel_set_ioreq_server_state)
SUCCEEDS(xendevicemodel_set_mem_type)
SUCCEEDS(xendevicemodel_set_pci_link_route)
SUCCEEDS(xendevicemodel_track_dirty_vram)
SUCCEEDS(xendevicemodel_unmap_io_range_from_ioreq_server)
SUCCEEDS(xendevicemodel_unmap_pcidev_from_ioreq_server)

OPENS(xenevtchn_open)
SUCCEEDS(xenevtchn_unmask)
OPENS(xenforeignmemory_open)
OPENS(xengnttab_open)
SUCCEEDS(xengnttab_close)
SUCCEEDS(xengnttab_grant_copy)

OPENS(xs_daemon_open)
OPENS(xs_open)
SUCCEEDS(xs_close)
FINDS_NOTHING(xs_check_watch)
FINDS_NOTHING(xs_read)
IS_TRUE(xs_mkdir)
IS_TRUE(xs_rm)
IS_TRUE(xs_set_permissions)
IS_TRUE(xs_unwatch)
IS_TRUE(xs_watch)
IS_TRUE(xs_write)

char **xs_directory(void *store, uint32_t transaction, const char *path, unsigned *count)
{
    *count = 0;
    errno = ENOENT;
    return NULL;
}

char *xs_get_domain_path(void *store, unsigned domid)
{
    return strdup("/local/domain/4");
}

int xs_fileno(void *store)
{
    return eventfd(0, EFD_CLOEXEC); /* no watch ever fires */
}

/* QEMU then does without VMware's port. */
int xc_get_hvm_param(void)
{
    return -ENOSYS;
}

/* ------------------------------------------------------------ I/O requests and interrupts */

int xendevicemodel_create_ioreq_server(void *handle, uint16_t domid, int buffered, uint16_t *id)
{
    *id = 0;
    return 0;
}

int xendevicemodel_get_ioreq_server_info(void *handle, uint16_t domid, uint16_t id, uint64_t *requests,
                                         uint64_t *buffered, uint32_t *buffered_port)
{
    *buffered_port = BUFFERED_PORT;
    return 0;
}

void *xenforeignmemory_map_resource(void *handle, uint16_t domid, unsigned type, unsigned id, unsigned long frame,
                                    unsigned long nr_frames, void **address, int protection, int flags)
{
    *address = (char *)shared + frame * PAGE;
    return shared;
}

int xenevtchn_bind_interdomain(void *handle, uint32_t domid, uint32_t remote_port)
{
    return (int)remote_port + LOCAL_PORTS;
}

int xenevtchn_fd(void *handle)
{
    return shared->events;
}

int xenevtchn_pending(void *handle)
{
    uint8_t port;

    return recv(shared->events, &port, 1, MSG_DONTWAIT) == 1 ? port : -1;
}

int xenevtchn_notify(void *handle, uint32_t port)
{
    return send(shared->events, &(uint8_t){ (uint8_t)port }, 1, 0) == 1 ? 0 : -1;
}

int xendevicemodel_inject_msi(void *handle, uint16_t domid, uint64_t address, uint32_t data)
{
    __atomic_add_fetch(&shared->interrupts[(uint8_t)data], 1, __ATOMIC_SEQ_CST);
    return 0;
}

int xendevicemodel_set_isa_irq_level(void)
{
    shared->irq_changes++;
    return 0;
}

int xendevicemodel_set_pci_intx_level(void)
{
    shared->irq_changes++;
    return 0;
}

/* ------------------------------------------------------------ guest memory */

/* QEMU maps only consecutive pages. Those beyond `ram_pages`, such as video memory, are private. */
void *xenforeignmemory_map2(void *handle, uint32_t domid, void *address, int protection, int flags, size_t count,
                            const uint64_t *pfns, int *errors)
{
    size_t in_ram = pfns[0] < shared->ram_pages ? shared->ram_pages - pfns[0] : 0;
    void *base = mmap(address, count * PAGE, protection, flags | MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);

    if (base != MAP_FAILED && in_ram)
        base = mmap(base, (in_ram < count ? in_ram : count) * PAGE, protection, MAP_SHARED | MAP_FIXED, shared->memory,
                    (off_t)(pfns[0] * PAGE));
    if (errors)
        memset(errors, 0, count * sizeof *errors);
    return base == MAP_FAILED ? NULL : base;
}

int xenforeignmemory_unmap(void *handle, void *address, size_t count)
{
    return munmap(address, count * PAGE);
}

int xendevicemodel_modified_memory(void *handle, uint16_t domid, uint64_t first, uint32_t count)
{
    for (uint64_t pfn = first; pfn < first + count && pfn < shared->ram_pages; pfn++)
        __atomic_store_n(&shared->dirty[pfn], 1, __ATOMIC_SEQ_CST);
    return 0;
}

/* ------------------------------------------------------------ disks */

static int wait_for_test(int64_t offset, int64_t length)
{
    static pthread_mutex_t one_at_a_time = PTHREAD_MUTEX_INITIALIZER;
    int64_t range[] = { offset, length };
    uint8_t error = 0;

    pthread_mutex_lock(&one_at_a_time);
    if (send(shared->storage, range, sizeof range, 0) != sizeof range || recv(shared->storage, &error, 1, 0) != 1)
        abort();
    pthread_mutex_unlock(&one_at_a_time);
    errno = error;
    return error ? -1 : 0;
}

/* Without all three flags, Linux may skip a page or return early. */
int sync_file_range(int fd, off64_t offset, off64_t length, unsigned flags)
{
    bool is_synchronous = flags == (SYNC_FILE_RANGE_WAIT_BEFORE | SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER);

    return shared->holds_write_backs && is_synchronous ? wait_for_test(offset, length) : 0;
}

int fdatasync(int fd)
{
    __atomic_add_fetch(&shared->flushes, 1, __ATOMIC_SEQ_CST);
    return shared->holds_flushes ? wait_for_test(0, 0) : 0;
}
