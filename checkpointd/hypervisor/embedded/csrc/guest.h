/*
 * The guest: a deterministic program that runs in steps. Its entire state is its RAM and one device.
 *
 * A step is a function of that state and of an optional input, such as a datagram or a balloon request. It uses no
 * clock, randomness or other memory, and the step counter is in RAM. The same inputs at the same steps therefore
 * produce identical RAM on any host, which replay relies on.
 */
#ifndef EMBEDDED_GUEST_H
#define EMBEDDED_GUEST_H

#include <stddef.h>

#include "machine.h"

enum step_kind {
    STEP_TICK,          /* no input; only for programs that run continuously */
    STEP_DATAGRAM,      /* input: the datagram */
    STEP_BALLOON_OUT,   /* input: u32 pfns to release */
    STEP_BALLOON_IN,    /* input: u32 pfns to populate */
    STEP_DISK_READ,     /* input: struct disk_block. At boot the guest reads its disk, block after block */
    STEP_DISK_DONE,     /* input: u32 slot, whose block is now durable */
};

#define TICK_RATE_MAX 1000000000u   /* steps per second; the host schedules them in whole nanoseconds */
#define DATAGRAM_MAX 1472u  /* bytes: fits an Ethernet frame; a longer one is truncated and rejected */
#define REPLY_MAX 448u      /* bytes; the longest reply takes about 310 */
#define PROGRAM_MAX 64u     /* bytes of the program's name in RAM, with its NUL */
#define TOKEN_MAX 64u       /* bytes of a client's id, a verb or a key, with its NUL */

struct step_result {
    uint32_t reply_bytes;   /* 0: no reply */
    uint32_t end;           /* enum end_reason, if the guest has shut down or crashed */
    uint32_t changed;       /* pages that a balloon step moved */
    uint32_t written;       /* 1 + slot of the disk request that the step issued; 0: none */
    uint8_t reply[REPLY_MAX];
};

/* A parsed "kv", "kv:PAGES@RATE", "dirty:PAGES@RATE", "disk:BLOCKS@RATE" or "compute:PAGES". */
struct program {
    uint32_t kind;          /* enum program_kind */
    uint32_t rate;          /* rewrites of each page or block per second; applied by the host */
    uint64_t pages;         /* or blocks */
};
enum program_kind { PROGRAM_KV, PROGRAM_DIRTY, PROGRAM_COMPUTE, PROGRAM_DISK };

/* The work that the program `compute` does between steps. It does not affect RAM, so replay skips it and it runs
 * without log_lock. */
uint64_t guest_compute(uint64_t x);
/* A bijective pseudorandom function. */
uint64_t guest_mix(uint64_t x);

/* False: invalid program. RATE defaults to 10. */
bool program_parse(const char *text, struct program *program);

/* Initialise the RAM of a new guest. `disk_blocks` 0: no disk. -EINVAL: invalid program; -ENOMEM: too few pages for it;
 * -ENXIO: the disk is too small. */
int guest_boot(struct machine *m, const char *program, const uint8_t uuid[16], uint64_t disk_blocks);

/* Run one step. The machine's log_lock must be held if it has one. -EINVAL: the RAM holds no guest. */
int guest_step(struct machine *m, enum step_kind kind, const void *input, uint32_t bytes, struct step_result *result);

/* The guest has no source of randomness, so its host sets `number` as the key of a request `random`, before the
 * datagram is logged. It has space for DATAGRAM_MAX bytes. Returns its new length. Other requests are unchanged. */
uint32_t guest_add_random(uint8_t *datagram, uint32_t bytes, uint64_t number);

/* Run `count` steps without input, until one ends the guest. For replay. */
int guest_ticks(struct machine *m, uint64_t count);

uint64_t guest_step_number(const struct machine *m);

/* Whether the balloon driver may release this page, because it holds no program state. */
bool guest_may_balloon(const struct machine *m, uint64_t pfn);

/* ---- the disk, for the host ---- */

#define DISK_BLOCK CK_PAGE_SIZE     /* bytes; what a guest reads and writes at a time */
#define DISK_SLOTS 16u              /* requests in flight at most */

/* A write that the guest has issued. It stays in RAM with its data until it completes, so that a host that starts the
 * guest from a replica can reissue it. */
struct disk_request {
    uint64_t number;        /* increasing; 0: the slot is free */
    uint64_t block;
    /* kv: the request to answer on completion, and the offset of its value in the block. */
    char client[TOKEN_MAX];
    uint64_t seq, offset;
};

/* The input of STEP_DISK_READ. Zero blocks are skipped. */
struct disk_block {
    uint64_t block;         /* the disk's number of blocks marks the end; no data follows then */
    uint8_t data[DISK_BLOCK];
};

