/*
 * The program `kv`: a key-value store over UDP with exactly-once semantics.
 *
 * Each client has an id and numbers its requests. The store keeps each client's last request and reply in RAM. A retry
 * gets the stored reply and is not executed again, even after a failover. Replies:
 *
 *     ID SEQ STEP ok [VERSION VALUE]      ID SEQ STEP err TEXT
 *
 * STEP is the number of the step that executed the request. It increases with each new request.
 *
 * `save` is answered by the step in which the write of the key's page completes. A boot loads the saved pages.
 *
 * RAM: page 0 the header, then pages of clients, then pages of values, each a hash table of pages (a bucket)
 * that spills into the pages after it. Records never cross a page, so they need no contiguous memory.
 */
#include "../../../native/csrc/strict.h"
#include "guest.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct client {
    char id[TOKEN_MAX];     /* empty: free */
    uint64_t seq;
    uint64_t used;          /* step of the last request */
    uint32_t reply_bytes;   /* 0: waiting for the disk */
    uint8_t reply[REPLY_MAX - 20];
};

struct value {
    char key[TOKEN_MAX];    /* empty: free */
    uint64_t version;       /* writes so far */
    uint32_t bytes;
    char data[VALUE_MAX];
    uint32_t stride;            /* the disk's layout, which must not change when it grows; 0: not stored */
    struct disk_stamp saved;    /* the last request to save this value */
};

_Static_assert(sizeof(struct client) == 512, "eight clients fill a page");
_Static_assert(sizeof(struct value) == STAMPED, "sixteen values fill a page, and each ends with its stamp");

#define CLIENTS_PER_PAGE (CK_PAGE_SIZE / sizeof(struct client))
#define VALUES_PER_PAGE (CK_PAGE_SIZE / sizeof(struct value))
#define CLIENT_PAGES_MAX 128u   /* 1024 clients; beyond that, the least recently used one is evicted */
#define SPILL_PAGES 8u          /* how far a full bucket spills before the store counts as full */
#define SAVED_PAGES_MAX 256u    /* pages for values, if there is a disk: they fit into a guest of 2 MiB */

/* An eighth of the memory for clients and half of it for values; the rest is for the balloon. With a disk the number of
 * pages for values follows from the disk alone, because a key is found again by that number after a boot. */
int kv_boot(struct machine *m, struct guest_header *header)
{
    uint64_t values = m->nr_pfns / 2;

    if (m->nr_pfns < 16)
        return -ENOMEM;
    if (header->disk_blocks) {
        values = header->disk_blocks < SAVED_PAGES_MAX ? header->disk_blocks : SAVED_PAGES_MAX;
        header->disk_stride = header->disk_blocks / values;
    }
    header->client_pages = m->nr_pfns / 8 < CLIENT_PAGES_MAX ? m->nr_pfns / 8 : CLIENT_PAGES_MAX;
    header->reserved_pages = 1 + header->client_pages + values;
    if (header->disk_blocks)
        disk_boot(header);
    return 0;
}

/* The value pages follow the client pages. */
static uint64_t value_pages(const struct guest_header *header)
{
    uint64_t end = header->disk_table ? header->disk_table : header->reserved_pages;

    return end - 1 - header->client_pages;
}

/* FNV-1a, unkeyed because the guest has no randomness. */
static uint64_t hash(const char *text)
{
    uint64_t h = 0xcbf29ce484222325ull;

    for (; *text; text++)
        h = (h ^ (uint8_t)*text) * 0x100000001b3ull;
    return h;
}

struct slot {
    uint64_t pfn;
    uint32_t offset;
};

/* Find this client's record, else a free one, else the least recently used one. */
static struct slot find_client(const struct machine *m, const char *id)
{
    uint64_t pfn = 1 + hash(id) % guest_header(m)->client_pages;
    const struct client *clients = machine_page(m, pfn);
    uint32_t oldest = 0;

    for (uint32_t i = 0; i < CLIENTS_PER_PAGE; i++) {
        if (strcmp(clients[i].id, id) == 0)
            return (struct slot){ pfn, i * (uint32_t)sizeof *clients };
        if (clients[i].used < clients[oldest].used)     /* a free one was last used at step 0 */
            oldest = i;
    }
    return (struct slot){ pfn, oldest * (uint32_t)sizeof *clients };
}

/* Find this key's record or a free one. False: the store is full. */
static bool find_value(const struct machine *m, const char *key, struct slot *slot)
{
    const struct guest_header *header = guest_header(m);
    uint64_t first = 1 + header->client_pages;
    uint64_t pages = value_pages(header);
    uint64_t spill = pages < SPILL_PAGES ? pages : SPILL_PAGES;
    uint64_t bucket = hash(key) % pages;
    bool found = false;

    for (uint64_t n = 0; n < spill; n++) {
        uint64_t pfn = first + (bucket + n) % pages;
        const struct value *values = machine_page(m, pfn);

        for (uint32_t i = 0; i < VALUES_PER_PAGE; i++) {
            bool free = values[i].key[0] == '\0';

            if (free ? found : strcmp(values[i].key, key) != 0)
                continue;
            *slot = (struct slot){ pfn, i * (uint32_t)sizeof *values };
            /* Keys are never removed, so the first free record ends the search. But after a boot from a disk a key may
             * follow a page that was never saved. */
            if (!free || !header->disk_blocks)
                return true;
            found = true;
        }
    }
    return found;
}

static void read_value(const struct machine *m, struct slot slot, struct value *value)
{
    memcpy(value, (const uint8_t *)machine_page(m, slot.pfn) + slot.offset, sizeof *value);
}

