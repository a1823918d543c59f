/*
 * The guest's disk driver, and the program `disk`, which writes as if it were a database.
 *
 * The driver has one page with a table of requests, followed by one data page per request. A request stays there until
 * it completes. The RAM and disk of one epoch are therefore consistent: any write that may be missing from the disk is
 * in RAM.
 */
#include "../../../native/csrc/strict.h"
#include "guest.h"

#include <errno.h>
#include <string.h>

#define SECTOR 512u                 /* bytes; the atomic unit of a write during a power failure */
#define WORDS (SECTOR / 8)

_Static_assert(DISK_SLOTS * sizeof(struct disk_request) <= CK_PAGE_SIZE, "the table is one page");

void disk_boot(struct guest_header *header)
{
    header->disk_table = header->reserved_pages;
    header->reserved_pages += 1 + DISK_SLOTS;
}

uint64_t guest_disk_unread(const struct machine *m)
{
    return guest_header(m)->disk_read;
}

const struct disk_request *guest_disk_request(const struct machine *m, uint32_t slot, const void **data)
{
    uint64_t table = guest_header(m)->disk_table;
    const struct disk_request *requests = machine_page(m, table);

    if (!table || slot >= DISK_SLOTS || requests[slot].number == 0)
        return NULL;
    *data = machine_page(m, table + 1 + slot);
    return &requests[slot];
}

/* The first free slot; DISK_SLOTS: there is none. */
static uint32_t free_slot(const struct machine *m)
{
    const void *data;
    uint32_t slot = 0;

    while (slot < DISK_SLOTS && guest_disk_request(m, slot, &data))
        slot++;
    return slot;
}

bool disk_slot_available(const struct machine *m)
{
    return free_slot(m) < DISK_SLOTS;
}

void disk_write(struct machine *m, struct disk_request request, const void *data, struct step_result *result)
{
    const struct guest_header *header = guest_header(m);
    uint32_t slot = free_slot(m);

    request.number = header->disk_number + 1;
    machine_store(m, header->disk_table + 1 + slot, 0, data, DISK_BLOCK);
    machine_store(m, header->disk_table, slot * (uint32_t)sizeof request, &request, sizeof request);
    GUEST_SET(m, disk_number, request.number);
    result->written = slot + 1;
}

int disk_done_step(struct machine *m, uint64_t step, const void *input, uint32_t bytes, struct step_result *result)
{
    const struct disk_request *there = NULL;
    const uint64_t none = 0;
    const void *data;
    uint32_t slot;

    if (bytes == sizeof slot) {
        memcpy(&slot, input, sizeof slot);
        there = guest_disk_request(m, slot, &data);
    }
    if (!there)
        return -EINVAL;
    struct disk_request request = *there;
    machine_store(m, guest_header(m)->disk_table, slot * (uint32_t)sizeof request, &none, sizeof none);
    if (request.client[0])
        kv_saved(m, step, &request, data, result);
    return 0;
}

/* ---- the program `disk` ---- */

/* Generate the content of a sector for a request. Each sector can be verified independently. */
static void fill_sector(uint64_t words[WORDS], const struct disk_stamp *stamp, uint64_t sector)
{
    for (uint32_t i = 0; i < WORDS; i++)
        words[i] = guest_mix(guest_mix(stamp->number) + sector * WORDS + i);
    for (uint32_t end = STAMPED; end <= SECTOR; end += STAMPED)
        memcpy((uint8_t *)words + end - sizeof *stamp, stamp, sizeof *stamp);
}

void disk_tick(struct machine *m, const struct guest_header *header, uint64_t step, struct step_result *result)
{
    uint64_t block = guest_mix(step) % header->dirty_pages * header->disk_stride;
    struct disk_stamp stamp = { header->disk_number + 1, step };
    uint64_t data[DISK_BLOCK / SECTOR][WORDS];

    if (!disk_slot_available(m))
        return;
    for (uint32_t i = 0; i < DISK_BLOCK / SECTOR; i++)
        fill_sector(data[i], &stamp, block * (DISK_BLOCK / SECTOR) + i);
    disk_write(m, (struct disk_request){ .block = block }, data, result);
}

void guest_disk_fill(uint64_t first, uint64_t count, uint8_t *data)
{
    const struct disk_stamp no_request = { 0, 0 };
    uint64_t words[WORDS];

    for (uint64_t i = 0; i < count * (DISK_BLOCK / SECTOR); i++) {
        fill_sector(words, &no_request, first * (DISK_BLOCK / SECTOR) + i);
        memcpy(data + i * SECTOR, words, SECTOR);
    }
}

/* Whether each sector is one that this program has written there, or was never written to. */
static bool is_valid_block(const struct disk_block *block)
{
    static const uint64_t zeros[WORDS];
    struct disk_stamp stamp;
    uint64_t wanted[WORDS];

    for (uint32_t i = 0; i < DISK_BLOCK / SECTOR; i++) {
        const uint8_t *sector = block->data + i * SECTOR;

        memcpy(&stamp, sector + SECTOR - sizeof stamp, sizeof stamp);
        fill_sector(wanted, &stamp, block->block * (DISK_BLOCK / SECTOR) + i);
        if (memcmp(sector, wanted, SECTOR) != 0 && memcmp(sector, zeros, SECTOR) != 0)
            return false;
    }
    return true;
}

/* ---- reading, at boot ---- */

/* The highest number of a request that has written to this block. */
static uint64_t newest(const struct disk_block *block)
{
    struct disk_stamp stamp;
    uint64_t number = 0;

    for (uint32_t end = STAMPED; end <= DISK_BLOCK; end += STAMPED) {
        memcpy(&stamp, block->data + end - sizeof stamp, sizeof stamp);
        number = stamp.number > number ? stamp.number : number;
    }
    return number;
}

int disk_read_step(struct machine *m, const void *input, uint32_t bytes, struct step_result *result)
{
    const struct guest_header *header = guest_header(m);
    struct disk_block block;

    if (bytes < sizeof block.block || bytes > sizeof block)
        return -EINVAL;
    memcpy(&block, input, bytes);
    bool end = block.block == header->disk_blocks;
    if (block.block < header->disk_read || block.block > header->disk_blocks
        || bytes != (end ? sizeof block.block : sizeof block))
        return -EINVAL;
    if (!end && header->disk_table && !is_valid_block(&block) && !(header->client_pages && kv_read(m, &block)))
        result->end = END_CRASH;    /* like a guest with a corrupt file system */
    if (!end && newest(&block) > header->disk_number)
        GUEST_SET(m, disk_number, newest(&block));
    GUEST_SET(m, disk_read, end ? block.block : block.block + 1);
    return 0;
}
