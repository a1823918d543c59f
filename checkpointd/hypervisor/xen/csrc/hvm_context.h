/*
 * Pure functions on the body of an HVM_CONTEXT record. Source: Xen, public/arch-x86/hvm/save.h.
 *
 * A context may come from a peer. Each function stops at the first entry that is incomplete, which Xen would reject.
 */
#ifndef CHECKPOINTD_XEN_HVM_CONTEXT_H
#define CHECKPOINTD_XEN_HVM_CONTEXT_H

#include <stdint.h>

/* Give each enabled TSC deadline timer that has no deadline one in the past, so that it interrupts after a restore.
 *
 * If a guest writes a deadline that has already passed, Xen saves the deadline 0, and keeps the interrupt in a timer
 * that it does not save (vlapic_tdt_msr_set()). The restored guest would wait for that interrupt forever. The context
 * does not show whether that has happened, but an extra timer interrupt is harmless. Idempotent. */
void xen_arm_deadline_timers(uint8_t *context, uint32_t length);

/* The kinds of page that Xen writes for a guest with Viridian enlightenments, without logging the writes. */
#define XEN_VCPU_PAGES     1u  /* each vCPU's APIC assist page and message page */
#define XEN_DOMAIN_PAGES   2u  /* the hypercall page and the reference TSC page */
#define XEN_VIRIDIAN_PAGES 258 /* the most pages of both kinds, with 128 vCPUs */

/* Write the pfns of the enabled pages of these `kinds` to `pfns`, which has XEN_VIRIDIAN_PAGES elements, and return
 * their number. The guest has chosen them, so they may have no memory. Does not change the context. */
uint32_t xen_viridian_pages(uint8_t *context, uint32_t length, uint32_t kinds, uint64_t *pfns);

#endif
