#include "strict.h"
#include "arena.h"

#include <string.h>

#include "scatter.h"
#include "simd.h"

#define WORDS_SIZE (CK_SLOT_PAGES * sizeof(uint64_t))

static uint64_t page_align(uint64_t nbytes)
{
    return (nbytes + CK_PAGE_SIZE - 1) / CK_PAGE_SIZE * CK_PAGE_SIZE;
}

static uint64_t nr_slots(uint64_t pages) { return (pages + CK_SLOT_PAGES - 1) / CK_SLOT_PAGES; }

static uint8_t *slot_data(const struct ck_arena *arena, uint64_t slot)
{
    return arena->slots + slot * CK_SLOT_SIZE + CK_PAGE_SIZE;
}

static uint64_t slots_size(uint64_t pages) { return (nr_slots(pages) + 1) * CK_SLOT_SIZE; }

/* In one call if the kernel supports that: faults for each page are five times slower in a PV dom0. */
static void prefault(uint8_t *memory, uint64_t length)
{
    if (ck_prefault(memory, length))
        memset(memory, 0, length);
}

uint64_t ck_arena_size(uint64_t pages, uint64_t context_bytes, uint32_t audit_pages)
{
    return slots_size(pages) + 2 * page_align(pages * sizeof(uint64_t))
           + page_align(context_bytes) + CK_DEVICES_SIZE + page_align(audit_pages * sizeof(struct ck_audit));
}

void ck_arena_init(struct ck_arena *arena, void *memory, uint64_t pages, uint64_t max_pages, uint64_t context_bytes,
                   uint32_t audit_pages)
{
    uint64_t words = page_align(max_pages * sizeof(uint64_t));
    uint8_t *at = memory;

    prefault(at, slots_size(pages));
    prefault(at + slots_size(max_pages), ck_arena_size(max_pages, context_bytes, audit_pages) - slots_size(max_pages));
    memset(arena, 0, sizeof *arena);
    arena->capacity = pages;
    arena->context_capacity = context_bytes;
    arena->audit_capacity = audit_pages;
    arena->slots = at;
    at += slots_size(max_pages);
    arena->zero = (uint64_t *)at;
    at += words;
    arena->gone = (uint64_t *)at;
    at += words;
    arena->context = at;
    at += page_align(context_bytes);
    arena->devices = at;
    at += CK_DEVICES_SIZE;
    arena->audit = (struct ck_audit *)at;
}

void ck_arena_resize(struct ck_arena *arena, uint64_t pages)
{
    uint64_t before = slots_size(arena->capacity), after = slots_size(pages);

    if (after < before)
        ck_free_private(arena->slots + after, before - after);
    arena->capacity = pages;
    ck_arena_clear(arena);
}

void ck_arena_clear(struct ck_arena *arena)
{
    arena->pages = arena->deltas = arena->delta_slots = arena->zeros = arena->nr_gone = 0;
    arena->context_length = arena->devices_length = 0;
    arena->audited = 0;
}

/* Address of the word of page i before sealing, as if its slot were full. Sealing moves the words of a partial slot. */
static uint8_t *word_at(const struct ck_arena *arena, uint64_t i)
{
    return slot_data(arena, i / CK_SLOT_PAGES) - WORDS_SIZE + i % CK_SLOT_PAGES * sizeof(uint64_t);
}

static uint8_t *page_at(const struct ck_arena *arena, uint64_t i)
{
    return slot_data(arena, i / CK_SLOT_PAGES) + i % CK_SLOT_PAGES * CK_PAGE_SIZE;
}

void ck_arena_put(struct ck_arena *arena, uint64_t i, uint64_t word, const uint8_t *page)
{
    memcpy(word_at(arena, i), &word, sizeof word);
    ck_simd->copy_page(page_at(arena, i), page);
}

static uint32_t slot_count(const struct ck_arena *arena, uint64_t slot)
{
    uint64_t rest = arena->pages - slot * CK_SLOT_PAGES;

    return rest < CK_SLOT_PAGES ? (uint32_t)rest : CK_SLOT_PAGES;
}

void ck_arena_seal(struct ck_arena *arena)
{
    for (uint64_t slot = 0; slot < nr_slots(arena->pages); slot++) {
        uint8_t *data = slot_data(arena, slot);
        uint32_t count = slot_count(arena, slot);
        uint32_t words = count * (uint32_t)sizeof(uint64_t);
        uint32_t head[4] = {CK_RECORD_PAGE_DATA, 8 + words + count * CK_PAGE_SIZE, count, 0};

        if (count < CK_SLOT_PAGES)
            memmove(data - words, data - WORDS_SIZE, words);
        memcpy(data - words - CK_RECORD_HEAD, head, sizeof head);
    }
    ck_simd->copied();
}

const uint8_t *ck_arena_get(const struct ck_arena *arena, uint64_t i, uint64_t *word)
{
    uint64_t slot = i / CK_SLOT_PAGES;

    *word = ck_word_at(slot_data(arena, slot) - slot_count(arena, slot) * sizeof *word, i % CK_SLOT_PAGES);
    return page_at(arena, i);
}

const uint8_t *ck_arena_record(const struct ck_arena *arena, uint64_t i, uint64_t *length)
{
    uint64_t count = slot_count(arena, i);
    uint64_t head = CK_RECORD_HEAD + count * sizeof(uint64_t);

    *length = head + count * CK_PAGE_SIZE;
    return slot_data(arena, i) - head;
}

static uint8_t *delta_data(const struct ck_arena *arena, uint64_t i)
{
    return slot_data(arena, nr_slots(arena->capacity) - i);
}

static uint64_t *delta_length(const struct ck_arena *arena, uint64_t i)
{
    return (uint64_t *)(delta_data(arena, i) - CK_PAGE_SIZE);
}

uint8_t *ck_arena_add_delta(struct ck_arena *arena, uint32_t nbytes)
{
    uint64_t *length;

    if (!arena->delta_slots || *delta_length(arena, arena->delta_slots - 1) + nbytes > CK_SLOT_PAGES * CK_PAGE_SIZE)
        *delta_length(arena, arena->delta_slots++) = 0;
    length = delta_length(arena, arena->delta_slots - 1);
    *length += nbytes;
    arena->deltas++;
    return delta_data(arena, arena->delta_slots - 1) + *length - nbytes;
}

uint64_t ck_arena_used(const struct ck_arena *arena)
{
    uint64_t last;

    if (!arena->delta_slots)
        return arena->pages;
    last = arena->delta_slots - 1;
    return arena->pages + last * CK_SLOT_PAGES + page_align(*delta_length(arena, last)) / CK_PAGE_SIZE;
}

const uint8_t *ck_arena_deltas(const struct ck_arena *arena, uint64_t i, uint64_t *length)
{
    *length = *delta_length(arena, i);
    return delta_data(arena, i);
}
