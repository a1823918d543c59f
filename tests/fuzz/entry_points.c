/* Calls the C parsers that Python reaches only through another process or through Xen. See targets.py. */
#include "nbd_server.c"
#include "device_state.h"
#include "hypercall.h"
#include "qmp.h"

#include <assert.h>
#include <stdarg.h>
#include <stdio.h>

#define PAGE 4096u

/* Serve requests for disk 0 of the write log in `file`. The replies go to `socket`. */
int fuzz_nbd(int file, int socket, uint8_t *data, uint32_t size, uint32_t margin)
{
    struct disk disk = { .socket = socket, .data = data, .end = size };
    struct ck_write_log *wlog;

    if (ck_write_log_map(file, -1, &wlog))
        abort();
    int rc = serve(wlog, &disk, margin, 0);
    ck_write_log_free(wlog);
    return rc;
}

void xen_libs_set_error(const char *format, ...)
{
    char text[XEN_QMP_LINE];
    va_list arguments;

    va_start(arguments, format);
    vsnprintf(text, sizeof text, format, arguments);
    va_end(arguments);
}

/* Wait for the reply to command 1 until the end of the input. */
int fuzz_qmp(int socket)
{
    struct xen_qmp qmp = { .fd = socket };
    int rc;

    while ((rc = xen_qmp_wait(&qmp, 1, 0, NULL)) == -ETIMEDOUT) { }
    return rc;
}

static const uint8_t *guest;    /* page 0 also serves as the vCPU's registers */
static uint32_t nr_pages;

static int get_registers(struct xen_ctrl *ctrl, uint32_t domid, uint16_t type, uint16_t vcpu, void *to, uint32_t size)
{
    memcpy(to, guest, size);
    return 0;
}

/* Each page is a separate allocation, so that ASan detects an access beyond it or after unmap(). */
static void *map(struct xen_memory *memory, uint32_t domid, int mode, size_t nr, const unsigned long *pfn, int *error)
{
    return *pfn < nr_pages ? memcpy(malloc(PAGE), guest + *pfn * PAGE, PAGE) : NULL;
}

static int unmap(struct xen_memory *memory, void *page, size_t nr)
{
    free(page);
    return 0;
}

/* Return whether a guest with this memory, of at least one page, has added a grant frame. */
int fuzz_hypercall(const uint8_t *data, uint32_t size)
{
    struct xen_libs libs = {
        .xc_domain_hvm_getcontext_partial = get_registers, .xenforeignmemory_map = map, .xenforeignmemory_unmap = unmap
    };
    struct xen_guest_view view = { .libs = &libs };

    guest = data;
    nr_pages = size / PAGE;
    uint64_t pfn = xen_grant_frame_put(&view, 0);
    xen_guest_view_unmap(&view);
    return pfn != XEN_NO_GRANT_FRAME;
}

/* An allocation of the exact size, so that ASan detects an access beyond it. */
static uint8_t *copy_of(const uint8_t *data, uint32_t size)
{
    return memcpy(malloc(size), data, size);
}

static void check_name(const char name[XEN_SECTION_NAME])
{
    assert(memchr(name, '\0', XEN_SECTION_NAME));
    for (; *name; name++)
        assert(*name >= ' ' && *name <= '~');
}

/* Parse `base`, set each queue's index to `index`, and audit that with `saved`. Returns whether `base` was accepted. */
int fuzz_device_state(const uint8_t *base, uint32_t length, const uint8_t *saved, uint32_t saved_length, uint16_t index)
{
    uint8_t *ours = copy_of(base, length), *same = copy_of(base, length), *theirs = copy_of(saved, saved_length);
    struct xen_device_layout *layout = malloc(sizeof *layout);
    bool is_parsed = xen_state_parse(ours, length, layout) == XEN_STATE_PARSED;
    char differing[XEN_SECTION_NAME];

    check_name(layout->refused);
    if (is_parsed) {
        assert(layout->nr_queues <= XEN_QUEUES && layout->nr_devices <= XEN_VIRTIO_DEVICES);
        assert(xen_state_matches(ours, length, layout, same, length, differing));
        for (const struct xen_queue *queue = layout->queues; queue < layout->queues + layout->nr_queues; queue++) {
            assert((queue->available | queue->used) % 2 == 0); /* the engine maps one page for each index */
            xen_state_set_index(ours, queue, index);
        }
        xen_state_matches(ours, length, layout, same, length, differing);
        xen_state_matches(ours, length, layout, theirs, saved_length, differing);
        check_name(differing);
    }
    xen_state_drop_vlan_filters(same, length);
    free(layout);
    free(theirs);
    free(same);
    free(ours);
    return is_parsed;
}
