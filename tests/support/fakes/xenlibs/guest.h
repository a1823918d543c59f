/*
 * The guest of the fake Xen: the state that tests inspect and modify, and the actions of the guest and other programs.
 *
 * Both the C compiler (through xen.h) and cffi (libxen.py) read this file, so its only directives are numeric defines.
 */
#define DOMID 4
#define VCPUS 2
#define MAX_PFNS 4096
#define PARAMS 40
#define STORE_PFN 0xfeffc
#define CONSOLE_PFN 0xfefff

/* The guest's reaction to a suspend request. STOPS_UNANSWERED: it suspends for an earlier, acknowledged one.
 * FREEZES: like Linux with a task that cannot be frozen, it acknowledges, and then handles no watch event until
 * fake_stop() or fake_refuse(). REFUSES: the same, with an immediate refusal. */
enum manner { STOPS, ANSWERS_ONLY, IGNORES, STOPS_UNANSWERED, FREEZES, REFUSES };
/* The engine's calls in a pre-copy iteration. */
enum call { TYPES, MAP, CALLS };

struct guest {
    uint32_t flags; /* XEN_STATE_*; in bits 16-23 the shutdown reason, from the beginning of the shutdown on */
    bool gone;
    bool unstarted; /* it has never run */
    uint64_t nr_pfns, tot_pages;
    bool emulated;       /* an HVM guest, which has a device model */
    uint64_t drivers, sleeps; /* its parameters CALLBACK_IRQ and ACPI_S_STATE */
    bool saved;          /* by libxl */
    bool deferred;       /* a vcpu waits for the device model, so that Xen cannot stop the guest; see fake_reply() */
    bool cannot_cancel;  /* Xen after 4.22, which resumes only a domain whose shutdown is complete */
    uint64_t params[PARAMS], params_read; /* HVM parameters, other than `drivers` and `sleeps`; calls that read one */
    uint8_t context[4000];
    uint32_t context_size; /* 0: the context is a filler */
    uint64_t contexts_read;

    /* suspend */
    int manner;          /* enum manner */
    char interposed[32]; /* another program writes this to control/shutdown just before the guest acknowledges */
    bool freezing;       /* see FREEZES */
    struct { char requests[1024], replies[1024]; uint32_t consumed, produced; } ring; /* at STORE_PFN */
    uint64_t resumes;
    uint64_t rax, vectors; /* of vCPU 0; `vectors` stands for the state beyond SSE */
    unsigned fail_vectors; /* this many more attempts to set that state fail */
    unsigned unseen_at;  /* the state query with this number fails; 0: none */

    /* memory */
    int fail_map;    /* errno of the next mapping */
    int fail_size;   /* errno of the next nr_pfns query */
    uint64_t mapped; /* current mappings */
    unsigned buffers; /* hypercall buffers allocated so far */
    uint64_t pfns_asked, calls[CALLS];

    /* dirty log */
    bool log_on;
    bool marks; /* an added page is marked dirty (Xen 4.19.5, 4.20.3 and later) */
    uint64_t log[MAX_PFNS / 64], logs_ended;
    uint8_t *device_log; /* a byte per pfn, which a device model sets when it has written the page; NULL: none */
    int fail_log;        /* errno of the next harvest */
    int fail_mark;       /* errno of marking a page */
    long long short_log; /* the next harvest returns this instead of the number of pages */
    unsigned log_mode;   /* of the last harvest */

    /* xenstore */
    unsigned prompt; /* this many watch events are delivered immediately; later ones with the next reply */
    unsigned broken_in; /* a concurrent write makes this many of the next transactions fail */
    uint64_t waited; /* blocking reads on the test's thread, outside a transaction */
    uint64_t store_resumes;   /* resumes reported to xenstored */
    bool no_store;   /* xenstored is dead */

    /* ioreq server */
    bool server, enabled;
    bool ask_at_enable; /* every vCPU sends a request as soon as the server is enabled */
    bool mute;          /* events are lost, as if the owner of the ports were dead */
    int fail_event;     /* errno of handling an event */
    int free_ports;     /* of dom0 */
    int fail_destroy;   /* errno of destroying it */

    /* rollback */
    bool shell;           /* its pages may be mapped writable */
    uint64_t max_pages;
    uint64_t shared_info; /* the pfn at which the guest has put that page; 0: none */
    bool blocked[VCPUS];
    int last_port;
    unsigned store_port;  /* of the last XS_INTRODUCE */
    uint64_t tsc_nsec;
    uint32_t policy_entries;
    bool grants_v2;
    uint64_t grants[1024]; /* two frames of version 1 entries, with the flags in bits 15-0 */
};
extern struct guest guest;

/* A new guest, with memory behind the first half of `nr_frames` pfns. Connections to xenstore stay open. */
void fake_reset(uint64_t nr_pfns, uint64_t nr_frames);

/* Shut the guest down for `reason`, and fire @releaseDomain. */
void fake_stop(uint32_t reason);

/* The device model replies to the waiting vCPU, which completes a shutdown that has begun. */
void fake_reply(void);

/* The guest's freeze timeout expires. It reports nothing, and handles its queued watch events. */
void fake_refuse(void);
/* Add a read of `path` to the guest's xenstore ring. */
void fake_guest_reads(const char *path);

/* Write a xenstore node as another program, or fire a special watch (@releaseDomain). */
void fake_put(const char *path, const char *value);
/* Remove a subtree as another program. */
void fake_drop(const char *path);
/* "": there is none. */
const char *fake_get(const char *path);
/* The number of delivered but unread watch events. */
unsigned fake_unread_events(void);

/* The first 8 bytes of a page; -1: unpopulated. */
int64_t fake_value(uint64_t pfn);
void fake_write(uint64_t pfn, int64_t value);
/* The page itself; NULL: unpopulated. */
uint8_t *fake_page(uint64_t pfn);
/* The memfd with the frames. Until a page is removed, its frame has the number of its pfn. */
int fake_frames(void);
/* Remove a page without an invalidation request. */
void fake_take(uint64_t pfn);
/* Add a page that contains `value`. False: the pfn is populated, or no frame is free. */
bool fake_give(uint64_t pfn, int64_t value);

/* The guest writes to a page, whatever it is. Xen's own writes, as to a Viridian page, are not logged. */
void fake_dirty(uint64_t pfn);
/* Clean the log as another program. */
void fake_clean(void);

/* A vCPU sends a request to the ioreq server, without waiting. */
void fake_ask(int vcpu);
/* Is it still blocked? */
bool fake_waits(int vcpu);
/* The owner of the ports dies. */
void fake_unbind(void);