static void reply_value(const struct request *request, uint64_t step, const struct value *value,
                        struct step_result *result)
{
    result->reply_bytes = (uint32_t)snprintf((char *)result->reply, REPLY_MAX, "%s %llu %llu ok %llu %.*s",
                                             request->id, (unsigned long long)request->seq,
                                             (unsigned long long)step, (unsigned long long)value->version,
                                             (int)value->bytes, value->data);
}

/* Write the page that holds a value. The reply is sent when the write completes. */
static void save(struct machine *m, uint64_t step, const struct request *request, struct slot slot,
                 struct step_result *result)
{
    const struct guest_header *header = guest_header(m);
    struct disk_stamp stamp = { header->disk_number + 1, step };
    struct disk_request write = {
        .block = (slot.pfn - 1 - header->client_pages) * header->disk_stride,
        .seq = request->seq, .offset = slot.offset,
    };
    uint32_t stride = (uint32_t)header->disk_stride;

    machine_store(m, slot.pfn, slot.offset + (uint32_t)offsetof(struct value, stride), &stride, sizeof stride);
    memcpy(write.client, request->id, sizeof write.client);
    machine_store(m, slot.pfn, slot.offset + (uint32_t)offsetof(struct value, saved), &stamp, sizeof stamp);
    disk_write(m, write, machine_page(m, slot.pfn), result);
}

static void execute(struct machine *m, uint64_t step, const struct request *request, struct step_result *result)
{
    struct slot slot = { 0, 0 };
    struct value value;

    if (common_verb(m, request, step, result))
        return;
    bool set = strcmp(request->verb, "set") == 0;
    bool incr = strcmp(request->verb, "incr") == 0;
    bool saves = strcmp(request->verb, "save") == 0;
    if (!set && !incr && !saves && strcmp(request->verb, "get") != 0) {
        reply_error(request, step, "unknown verb", result);
        return;
    }
    if (request->key[0] == '\0') {
        reply_error(request, step, "no key", result);
        return;
    }
    if (saves && !guest_header(m)->disk_blocks) {
        reply_error(request, step, "no disk", result);
        return;
    }
    if (!find_value(m, request->key, &slot)) {
        reply_error(request, step, "full", result);
        return;
    }
    if (saves) {
        save(m, step, request, slot, result);
        return;
    }
    read_value(m, slot, &value);
    if (set) {
        value.bytes = request->value_bytes;
        memset(value.data, 0, sizeof value.data);
        memcpy(value.data, request->value, request->value_bytes);
    } else if (incr) {
        char text[VALUE_MAX + 1] = "";
        memcpy(text, value.data, value.bytes);
        unsigned long long number = strtoull(text, NULL, 10);
        memset(value.data, 0, sizeof value.data);
        value.bytes = (uint32_t)snprintf(value.data, VALUE_MAX, "%llu", number + 1);
    }
    if (set || incr) {
        memcpy(value.key, request->key, sizeof value.key);
        value.version++;
        value.stride = (uint32_t)guest_header(m)->disk_stride;
        machine_store(m, slot.pfn, slot.offset, &value, sizeof value);
    }
    reply_value(request, step, &value, result);
}

void kv_step(struct machine *m, uint64_t step, const struct request *request, struct step_result *result)
{
    struct slot slot = find_client(m, request->id);
    struct client client;

    memcpy(&client, (const uint8_t *)machine_page(m, slot.pfn) + slot.offset, sizeof client);
    if (strcmp(client.id, request->id) == 0 && request->seq <= client.seq) {
        if (request->seq < client.seq)
            return;     /* an old duplicate: the client already has the reply */
        result->reply_bytes = client.reply_bytes;
        memcpy(result->reply, client.reply, client.reply_bytes);
        return;
    }
    if (guest_header(m)->disk_blocks && strcmp(request->verb, "save") == 0 && !disk_slot_available(m))
        return;         /* drop the request; the client will retry */
    execute(m, step, request, result);
    memset(&client, 0, sizeof client);
    memcpy(client.id, request->id, sizeof client.id);
    client.seq = request->seq;
    client.used = step;
    client.reply_bytes = result->reply_bytes;
    memcpy(client.reply, result->reply, result->reply_bytes);
    machine_store(m, slot.pfn, slot.offset, &client, sizeof client);
}

void kv_saved(struct machine *m, uint64_t step, const struct disk_request *saved, const uint8_t *data,
              struct step_result *result)
{
    struct slot slot = find_client(m, saved->client);
    struct request request = { .seq = saved->seq };
    struct client client;
    struct value value;

    memcpy(&client, (const uint8_t *)machine_page(m, slot.pfn) + slot.offset, sizeof client);
    if (strcmp(client.id, saved->client) != 0 || client.seq != saved->seq)
        return;         /* the client has timed out and sent another request */
    memcpy(request.id, saved->client, sizeof request.id);
    memcpy(&value, data + saved->offset, sizeof value);
    reply_value(&request, step, &value, result);
    client.reply_bytes = result->reply_bytes;
    memcpy(client.reply, result->reply, result->reply_bytes);
    machine_store(m, slot.pfn, slot.offset, &client, sizeof client);
}

bool kv_read(struct machine *m, const struct disk_block *block)
{
    const struct guest_header *header = guest_header(m);

    for (uint32_t i = 0; i < VALUES_PER_PAGE; i++) {
        const struct value *value = (const struct value *)block->data + i;

        if (value->key[TOKEN_MAX - 1] != '\0' || value->bytes > VALUE_MAX || value->stride > header->disk_stride)
            return false;
        if (value->stride)
            GUEST_SET(m, disk_stride, value->stride);
    }
    uint64_t page = block->block / header->disk_stride;
    if (block->block % header->disk_stride != 0 || page >= value_pages(header))
        return false;
    machine_store(m, 1 + header->client_pages + page, 0, block->data, DISK_BLOCK);
    return true;
}
