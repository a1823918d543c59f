/*
 * An arena is the buffer into which one epoch or pre-copy iteration is staged. It is prefaulted at start. If it grows
 * later, the new slots get their memory at their first use, because deltas need only few of them.
 *
 *   slot 0 | slot 1 | ... | zero words | gone words | context | devices | audit
 *
 * A slot has one header page and 256 data pages. The header of a PAGE_DATA record (type, length, count, a reserved u32,
 * and one u64 word per page) ends where the data starts. The data is therefore page aligned, and header and data form
 * one contiguous record, ready to be sent:
 *
 *   |....head|page|page|page|...|     u32 1, u32 length, u32 count, u32 0, u64 words[count], pages
 *
 * The length is a multiple of 8, so no padding is needed. All used slots but the last are full.
 *
 * Deltas (delta.h) fill the slots from the other end. The data pages of such a slot are one DELTAS frame, and its
 * header page starts with that frame's length. Both ends may have a partial slot, so there is a spare one.
 */
#ifndef CHECKPOINTD_ARENA_H
#define CHECKPOINTD_ARENA_H

#include <stdbool.h>
#include <stdint.h>

#include "hypervisor.h"
#include "digest.h"

/* A record is one wire frame of about 1 MiB: large enough to amortise the cost per message, and small enough to keep
 * receive buffers and retransmissions small. */
#define CK_SLOT_PAGES 256u
#define CK_SLOT_SIZE ((1 + CK_SLOT_PAGES) * (uint64_t)CK_PAGE_SIZE)

/* Bytes for the device model's state; QEMU uses 12 to 220 KiB. On the secondary, all of it must fit in the pipe to xl.
 * A pipe holds at most 1 MiB, of which one page is reserved for the surrounding records. */
#define CK_DEVICES_SIZE ((1u << 20) - CK_PAGE_SIZE)

#define CK_RECORD_PAGE_DATA 1u /* type of the record (libxc stream, section PAGE_DATA) */
#define CK_RECORD_HEAD 16u     /* bytes before the pfn words: type, length, count, reserved */

struct ck_audit {
    uint64_t pfn;
    uint8_t digest[CK_DIGEST_SIZE];
};

struct ck_arena {
    uint8_t *slots;
    uint64_t *zero;  /* pfn words of pages that are all zero */
    uint64_t *gone;  /* pfn words of unpopulated pfns */
    uint8_t *context;
    uint8_t *devices; /* CK_DEVICES_SIZE bytes */
    struct ck_audit *audit;
    uint64_t capacity; /* limit of ck_arena_used(), and of the entries in each of `zero` and `gone` */
    uint64_t context_capacity;
    uint32_t audit_capacity;

    /* Current contents. */
    uint32_t audited;
    uint64_t pages, deltas, delta_slots, zeros, nr_gone, context_length, devices_length;
};

/* Bytes of address space that an arena with these limits needs. */
uint64_t ck_arena_size(uint64_t pages, uint64_t context_bytes, uint32_t audit_pages);

/* Initialise an arena of `pages` in private, zeroed, page aligned memory of ck_arena_size() bytes for `max_pages`. */
void ck_arena_init(struct ck_arena *arena, void *memory, uint64_t pages, uint64_t max_pages, uint64_t context_bytes,
                   uint32_t audit_pages);

/* Set the capacity, up to `max_pages`, and clear the arena. If it grows, no byte of it changes. */
void ck_arena_resize(struct ck_arena *arena, uint64_t pages);

void ck_arena_clear(struct ck_arena *arena);

/* Store a page and its PAGE_DATA word at index i, which must be below the capacity. Thread safe for distinct i. */
void ck_arena_put(struct ck_arena *arena, uint64_t i, uint64_t word, const uint8_t *page);

/* Return the page at index i, and its word. The arena must be sealed. */
const uint8_t *ck_arena_get(const struct ck_arena *arena, uint64_t i, uint64_t *word);

/* Allocate `nbytes`, at most half a page, for one more delta. */
uint8_t *ck_arena_add_delta(struct ck_arena *arena, uint32_t nbytes);

/* Return the pages of the arena that whole pages and deltas occupy. One more of either adds at most 1. */
uint64_t ck_arena_used(const struct ck_arena *arena);

/* Write the record headers. Call after the last ck_arena_put(), with `pages` set. */
void ck_arena_seal(struct ck_arena *arena);

/* Return the address and length of record i, for i < ceil(pages / 256). The arena must be sealed. */
const uint8_t *ck_arena_record(const struct ck_arena *arena, uint64_t i, uint64_t *length);

/* The same for DELTAS frame i, for i < delta_slots. */
const uint8_t *ck_arena_deltas(const struct ck_arena *arena, uint64_t i, uint64_t *length);

#endif
