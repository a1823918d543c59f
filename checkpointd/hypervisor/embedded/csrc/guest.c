/* See guest.h. The steps common to all programs, and the programs `dirty` and `compute`. The program `disk` is in
 * guest_disk.c. */
#include "../../../native/csrc/strict.h"
#include "guest.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define DIRTY_RATE 10u          /* default rewrites per second */
#define LINE 64u                /* bytes written per step: a cache line */
/* The work before each step of `compute`: about 25 us, so 2,000 steps fill an epoch of 50 ms. */
#define COMPUTE_ROUNDS 5000u
#define COMPUTE_STEPS 1000000u  /* steps due per second: more than can run, so the guest is never idle */

/* Parse "PAGES" or "PAGES@RATE". */
static bool load_parse(const char *number, struct program *program)
{
    char *end;

    if (*number < '1' || *number > '9')
        return false;
    program->pages = strtoull(number, &end, 10);
    program->rate = DIRTY_RATE;
    if (*end == '@') {
        if (end[1] < '1' || end[1] > '9')
            return false;
        program->rate = (uint32_t)strtoul(end + 1, &end, 10);
    }
    return *end == '\0';
}

bool program_parse(const char *text, struct program *program)
{
    char *end;

    memset(program, 0, sizeof *program);
    if (strlen(text) >= PROGRAM_MAX)
        return false;
    if (strcmp(text, "kv") == 0) {
        program->kind = PROGRAM_KV;
        return true;
    }
    if (strncmp(text, "compute:", 8) == 0 && text[8] >= '1' && text[8] <= '9') {
        program->kind = PROGRAM_COMPUTE;
        program->pages = strtoull(text + 8, &end, 10);
        program->rate = (uint32_t)(COMPUTE_STEPS / program->pages) + 1;
        return *end == '\0';
    }
    if (strncmp(text, "kv:", 3) == 0)
        program->kind = PROGRAM_KV;
    else if (strncmp(text, "disk:", 5) == 0)
        program->kind = PROGRAM_DISK;
    else if (strncmp(text, "dirty:", 6) == 0)
        program->kind = PROGRAM_DIRTY;
    else
        return false;
    return load_parse(strchr(text, ':') + 1, program);
}

/* A stride near the golden section of the memory visits it evenly; coprime to `span`, it visits each page once. */
static uint64_t scattering_stride(uint64_t span)
{
    uint64_t stride = span * 618 / 1000 | 1;

    for (;; stride++) {
        uint64_t a = span, b = stride;
        while (b) {
            uint64_t rest = a % b;
            a = b;
            b = rest;
        }
        if (a == 1)
            return stride;
    }
}

int guest_boot(struct machine *m, const char *text, const uint8_t uuid[16], uint64_t disk_blocks)
{
    struct guest_header header = {
        .magic = GUEST_MAGIC, .nr_pfns = m->nr_pfns, .reserved_pages = 1, .disk_blocks = disk_blocks,
    };
    struct program program;
    int rc = 0;

    if (!program_parse(text, &program))
        return -EINVAL;
    memcpy(header.uuid, uuid, sizeof header.uuid);
    strcpy(header.program, text);
    header.dirty_pages = program.pages;
    header.dirty_rate = program.rate;
    if (program.kind == PROGRAM_KV) {
        rc = kv_boot(m, &header);
    } else if (program.kind == PROGRAM_DISK) {
        if (program.pages > disk_blocks)
            return -ENXIO;
        header.disk_stride = disk_blocks / program.pages;
        disk_boot(&header);
    }
    if (rc == 0 && header.reserved_pages > m->nr_pfns)
        rc = -ENOMEM;
    if (rc == 0 && program.pages && program.kind != PROGRAM_DISK) {
        if (program.pages > m->nr_pfns - header.reserved_pages)
            return -ENOMEM;
        header.dirty_stride = scattering_stride(m->nr_pfns - header.reserved_pages);
    }
    if (rc == 0)
        machine_store(m, 0, 0, &header, sizeof header);
    return rc;
}

