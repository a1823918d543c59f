/*
 * The memory that qemu_xen.c, inside QEMU, shares with the test (rigs/virtio_qemu.py).
 *
 * Both the C compiler and cffi read this file, so its only directives are numeric defines.
 */
#define FIRST_PORT 10  /* the event channel of vCPU 0; those of the other vCPUs follow */
#define BUFFERED_PORT 9
#define LOCAL_PORTS 100 /* added to a port of the guest, for QEMU's end of its channel */

struct ioreq { /* ioreq_t, public/hvm/ioreq.h */
    uint64_t address, data;
    uint32_t count, size, port;
    uint16_t padding;
    uint8_t flags, type;
};

struct shared {
    /* The two pages of QEMU's ioreq server. */
    uint32_t buffered_read, buffered_write;
    uint64_t buffered[511];
    struct ioreq requests[128];

    uint64_t interrupts[256]; /* the number of MSIs, by their vector */
    uint64_t irq_changes;     /* of ISA and INTx lines */
    uint8_t dirty[4096];      /* by pfn: QEMU has reported a write */
    bool holds_flushes;       /* each fdatasync() waits for the test. Otherwise it succeeds at once */
    bool holds_write_backs;   /* likewise each sync_file_range() */
    uint64_t flushes;         /* the number of calls of fdatasync() */

    /* Set before QEMU starts. */
    uint64_t ram_pages;
    int memory;  /* the file with the guest's first `ram_pages` pages */
    int events;  /* a socket: the local port of each event, in both directions */
    int storage; /* a socket: the offset and length of each held call, both 0 for a flush, and its errno in reply */
};
