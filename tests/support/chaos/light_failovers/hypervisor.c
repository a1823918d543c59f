/*
 * Xen's part of a checkpoint, for Debian's qemu-system-x86_64 with TCG. It is preloaded after the interposer.
 *
 * Unlike Xen's QEMU, that program exports its functions. So a thread can stop the vCPUs while the main loop continues,
 * and read the state while the main loop is parked. The guest's accesses and interrupts are taken from QEMU's trace,
 * and passed to the interposer by the calls that Xen's QEMU makes for them.
 */
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* ------------------------------------------------------------ Xen's libraries, which the interposer wraps */

/* ioreq_t, public/hvm/ioreq.h. */
struct ioreq { uint64_t address, data; uint32_t count, size, port; uint16_t padding; uint8_t flags, type; };

enum { IOREQ_READY = 0x01, IOREQ_READ = 0x20 };
enum { IOREQ_PORT, IOREQ_MEMORY };
#define EVENT_CHANNEL 1
#define NR_PORTS      0x10000 /* the trace does not tell ports from memory, but no device has memory this low */

/* QEMU's global lock serializes the accesses of all vCPUs, so they share one request. */
static struct { char buffered[4096]; struct ioreq request; } ioreq_server = { .request.port = EVENT_CHANNEL };

void *xenforeignmemory_map_resource(void *, uint16_t, unsigned, unsigned, unsigned long, unsigned long, void **address,
                                    int, int)
{
    return *address = &ioreq_server;
}

int xenevtchn_bind_interdomain(void *, uint32_t, uint32_t port) { return (int)port; }
int xenevtchn_unmask(void *, uint32_t) { return 0; }
int xenevtchn_notify(void *, uint32_t) { return 0; }
int xendevicemodel_set_isa_irq_level(void *, uint16_t, uint8_t, unsigned) { return 0; }

/* ------------------------------------------------------------ QEMU's trace */

/* The memory regions and the interrupts of the devices that Xen emulates itself. */
static const char *const xen_regions[] = { "apic-msi", "ioapic", "pic", "elcr", "pit", "rtc", "rtc-index", "acpi-tmr" };
enum { PIT_IRQ = 0, RTC_IRQ = 8 };

/* The arguments: "cpu %d mr %p addr 0x%lx value 0x%lx size %u name '%s'". */
static void pass_access(va_list arguments, uint8_t direction)
{
    struct ioreq *request = &ioreq_server.request;
    const char *region;

    (void)va_arg(arguments, int);
    (void)va_arg(arguments, void *);
    request->address = va_arg(arguments, uint64_t);
    request->data = va_arg(arguments, uint64_t);
    request->size = va_arg(arguments, unsigned);
    region = va_arg(arguments, const char *);
    for (size_t i = 0; i < sizeof xen_regions / sizeof *xen_regions; i++)
        if (strcmp(region, xen_regions[i]) == 0)
            return;
    request->count = 1;
    request->flags = IOREQ_READY | direction;
    request->type = request->address < NR_PORTS ? IOREQ_PORT : IOREQ_MEMORY;
    xenevtchn_unmask(NULL, EVENT_CHANNEL);
    xenevtchn_notify(NULL, EVENT_CHANNEL);
}

/* The arguments: "GSI interrupt #%d level:%d". */
static void pass_interrupt(va_list arguments)
{
    int irq = va_arg(arguments, int), level = va_arg(arguments, int);

    if (irq != PIT_IRQ && irq != RTC_IRQ)
        xendevicemodel_set_isa_irq_level(NULL, 0, (uint8_t)irq, (unsigned)level);
}

static bool is_event(const char *format, const char *name)
{
    return strncmp(format, name, strlen(name)) == 0;
}