/* Generate `count` blocks from `first` on for a new disk. They hardly compress, and every program boots with them. */
void guest_disk_fill(uint64_t first, uint64_t count, uint8_t *data);
/* The next block that the guest must read at boot; the disk's number of blocks when it has finished. */
uint64_t guest_disk_unread(const struct machine *m);
/* The request in this slot; NULL: none is in flight there. `*data` is its block, and does not move. */
const struct disk_request *guest_disk_request(const struct machine *m, uint32_t slot, const void **data);

/* The tail records of an epoch, X86_TSC_INFO and HVM_CONTEXT: bytes written, or -ENOSPC. */
int64_t guest_context(const struct machine *m, uint8_t *buffer, uint64_t capacity);

/* The state of the machine's device, as the record EMULATOR_CONTEXT: bytes written, or -ENOSPC. */
int64_t guest_devices(const struct machine *m, uint8_t *buffer, uint64_t capacity);
/* Load the device state that guest_devices() wrote; with `bytes` 0, the power-on state. -EINVAL: invalid record.
 * -ESTALE: it belongs to another step than the RAM. */
int guest_load_devices(struct machine *m, const uint8_t *record, uint64_t bytes);

/* ---- between guest.c, the disk's driver and the programs ---- */

#define GUEST_MAGIC "CKGUEST1"

/* The first page of RAM. */
struct guest_header {
    char magic[8];
    uint64_t step;
    uint64_t nr_pfns;
    uint64_t ballooned;     /* pages out at this step */
    uint8_t uuid[16];
    char program[PROGRAM_MAX];
    /* Pages [0, reserved_pages) hold the program's state and are never ballooned out. */
    uint64_t reserved_pages;
    uint64_t client_pages;  /* kv: from page 1; then the pages of values. 0 for other programs */
    uint64_t dirty_pages;   /* how many pages or blocks it rewrites in steps without input */
    uint64_t dirty_stride;  /* and how far apart, so that they are scattered */
    uint64_t disk_blocks;   /* 0: no disk */
    uint64_t disk_read;     /* blocks before this one were read since the boot */
    uint64_t disk_table;    /* kv, disk: the page of its requests, before those of their data */
    uint64_t disk_number;   /* of the last request; a boot from the same disk continues from it */
    uint64_t disk_stride;   /* distance between the blocks that the program uses, to spread them over the disk */
    uint64_t answer;        /* the device's reply in the last step */
    uint64_t dirty_rate;    /* rewrites of each of dirty_pages per second; applied by the host */
};

/* Set one field of the first page. */
#define GUEST_SET(m, field, value) \
    do { \
        uint64_t set_ = (value); \
        machine_store(m, 0, offsetof(struct guest_header, field), &set_, sizeof set_); \
    } while (0)

#define VALUE_MAX 160u      /* bytes of a value, without a NUL */

/* One request: "ID SEQ VERB [KEY [VALUE]]". */
struct request {
    char id[TOKEN_MAX];
    char verb[TOKEN_MAX];
    char key[TOKEN_MAX];
    uint64_t seq;
    uint32_t value_bytes;
    char value[VALUE_MAX];
};

static inline const struct guest_header *guest_header(const struct machine *m)
{
    return machine_page(m, 0);
}

/* Every 256 bytes of a written block end with this stamp or with zeros, so the latest write can be identified. */
struct disk_stamp {
    uint64_t number;        /* of the request that wrote it */
    uint64_t step;          /* that issued the request */
};
#define STAMPED 256u

/* Reserve the driver's pages after those already reserved. */
void disk_boot(struct guest_header *header);
bool disk_slot_available(const struct machine *m);
/* Issue a write. A slot must be free. */
void disk_write(struct machine *m, struct disk_request request, const void *data, struct step_result *result);
/* The program `disk`: issue one write if a slot is free. */
void disk_tick(struct machine *m, const struct guest_header *header, uint64_t step, struct step_result *result);
/* Steps of the driver. -EINVAL: no such block or request. */
int disk_read_step(struct machine *m, const void *input, uint32_t bytes, struct step_result *result);
int disk_done_step(struct machine *m, uint64_t step, const void *input, uint32_t bytes, struct step_result *result);

int kv_boot(struct machine *m, struct guest_header *header);
/* Load a page of values that was saved before the boot. False: invalid page. */
bool kv_read(struct machine *m, const struct disk_block *block);
/* A request to save a value is done. */
void kv_saved(struct machine *m, uint64_t step, const struct disk_request *saved, const uint8_t *data,
              struct step_result *result);
/* Execute a request, or repeat the stored reply to a duplicate. */
void kv_step(struct machine *m, uint64_t step, const struct request *request, struct step_result *result);

/* Handle the verbs common to all programs: ping, random, load, poweroff, reboot, crash. False: another verb. */
bool common_verb(struct machine *m, const struct request *request, uint64_t step, struct step_result *result);
void reply_error(const struct request *request, uint64_t step, const char *text, struct step_result *result);

#endif