/* splitmix64 (Steele, Lea, Flood 2014): the bytes that a step writes differ from all before. */
uint64_t guest_mix(uint64_t x)
{
    x += 0x9e3779b97f4a7c15ull;
    x = (x ^ x >> 30) * 0xbf58476d1ce4e5b9ull;
    x = (x ^ x >> 27) * 0x94d049bb133111ebull;
    return x ^ x >> 31;
}

uint64_t guest_compute(uint64_t x)
{
    for (uint32_t i = 0; i < COMPUTE_ROUNDS; i++)
        x = guest_mix(x);
    return x;
}

static void dirty_step(struct machine *m, const struct guest_header *header, uint64_t step)
{
    uint64_t index = step % header->dirty_pages;
    uint64_t pfn = header->reserved_pages + index * header->dirty_stride % (m->nr_pfns - header->reserved_pages);
    uint32_t line = (uint32_t)(step / header->dirty_pages % (CK_PAGE_SIZE / LINE));
    uint64_t data[LINE / 8];

    for (uint32_t i = 0; i < LINE / 8; i++)
        data[i] = guest_mix(step * (LINE / 8) + i);
    machine_store(m, pfn, line * LINE, data, LINE);
}

static bool token(const char **cursor, const char *end, char out[TOKEN_MAX])
{
    const char *from = *cursor;
    const char *to = from;

    while (to < end && *to > ' ' && *to < 0x7f)
        to++;
    size_t length = (size_t)(to - from);
    if (length == 0 || length >= TOKEN_MAX || (to < end && *to != ' '))
        return false;
    memset(out, 0, TOKEN_MAX);
    memcpy(out, from, length);
    *cursor = to < end ? to + 1 : to;
    return true;
}

static bool parse_request(const char *text, uint32_t bytes, struct request *request)
{
    const char *cursor = text;
    const char *end = text + bytes;
    char number[TOKEN_MAX];

    memset(request, 0, sizeof *request);
    while (end > text && (end[-1] == '\n' || end[-1] == '\r' || end[-1] == ' '))
        end--;
    if (bytes >= DATAGRAM_MAX || !token(&cursor, end, request->id) || !token(&cursor, end, number)
        || !token(&cursor, end, request->verb))
        return false;
    if (strspn(number, "0123456789") != strlen(number) || strlen(number) > 18)
        return false;
    request->seq = strtoull(number, NULL, 10);
    if (cursor < end && !token(&cursor, end, request->key))
        return false;
    if ((uint64_t)(end - cursor) > VALUE_MAX)
        return false;
    request->value_bytes = (uint32_t)(end - cursor);
    memcpy(request->value, cursor, request->value_bytes);
    return true;
}

uint32_t guest_add_random(uint8_t *datagram, uint32_t bytes, uint64_t number)
{
    struct request request;

    if (!parse_request((const char *)datagram, bytes, &request) || strcmp(request.verb, "random") != 0)
        return bytes;
    return (uint32_t)snprintf((char *)datagram, DATAGRAM_MAX, "%s %llu random %llu", request.id,
                              (unsigned long long)request.seq, (unsigned long long)number);
}

static void reply(const struct request *request, uint64_t step, const char *rest, struct step_result *result)
{
    result->reply_bytes = (uint32_t)snprintf((char *)result->reply, REPLY_MAX, "%s %llu %llu %s",
                                             request->id, (unsigned long long)request->seq,
                                             (unsigned long long)step, rest);
}

void reply_error(const struct request *request, uint64_t step, const char *text, struct step_result *result)
{
    char rest[TOKEN_MAX];

    snprintf(rest, sizeof rest, "err %s", text);
    reply(request, step, rest, result);
}

