/*
 * Resumes a suspended guest with its state unchanged.
 *
 * The guest's suspend hypercall must return 1 ("cancelled"), or the guest would reconnect its devices. libxenguest's
 * xc_domain_resume() does that with a call that sets all vCPU registers but covers only x87 and SSE. Xen then clears
 * the extended state, including the upper halves of the AVX registers. The guest kernel does not expect that: it does
 * not reload a task's FPU state if no other task has used the CPU, so the task would continue with corrupt values. So
 * the extended state is read before that call and written back after it, while the guest is suspended.
 */
#include "strict.h"
#include "libs.h"

#include <errno.h>
#include <unistd.h>

#include "hypervisor.h"

#define VCPU 0 /* the vCPU that made the hypercall: Linux uses the first one */

/* vcpu_guest_context_t, public/arch-x86/xen.h: 5168 bytes, and rax after fpu_ctxt, flags and ten other registers. */
#define CONTEXT_PAGES 2
#define RAX ((512 + 8 + 10 * 8) / 8)
#define CANCELLED 1

/* HVM parameters, public/hvm/params.h: the event channel callback, which is 0 until the PV drivers load, and the ACPI
 * sleep state. */
#define CALLBACK_IRQ 0
#define ACPI_S_STATE 14

#define TRIES 1000
#define TRY_EVERY 1000 /* us; one second in total */

static int domctl(struct xen_libs *libs, uint32_t domid, uint32_t command, struct xen_domctl *op)
{
    op->command = command;
    op->domain = (uint16_t)domid;
    return libs->xc_domctl(libs->ctrl, op) < 0 ? -errno : 0;
}

int xen_registers_prepare(struct xen_libs *libs, uint32_t domid, struct xen_registers *registers)
{
    struct xen_domctl extended = { .extended = { .vcpu = VCPU } };
    int rc, pages;

    *registers = (struct xen_registers){ .buffer = XEN_BUFFER_INIT };
    rc = domctl(libs, domid, XEN_GET_EXTENDED, &extended); /* without a buffer: returns the maximum size on this host */
    if (rc)
        return rc;
    pages = CONTEXT_PAGES + (int)((extended.extended.size + CK_PAGE_SIZE - 1) / CK_PAGE_SIZE);
    registers->memory = libs->xc__hypercall_buffer_alloc_pages(libs->ctrl, &registers->buffer, pages);
    if (!registers->memory)
        return -ENOMEM;
    registers->pages = pages;
    registers->extended = extended;
    registers->extended.extended.memory = (uint8_t *)registers->memory + CONTEXT_PAGES * CK_PAGE_SIZE;
    return 0;
}

void xen_registers_free(struct xen_libs *libs, struct xen_registers *registers)
{
    if (registers->memory)
        libs->xc__hypercall_buffer_free_pages(libs->ctrl, &registers->buffer, registers->pages);
    registers->memory = NULL;
}

static int cancel(struct xen_libs *libs, uint32_t domid, const struct xen_registers *registers)
{
    struct xen_domctl context = { .context = { VCPU, registers->memory } }, extended = registers->extended;
    int rc;

    rc = domctl(libs, domid, XEN_GET_EXTENDED, &extended); /* also returns the actual size */
    if (rc == 0)
        rc = domctl(libs, domid, XEN_GET_CONTEXT, &context);
    if (rc)
        return rc;
    registers->memory[RAX] = CANCELLED;
    rc = domctl(libs, domid, XEN_SET_CONTEXT, &context);
    if (rc)
        return rc;
    /* This buffer now holds the only copy. Xen may be briefly out of memory, so retry. If that keeps failing, resume
     * anyway: a guest that stays suspended is the greater harm. */
    for (int tries = 0; tries < TRIES && domctl(libs, domid, XEN_SET_EXTENDED, &extended) != 0; tries++)
        usleep(TRY_EVERY);
    return 0;
}

int xen_can_self_suspend(struct xen_libs *libs, uint32_t domid)
{
    uint64_t drivers = 0, sleeps = 0;

    if (libs->xc_hvm_param_get(libs->ctrl, domid, CALLBACK_IRQ, &drivers) < 0
        || (drivers && libs->xc_hvm_param_get(libs->ctrl, domid, ACPI_S_STATE, &sleeps) < 0))
        return -errno;
    return drivers != 0 && sleeps == 0;
}

int xen_clear_shutdown(struct xen_libs *libs, struct xen_store *store, uint32_t domid)
{
    struct xen_domctl none = { 0 };
    int rc = domctl(libs, domid, XEN_RESUME, &none);

    if (rc)
        return rc;
    /* Otherwise xenstored considers the domain shut down, and reports no further suspend. */
    return libs->xs_resume_domain(store, domid) ? 0 : -errno;
}

int xen_resume_with(struct xen_libs *libs, struct xen_store *store, uint32_t domid,
                    const struct xen_registers *registers)
{
    struct xen_dominfo info;
    int rc = xen_domain_state(libs, domid, &info), stopped_itself = 1;

    if (rc == 0 && !xen_is_suspended(&info))
        rc = -EINVAL; /* never touch the registers of a running guest */
    if (rc == 0 && xen_has_emulator(&info))
        stopped_itself = xen_can_self_suspend(libs, domid);
    if (rc == 0)
        /* A guest that Xen has suspended is not in a hypercall, so its registers must stay unchanged. */
        rc = stopped_itself > 0 ? cancel(libs, domid, registers) : stopped_itself;
    return rc ? rc : xen_clear_shutdown(libs, store, domid);
}

int xen_resume(struct xen_libs *libs, struct xen_store *store, uint32_t domid)
{
    struct xen_registers registers;
    int rc = xen_registers_prepare(libs, domid, &registers);

    if (rc == 0)
        rc = xen_resume_with(libs, store, domid, &registers);
    xen_registers_free(libs, &registers);
    return rc;
}
