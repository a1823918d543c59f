/*
 * A domain without a guest, for measuring the native pause. Memory and mappings are real. Suspend, resume and the dirty
 * log cost almost nothing, so only the work in user space is measured.
 */
#ifndef BENCH_NULL_DOMAIN_H
#define BENCH_NULL_DOMAIN_H

#include <stdint.h>

#include "hypervisor.h"

/* Of a PVH guest: X86_TSC_INFO, HVM_CONTEXT and HVM_PARAMS of one vcpu, about. */
#define CONTEXT_BYTES 6144u

struct null_domain;

/* `fd` is its memory, of nr_pfns pages, and stays the caller's. `populated` is a bitmap of the pages that exist; it is
 * copied. Returns NULL and sets errno on failure. */
struct null_domain *null_domain_new(int fd, uint64_t nr_pfns, const uint64_t *populated);
void null_domain_free(struct null_domain *s);

struct ck_hypervisor *null_domain_table(struct null_domain *s);

/* The whole memory, mapped: what a plain copy reads. */
uint8_t *null_domain_memory(struct null_domain *s);

/* Bits of the dirty log, which the next harvest takes. */
void null_domain_dirty(struct null_domain *s, const uint64_t *pfns, uint64_t n);

#endif
