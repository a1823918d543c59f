/*
 * The host of one guest: runs its steps in a thread, delivers its input, and suspends and ends it.
 *
 * Threads: the guest thread (here), the transmit thread (nic.c), the disk thread (disk.c), the mapper thread while an
 * engine is attached (mapper.c), and the caller's (host.py), which calls the functions below.
 */
#ifndef EMBEDDED_HOST_H
#define EMBEDDED_HOST_H

#include "disk.h"
#include "failpoints.h"
#include "guest.h"
#include "machine.h"
#include "mapper.h"
#include "nic.h"

struct host {
    struct machine *machine;
    struct control *control;
    int control_fd;             /* memfd of the control page and bitmaps */
    int kick;                   /* eventfd: wakes the guest thread */
    int notify;                   /* eventfd: notifies the engine that `state` or `ended` has changed */
    int done;                   /* eventfd: notifies host.py of a finished balloon request or the guest's end */
    int input_log;
    struct nic nic;
    struct disk disk;
    /* The client behind each disk request in flight. Unknown after a failover. */
    struct requester { struct sockaddr_storage from; socklen_t from_bytes; } requesters[DISK_SLOTS];
    struct mapper mapper;
    struct fault_rules faults;
    bool computes;              /* run guest_compute() between steps */
    uint64_t computed;
    uint64_t random;            /* state of the generator for guest_add_random() */
    uint64_t last_input;        /* the last step with an input; at first, the step at which the guest has started */
    uint64_t last_forwarded;    /* the last step that was written to the packet feed */
    bool running;
    pthread_t thread;
    uint32_t stop;              /* the requested end_reason; 0: none */
    int failure;                /* negative errno of a fatal error (input log, disk, RAM); 0: none */

    /* One balloon request at a time; host.py waits for `done` before it submits the next. */
    pthread_mutex_t balloon_lock;
    uint32_t balloon_kind;        /* enum step_kind; 0: none pending */
    uint32_t balloon_pages;
    uint32_t *balloon_pfns;
    uint32_t balloon_changed;
};

/* Create a host on the memory file `memory_fd`, and take ownership of udp_fd and input_log_fd. `populated`: see
 * machine_new(). On failure returns NULL with errno set, and the caller keeps the descriptors. */
struct host *host_new(int memory_fd, uint64_t nr_pfns, const uint64_t *populated, uint64_t seed, int udp_fd,
                      int input_log_fd, uint64_t output_limit_bytes);
/* Stop the guest's threads, if any, and free everything. */
void host_free(struct host *h);

/* Give the guest a disk, before it boots or starts; see disk_init. */
int host_add_disk(struct host *h, uint64_t bytes, int fd, int memory, int era_map);
/* Initialise the RAM; see guest_boot. */
int host_boot(struct host *h, const char *program, const uint8_t uuid[16]);
uint64_t host_step(const struct host *h);

/* Add a failpoint rule before the host starts; -ENOSPC if there are too many. */
int host_add_fault(struct host *h, const struct fault_rule *rule);

/* Start the guest. -EINVAL: the RAM holds no guest, or one with another disk. */
int host_start(struct host *h, bool paused);
/* End the guest for this reason and wait until it has ended. */
void host_end(struct host *h, uint32_t reason);
void host_pause(struct host *h, bool paused);

/* Submit a balloon request; -EBUSY: the previous one is pending. */
int host_balloon(struct host *h, bool in, const uint32_t *pfns, uint32_t nr);
/* Return the pages moved by the last request, or -EAGAIN if it is pending. */
int64_t host_balloon_result(struct host *h);

/* Attach an engine, and return its end of the mapper's socket in *fd. Detaching drops its mappings, disables the dirty
 * log and the packet feed, and withdraws any suspend request. It does not change the output. */
int host_attach(struct host *h, int *fd);
void host_detach(struct host *h);
/* Take ownership of the writing end of a packet feed, which replaces the last one. */
void host_set_feed(struct host *h, int fd);
/* Enable the dirty log with all pages clean; -EINVAL if it is already enabled. */
int host_enable_log(struct host *h);
void host_disable_log(struct host *h);

#endif