/* Replace the load by "PAGES@RATE", or end it with "0". False: it is invalid, or does not fit. */
static bool set_load(struct machine *m, const char *text)
{
    const struct guest_header *header = guest_header(m);
    struct program program, load = { 0 };

    if (!program_parse(header->program, &program) || (strcmp(text, "0") != 0 && !load_parse(text, &load)))
        return false;
    bool disk = program.kind == PROGRAM_DISK;
    uint64_t available = disk ? program.pages : m->nr_pfns - header->reserved_pages;
    if (load.pages > available || load.pages * load.rate > TICK_RATE_MAX)
        return false;
    if (!disk && load.pages)
        GUEST_SET(m, dirty_stride, scattering_stride(available));
    GUEST_SET(m, dirty_pages, load.pages);
    GUEST_SET(m, dirty_rate, load.rate);
    return true;
}

bool common_verb(struct machine *m, const struct request *request, uint64_t step, struct step_result *result)
{
    static const struct { const char *verb; uint32_t end; } verbs[] = {
        { "ping", END_NONE }, { "poweroff", END_POWEROFF }, { "reboot", END_REBOOT }, { "crash", END_CRASH },
    };

    if (strcmp(request->verb, "random") == 0) {
        char rest[2 * TOKEN_MAX];

        snprintf(rest, sizeof rest, "ok 0 %s", request->key);
        reply(request, step, rest, result);
        return true;
    }
    if (strcmp(request->verb, "load") == 0) {
        reply(request, step, set_load(m, request->key) ? "ok" : "err bad load", result);
        return true;
    }
    for (size_t i = 0; i < sizeof verbs / sizeof *verbs; i++) {
        if (strcmp(request->verb, verbs[i].verb) == 0) {
            result->end = verbs[i].end;
            reply(request, step, "ok", result);
            return true;
        }
    }
    return false;
}

/* Store the number of a request `random` in a page that it selects, so that two copies also dirty different pages. */
static void store_random(struct machine *m, const struct request *request)
{
    uint64_t first = guest_header(m)->reserved_pages, number = strtoull(request->key, NULL, 10);

    if (first < m->nr_pfns)
        machine_store(m, first + number % (m->nr_pfns - first), 0, &number, sizeof number);
}

static void datagram_step(struct machine *m, uint64_t step, const void *input, uint32_t bytes,
                          struct step_result *result)
{
    struct request request;

    if (!parse_request(input, bytes, &request)) {
        strcpy(request.id, "?");
        reply_error(&request, step, "bad request", result);
        return;
    }
    if (strcmp(request.verb, "random") == 0)
        store_random(m, &request);
    if (guest_header(m)->client_pages) {
        kv_step(m, step, &request, result);
    } else if (!common_verb(m, &request, step, result)) {
        reply_error(&request, step, "unknown verb", result);
    }
}

/* Pages that cannot be moved, such as duplicates, are skipped. */
static void balloon_step(struct machine *m, bool in, const uint8_t *input, uint32_t bytes, struct step_result *result)
{
    for (uint32_t at = 0; at + 4 <= bytes; at += 4) {
        uint32_t pfn;

        memcpy(&pfn, input + at, 4);
        if (in)
            result->changed += machine_balloon_in(m, pfn);
        else if (guest_may_balloon(m, pfn))
            result->changed += machine_balloon_out(m, pfn);
    }
}

/* Write to the device and read its reply, which depends on all earlier writes. A guest that is restored with the wrong
 * device state therefore has different RAM from its next step on. */
static uint64_t access_device(struct machine *m, uint64_t value)
{
    m->device = guest_mix(m->device ^ value);
    return m->device;
}

