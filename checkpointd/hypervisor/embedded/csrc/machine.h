/*
 * The machine that a guest runs on: frames of memory, a p2m over them, and the dirty log.
 *
 * A frame is a page of the memory file, and p2m[pfn] is the frame behind a guest pfn. The p2m starts as the identity; a
 * page that is ballooned out and in again gets another frame. The guest has at most nr_pfns frames. A frame is free
 * only when it backs no pfn *and* no engine maps it. Until then it is neither reused nor punched out. As on Xen, an old
 * mapping therefore keeps showing the old page, and ballooning in can fail because no frame is free.
 *
 * Threads: only the guest thread stores, marks pages dirty and changes the p2m. The mapper thread reads the p2m and
 * counts references. `lock` synchronises the two; the dirty log has a separate lock in the control page. A machine
 * without a control page (replay, a secondary VM) has one thread.
 *
 * A secondary VM's memory file is rolled back by another process, so its p2m stays the identity, and it has a separate
 * dirty log.
 */
#ifndef EMBEDDED_MACHINE_H
#define EMBEDDED_MACHINE_H

#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>

#include "../../../native/csrc/hypervisor.h"
#include "control.h"

#define FRAME_NONE UINT32_MAX   /* p2m entry of an unpopulated pfn */

struct machine {
    uint64_t nr_pfns;
    int fd;                     /* the memory file; owned */
    uint8_t *ram;               /* all of it, by frame */
    pthread_mutex_t lock;       /* p2m, references, free frames */
    uint32_t *p2m;
    uint32_t *references;       /* of each frame, by mappings of the engine */
    bool *owned;                /* of each frame: some pfn is backed by it */
    uint32_t *free_frames;
    uint64_t nr_free;
    uint64_t shuffle;           /* state of the generator that picks a free frame */
    uint64_t *populated;        /* bit p: pfn p is populated; in the control page after machine_share() */
    struct control *control;    /* NULL: no engine can attach */
    uint64_t *written;          /* a secondary VM's dirty log, which includes ballooned pfns; NULL for other machines */
    uint64_t device;            /* the register of the machine's device model: neither in RAM nor in the context */
};

/* Create a machine on the first nr_pfns pages of the file `fd`, which is duplicated. `populated`: a bitmap, or NULL for
 * all pfns. `seed` determines the order in which frames are reused. On failure returns NULL with errno set. */
struct machine *machine_new(int fd, uint64_t nr_pfns, const uint64_t *populated, uint64_t seed);
void machine_free(struct machine *m);

/* Keep the dirty log and the populated bitmap in the control page from here on. */
void machine_share(struct machine *m, struct control *c);

/* Make the machine a secondary VM whose memory file has just been rolled back to these populated pfns, with all pages
 * clean. 0 or -ENOMEM. */
int machine_rolled_back(struct machine *m, const uint64_t *populated);

/* The page behind pfn, NULL if there is none. For reading; stores go through machine_store. */
const void *machine_page(const struct machine *m, uint64_t pfn);

/* Copy into the guest's page and mark it; nothing happens where there is no page, as on real hardware.
 * The caller holds log_lock if there is a log. */
void machine_store(struct machine *m, uint64_t pfn, uint32_t offset, const void *data, uint32_t bytes);

/* Release the page behind pfn, or populate it with zeros. False: it is already in that state, or no frame is free. As
 * on Xen, releasing marks the pfn clean and populating marks it dirty. The caller holds log_lock. */
bool machine_balloon_out(struct machine *m, uint64_t pfn);
bool machine_balloon_in(struct machine *m, uint64_t pfn);

uint64_t machine_free_frames(struct machine *m);

/* Look up `count` pfns and count a mapping of each frame; FRAME_NONE for a hole. */
void machine_map(struct machine *m, uint64_t first_pfn, uint32_t count, uint32_t *frames);
void machine_unmap(struct machine *m, const uint32_t *frames, uint32_t count);

/* Set the bit of each populated pfn whose page is not the one at pfn * CK_PAGE_SIZE of `image`. */
void machine_compare(const struct machine *m, const uint8_t *image, uint64_t *different);

static inline bool bit_test(const uint64_t *bitmap, uint64_t bit)
{
    return bitmap[bit / 64] >> (bit % 64) & 1;
}

#endif