/* The fortified vfprintf(), with which QEMU writes each trace event. */
int __vfprintf_chk(FILE *file, int flag, const char *format, va_list arguments)
{
    if (is_event(format, "memory_region_ops_read "))
        pass_access(arguments, IOREQ_READ);
    else if (is_event(format, "memory_region_ops_write "))
        pass_access(arguments, 0);
    else if (is_event(format, "x86_gsi_interrupt "))
        pass_interrupt(arguments);
    else
        return ((__typeof__(__vfprintf_chk) *)dlsym(RTLD_NEXT, __func__))(file, flag, format, arguments);
    return 0;
}

/* ------------------------------------------------------------ the disk */

/* So most requests complete within the 5 ms that a light epoch waits. */
#define MAX_FLUSH_US 3000

/* The disk is in memory. This latency keeps requests in flight, and is the same on each machine. */
int fdatasync(int)
{
    return usleep((useconds_t)(random() % MAX_FLUSH_US));
}

/* ------------------------------------------------------------ the commands of machine.py */

/* QEMU's functions. */
void rcu_register_thread(void);
void pause_all_vcpus(void), resume_all_vcpus(void), cpu_disable_ticks(void), cpu_enable_ticks(void);
bool runstate_is_running(void);
void runstate_set(int);
void *qio_channel_file_new_path(const char *, int, mode_t, void *), *qemu_file_new_output(void *);
int qemu_save_device_state(void *), qemu_fclose(void *);
void object_unref(void *);
/* Its global lock has the first name in 7.2, and the second in 10.0. */
__attribute__((weak)) void qemu_mutex_lock_iothread_impl(const char *, int), qemu_mutex_unlock_iothread(void);
__attribute__((weak)) void bql_lock_impl(const char *, int), bql_unlock(void);

enum { RUN_STATE_PAUSED = 4, RUN_STATE_RUNNING = 9 }; /* qapi/run-state.json */
enum command { SUSPEND = 's', RESUME = 'r', WRITE_STATE = 'w' };
#define START_POLL_US 5000

/* Unlike xen-save-devices-state, this does not stop QEMU, which would complete its requests and send interrupts. */
static void write_state(void)
{
    void *channel = qio_channel_file_new_path(getenv("HYPERVISOR_STATE"), O_WRONLY | O_CREAT | O_TRUNC, 0600, NULL);
    void *file = qemu_file_new_output(channel);

    runstate_set(RUN_STATE_PAUSED); /* QEMU 10 asserts that for a SCSI disk; no device is notified */
    if (qemu_save_device_state(file) < 0 || qemu_fclose(file) < 0)
        abort();
    runstate_set(RUN_STATE_RUNNING);
    object_unref(channel);
}

static void execute(enum command command)
{
    (bql_lock_impl ? bql_lock_impl : qemu_mutex_lock_iothread_impl)(__FILE__, __LINE__);
    switch (command) {
    case SUSPEND:
        pause_all_vcpus();
        cpu_disable_ticks();
        break;
    case RESUME:
        cpu_enable_ticks();
        resume_all_vcpus();
        break;
    case WRITE_STATE:
        write_state();
        break;
    }
    (bql_unlock ? bql_unlock : qemu_mutex_unlock_iothread)();
}

/* Send one byte once the guest runs, and one after each command. */
static void *serve(void *)
{
    int control = atoi(getenv("HYPERVISOR_SOCKET"));
    char command = 0;

    while (!runstate_is_running())
        usleep(START_POLL_US);
    rcu_register_thread();
    while (write(control, &command, 1) == 1 && read(control, &command, 1) == 1)
        execute(command);
    _exit(EXIT_FAILURE); /* the test has ended */
}

__attribute__((constructor)) static void start(void)
{
    sigset_t all, previous;
    pthread_t thread;
    void *pages;

    xenforeignmemory_map_resource(NULL, 0, 0, 0, 0, 2, &pages, 0, 0);
    xenevtchn_bind_interdomain(NULL, 0, EVENT_CHANNEL);
    sigfillset(&all); /* QEMU receives its signals by a signalfd */
    pthread_sigmask(SIG_SETMASK, &all, &previous);
    pthread_create(&thread, NULL, serve, NULL);
    pthread_sigmask(SIG_SETMASK, &previous, NULL);
}