int guest_step(struct machine *m, enum step_kind kind, const void *input, uint32_t bytes, struct step_result *result)
{
    const struct guest_header *header = guest_header(m);

    memset(result, 0, offsetof(struct step_result, reply));
    if (!header || memcmp(header->magic, GUEST_MAGIC, 8) != 0 || header->nr_pfns != m->nr_pfns)
        return -EINVAL;
    uint64_t step = header->step + 1;
    uint64_t ballooned = header->ballooned;
    int rc = 0;

    switch (kind) {
    case STEP_TICK:
        if (header->dirty_pages == 0)
            return -EINVAL;
        if (header->dirty_stride)
            dirty_step(m, header, step);
        else
            disk_tick(m, header, step, result);
        break;
    case STEP_DATAGRAM:
        datagram_step(m, step, input, bytes, result);
        break;
    case STEP_BALLOON_OUT:
        balloon_step(m, false, input, bytes, result);
        ballooned += result->changed;
        break;
    case STEP_BALLOON_IN:
        balloon_step(m, true, input, bytes, result);
        ballooned -= result->changed;
        break;
    case STEP_DISK_READ:
        rc = disk_read_step(m, input, bytes, result);
        break;
    case STEP_DISK_DONE:
        rc = disk_done_step(m, step, input, bytes, result);
        break;
    default:
        return -EINVAL;
    }
    GUEST_SET(m, ballooned, ballooned);
    GUEST_SET(m, step, step);
    GUEST_SET(m, answer, access_device(m, step));
    return rc;
}

int guest_ticks(struct machine *m, uint64_t count)
{
    struct step_result result;
    int rc = 0;

    while (count-- && rc == 0)
        rc = guest_step(m, STEP_TICK, NULL, 0, &result);
    return rc;
}

uint64_t guest_step_number(const struct machine *m)
{
    const struct guest_header *header = guest_header(m);

    return header ? header->step : 0;
}

bool guest_may_balloon(const struct machine *m, uint64_t pfn)
{
    return pfn >= guest_header(m)->reserved_pages;
}

/* ---- the tail of an epoch ---- */

#define REC_TYPE_X86_TSC_INFO 0x08u
#define REC_TYPE_HVM_CONTEXT 0x09u

/* The record layouts are Xen's (libxc migration stream, X86_TSC_INFO and HVM_CONTEXT). The content of the HVM context
 * is specific to this hypervisor. Little endian. records.py parses it. */
struct tail {
    struct { uint32_t type, length; uint32_t mode, khz; uint64_t nsec; uint32_t incarnation, reserved; } tsc;
    struct {
        uint32_t type, length;
        char magic[8];
        uint32_t version, reserved;
        uint64_t step, nr_pfns;
        uint8_t uuid[16];
        char program[PROGRAM_MAX];
    } context;
};

int64_t guest_context(const struct machine *m, uint8_t *buffer, uint64_t capacity)
{
    const struct guest_header *header = guest_header(m);
    struct tail tail = {
        .tsc = { .type = REC_TYPE_X86_TSC_INFO, .length = sizeof tail.tsc - 8 },
        .context = {
            .type = REC_TYPE_HVM_CONTEXT, .length = sizeof tail.context - 8, .magic = "CKEMBCTX",
            .version = 1, .step = header->step, .nr_pfns = header->nr_pfns,
        },
    };

    if (capacity < sizeof tail)
        return -ENOSPC;
    memcpy(tail.context.uuid, header->uuid, sizeof header->uuid);
    memcpy(tail.context.program, header->program, sizeof header->program);
    memcpy(buffer, &tail, sizeof tail);
    return sizeof tail;
}

/* ---- the device ---- */

/* The record layout is libxl's (EMULATOR_CONTEXT); the data is specific to this hypervisor. */
struct device_record { uint32_t type, length, emulator, index; uint64_t value; };

static const struct device_record no_device = {
    .type = 3, .length = sizeof no_device - 8, .emulator = 0 /* unknown */, .index = 0,
};

int64_t guest_devices(const struct machine *m, uint8_t *buffer, uint64_t capacity)
{
    struct device_record record = no_device;

    if (capacity < sizeof record)
        return -ENOSPC;
    record.value = m->device;
    memcpy(buffer, &record, sizeof record);
    return sizeof record;
}

int guest_load_devices(struct machine *m, const uint8_t *bytes, uint64_t length)
{
    struct device_record record = no_device;

    if (length == sizeof record)
        memcpy(&record, bytes, sizeof record);
    else if (length != 0)
        return -EINVAL;
    if (memcmp(&record, &no_device, offsetof(struct device_record, value)) != 0)
        return -EINVAL;
    m->device = record.value;
    return m->device == guest_header(m)->answer ? 0 : -ESTALE;
}
