#include "strict.h"
#include "device_state.h"

#include <stdio.h>
#include <string.h>

/* ------------------------------------------------------------ sections */

#define FILE_HEADER "QEVM\0\0\0\3" /* QEMU_VM_FILE_MAGIC and QEMU_VM_FILE_VERSION */
#define FILE_HEADER_SIZE 8u
#define SECTION_FULL 4 /* QEMU_VM_SECTION_FULL */
#define NAME_AT 6u     /* in a section's header: after its type, its ID, and the length of its name */
#define AFTER_NAME 8u  /* bytes of its instance and its version */
#define MIN_NAME 2u
#define SUBSECTION "virtio/" /* the names of vmstate_virtio's subsections begin with this */

enum section_kind {
    UNKNOWN,
    STATIC,   /* it changes only by an access */
    VOLATILE, /* it also changes with time or with input, which the guest observes only by an access */
    VIRTIO_NET,
    VIRTIO_SCSI,
};

/* The devices that use guest memory only through a virtio queue, or between an access and an interrupt. USB controllers
 * and sound cards, for example, also use it at each tick of a timer. */
static const struct { const char *name; enum section_kind kind; } known[] = {
    { "virtio-net", VIRTIO_NET }, { "virtio-scsi", VIRTIO_SCSI },

    { "I440FX", STATIC }, { "PIIX3", STATIC }, { "PCIHost", STATIC }, { "PCIBUS", STATIC }, { "dma", STATIC },
    { "fdc", STATIC }, { "fw_cfg", STATIC }, { "i2c_bus", STATIC }, { "ide", STATIC }, { "port92", STATIC },
    { "smbus-eeprom", STATIC }, { "acpi_build", STATIC }, { "parallel_isa", STATIC }, { "pcspk", STATIC },

    { "timer", VOLATILE }, { "globalstate", VOLATILE }, { "cpu_common", VOLATILE }, { "cpu", VOLATILE },
    { "apic", VOLATILE }, { "kvm-tpr-opt", VOLATILE }, { "ioapic", VOLATILE }, { "i8259", VOLATILE },
    { "i8254", VOLATILE }, { "hpet", VOLATILE }, { "mc146818rtc", VOLATILE }, { "piix4_pm", VOLATILE },
    { "serial", VOLATILE }, { "pckbd", VOLATILE }, { "ps2kbd", VOLATILE }, { "ps2mouse", VOLATILE },
    { "vmmouse", VOLATILE }, { "vga", VOLATILE }, { "cirrus_vga", VOLATILE },

    /* A request changes its sense data, which the guest receives with the reply. At worst, a failover repeats a unit
     * attention, after which the guest retries that request. */
    { "scsi-disk", VOLATILE },
};

struct section {
    char name[XEN_SECTION_NAME]; /* without the device's address */
    enum section_kind kind;
    uint32_t data, end;          /* offsets in the state */
};

/* Under Xen a section has neither a length nor a footer, so it ends at the next header. A header that is imitated in
 * the data of a device makes the state unusable, or harms only the guest that has written it. */
static bool is_header(const uint8_t *state, uint32_t at, uint32_t length)
{
    const uint8_t *header = state + at, *name = header + NAME_AT;
    uint32_t size;

    if (length - at < NAME_AT || header[0] != SECTION_FULL || header[1] || header[2]) /* the ID is small */
        return false;
    size = header[NAME_AT - 1];
    if (size < MIN_NAME || length - at < NAME_AT + size + AFTER_NAME)
        return false;
    for (uint32_t i = 0; i < size; i++)
        if (name[i] < ' ' || name[i] > '~')
            return false;
    if (size > strlen(SUBSECTION) && memcmp(name, SUBSECTION, strlen(SUBSECTION)) == 0)
        return false; /* the last queue's index is 0x0400, and its vector and this subsection follow */
    return memcmp(name + size + 4, "\0\0\0", 3) == 0; /* so is the version */
}

static uint32_t next_header(const uint8_t *state, uint32_t from, uint32_t length)
{
    for (const uint8_t *at = state + from; (at = memchr(at, SECTION_FULL, length - (size_t)(at - state))) != NULL; at++)
        if (is_header(state, (uint32_t)(at - state), length))
            return (uint32_t)(at - state);
    return length;
}

/* Read the section at the offset `at`, which is at most `length`. Without a header there, it is UNKNOWN. */
static struct section section_at(const uint8_t *state, uint32_t at, uint32_t length)
{
    struct section section = { .data = length, .end = length };
    const char *name, *end, *slash;

    if (!is_header(state, at, length))
        return section;
    name = (const char *)state + at + NAME_AT;
    end = name + state[at + NAME_AT - 1];
    section.data = (uint32_t)(end - (const char *)state) + AFTER_NAME;
    section.end = next_header(state, section.data, length);
    if ((slash = memrchr(name, '/', (size_t)(end - name))) != NULL)
        name = slash + 1;
    snprintf(section.name, sizeof section.name, "%.*s", (int)(end - name), name);
    for (size_t i = 0; i < sizeof known / sizeof *known; i++)
        if (strcmp(section.name, known[i].name) == 0)
            section.kind = known[i].kind;
    return section;
}

/* ------------------------------------------------------------ a virtio device */

/* PCI Local Bus Specification 3.0, sections 6.1, 6.7 and 6.8.2. */
#define CONFIG_SIZE       256u
#define CONFIG_BARS       0x10u
#define CONFIG_FIRST_CAP  0x34u
#define MAX_CAPS          48u /* so many fit into the configuration space */
#define NR_BARS           6u
#define BAR_IS_PORT       0x1u
#define BAR_IS_64_BIT     0x4u
#define CAP_VENDOR        0x09u
#define CAP_MSIX          0x11u
#define MSIX_ENABLED      0x8000u
#define MSIX_ALL_MASKED   0x4000u
#define MSIX_LAST_VECTOR  0x07ffu
#define MSIX_ENTRY        16u /* bytes */
#define MSIX_ENTRY_MASKED 12u /* the offset of the byte whose lowest bit masks the entry */

/* VIRTIO 1.2, sections 2.1, 2.7.2, 4.1.4 and 5.1.4. */
#define STATUS_READY    0x07u /* ACKNOWLEDGE, DRIVER and DRIVER_OK */
#define STATUS_FEATURES 0x08u /* FEATURES_OK, which a legacy driver does not set */
#define NOTIFY_CAP      2u    /* VIRTIO_PCI_CAP_NOTIFY_CFG */
#define NOTIFY_CAP_SIZE 20u
#define LEGACY_NOTIFY   16u   /* the offset of Queue Notify in BAR 0 */
#define LEGACY_ALIGN    4096u /* of the used ring */
#define DESCRIPTOR_SIZE 16u
#define RING_INDEX      2u    /* the offset of idx in either ring */
#define NET_ANNOUNCE    0x02u /* VIRTIO_NET_S_ANNOUNCE */
#define NET_CTRL_VLAN   19u   /* the number of the feature bit VIRTIO_NET_F_CTRL_VLAN */

/* Offsets of the lowest bytes of two fields in QEMU's vmstate_virtio_net_device. */
#define NET_TX_WAITING 9u
#define NET_STATUS     15u

/* Subsections of QEMU's vmstate_virtio: their type, the length of their name, and that name. */
#define RING_ADDRESSES "\x05\x11virtio/virtqueues"
#define PACKED_RINGS   "\x05\x18virtio/packed_virtqueues"
#define ALL_FEATURES   "\x05\x15virtio/64bit_features"

static const struct xen_queue net_queues[XEN_DEVICE_QUEUES] = {
    { .has_requests = false },                       /* receive */
    { .has_requests = true },                        /* transmit */
    { .has_requests = true, .changes_state = true }, /* control */
}, scsi_queues[XEN_DEVICE_QUEUES] = {
    { .has_requests = true, .changes_state = true }, /* control */
    { .changes_state = true },                       /* event */
    { .has_requests = true },                        /* request */
};

/* A position in a section. It may move beyond the end, where all bytes read as 0. */
struct reader { const uint8_t *state; uint64_t at, end; };

static uint64_t take_big_endian(struct reader *r, unsigned bytes)
{
    uint64_t value = 0;

    for (; bytes > 0; bytes--, r->at++)
        value = value << 8 | (r->at < r->end ? r->state[r->at] : 0);
    return value;
}

/* Move past the next occurrence of `text`. False: there is none. */
static bool find(struct reader *r, const char *text)
{
    const uint8_t *found = r->at < r->end ? memmem(r->state + r->at, r->end - r->at, text, strlen(text)) : NULL;

    if (found)
        r->at = (uint64_t)(found - r->state) + strlen(text);
    return found != NULL;
}

static uint32_t config_word(const uint8_t *config, uint32_t at)
{
    uint32_t value;

    memcpy(&value, config + at, sizeof value);
    return value;
}

static uint64_t bar_address(const uint8_t *config, uint32_t number)
{
    uint32_t at = CONFIG_BARS + 4 * number, low = config_word(config, at);

    if (low & BAR_IS_PORT)
        return low & ~3u;
    return (low & BAR_IS_64_BIT ? (uint64_t)config_word(config, at + 4) << 32 : 0) | (low & ~15u);
}

struct pci_device {
    uint32_t nr_vectors;
    bool uses_msix;
    const uint8_t *msix_table;
    struct xen_doorbell legacy, modern; /* empty: the device does not have this interface */
};

static void parse_capabilities(const uint8_t *config, struct pci_device *pci)
{
    uint32_t at = config[CONFIG_FIRST_CAP];

    for (unsigned i = 0; at && at <= CONFIG_SIZE - NOTIFY_CAP_SIZE && i < MAX_CAPS; i++, at = config[at + 1]) {
        if (config[at] == CAP_MSIX) {
            uint32_t control = config_word(config, at) >> 16;

            pci->nr_vectors = (control & MSIX_LAST_VECTOR) + 1;
            pci->uses_msix = (control & (MSIX_ENABLED | MSIX_ALL_MASKED)) == MSIX_ENABLED;
        } else if (config[at] == CAP_VENDOR && config[at + 3] == NOTIFY_CAP && config[at + 4] < NR_BARS) {
            uint64_t first = bar_address(config, config[at + 4]) + config_word(config, at + 8);

            pci->modern = (struct xen_doorbell){ first, config_word(config, at + 12), XEN_ACCESS_MEMORY };
        }
    }
}

/* Read what pci_device_save() and msix_save() write. False: it is truncated, or the device has no MSI-X. */
static bool parse_pci(struct reader *r, struct pci_device *pci)
{
    const uint8_t *config = r->state + r->at + 4; /* after the version */

    r->at += 4 + CONFIG_SIZE + 4 * 4;             /* the levels of four INTx lines follow */
    if (r->at > r->end)
        return false;
    parse_capabilities(config, pci);
    if (config[CONFIG_BARS] & BAR_IS_PORT)
        pci->legacy = (struct xen_doorbell){ bar_address(config, 0) + LEGACY_NOTIFY, 1, XEN_ACCESS_PORT };
    pci->msix_table = r->state + r->at;
    r->at += pci->nr_vectors * MSIX_ENTRY + (pci->nr_vectors + 7) / 8; /* and the pending bits */
    return pci->nr_vectors > 0 && r->at <= r->end;
}

/* Read the number of an MSI-X vector. QEMU keeps the interrupts of a masked one pending, without an access. */
static bool take_is_masked(struct reader *r, const struct pci_device *pci)
{
    uint64_t vector = take_big_endian(r, 2);

    return vector < pci->nr_vectors && pci->msix_table[vector * MSIX_ENTRY + MSIX_ENTRY_MASKED] & 1;
}

/* Append the queues that the driver has set up to `layout`. Sets *masked if one has a masked vector. False: the
 * section is malformed, or has other queues than `kinds`. */
static bool parse_queues(struct reader *r, const struct pci_device *pci, const struct xen_queue *kinds,
                         struct xen_device_layout *layout, bool *masked)
{
    struct reader addresses = *r, packed = *r;
    bool is_modern = pci->modern.length > 0;

    if (take_big_endian(r, 4) != XEN_DEVICE_QUEUES || find(&packed, PACKED_RINGS)
        || (is_modern && !find(&addresses, RING_ADDRESSES)))
        return false;
    addresses.at += 4; /* the subsection's version */
    for (unsigned i = 0; i < XEN_DEVICE_QUEUES; i++) {
        struct xen_queue queue = kinds[i];
        uint64_t size = take_big_endian(r, 4), descriptors = take_big_endian(r, 8);
        uint64_t available = descriptors + size * DESCRIPTOR_SIZE;
        uint64_t used = (available + 4 + 2 * size + LEGACY_ALIGN - 1) / LEGACY_ALIGN * LEGACY_ALIGN;

        queue.index_at = (uint32_t)r->at;
        queue.index = (uint16_t)take_big_endian(r, 2);
        *masked |= take_is_masked(r, pci);
        if (is_modern) {
            available = take_big_endian(&addresses, 8);
            used = take_big_endian(&addresses, 8);
        }
        if (r->at > r->end || (is_modern && addresses.at > addresses.end) || (available | used) % 2)
            return false;
        queue.available = available + RING_INDEX;
        queue.used = used + RING_INDEX;
        if (descriptors)
            layout->queues[layout->nr_queues++] = queue;
    }
    return true;
}

static enum xen_parse_result parse_virtio(const uint8_t *state, const struct section *section,
                                          struct xen_device_layout *layout)
{
    struct reader r = { state, section->data, section->end };
    struct pci_device pci = { 0 };
    struct xen_virtio_offsets offsets = { 0 };
    uint32_t earlier_queues = layout->nr_queues;
    uint64_t status, config_size;
    bool is_net = section->kind == VIRTIO_NET, masked;

    if (layout->nr_devices == XEN_VIRTIO_DEVICES || !parse_pci(&r, &pci))
        return XEN_STATE_UNKNOWN_DEVICE;
    masked = take_is_masked(&r, &pci); /* the vector for changes of the configuration */
    status = take_big_endian(&r, 1);
    offsets.isr = (uint32_t)r.at;
    r.at += 1 + 2 + 4; /* the ISR, the selected queue, and the features */
    config_size = take_big_endian(&r, 4);
    r.at += config_size;
    if (!parse_queues(&r, &pci, is_net ? net_queues : scsi_queues, layout, &masked)
        || (is_net && r.at + NET_STATUS >= r.end))
        return XEN_STATE_UNKNOWN_DEVICE;
    /* A device without queues, such as a NIC without a driver, does not use guest memory. */
    if (layout->nr_queues > earlier_queues && ((status & ~STATUS_FEATURES) != STATUS_READY || !pci.uses_msix || masked))
        return XEN_STATE_DRIVER;
    offsets.net = is_net ? (uint32_t)r.at : 0;
    layout->doorbells[2 * layout->nr_devices] = pci.legacy;
    layout->doorbells[2 * layout->nr_devices + 1] = pci.modern;
    layout->devices[layout->nr_devices++] = offsets;
    return XEN_STATE_PARSED;
}

/* ------------------------------------------------------------ the whole state */

static bool is_virtio(const struct section *section)
{
    return section->kind == VIRTIO_NET || section->kind == VIRTIO_SCSI;
}

enum xen_parse_result xen_state_parse(const uint8_t *state, uint32_t length, struct xen_device_layout *layout)
{
    memset(layout, 0, sizeof *layout);
    if (length <= FILE_HEADER_SIZE || memcmp(state, FILE_HEADER, FILE_HEADER_SIZE) != 0)
        return XEN_STATE_UNKNOWN_DEVICE;
    for (uint32_t at = FILE_HEADER_SIZE; at < length;) {
        struct section section = section_at(state, at, length);
        enum xen_parse_result result = section.kind == UNKNOWN ? XEN_STATE_UNKNOWN_DEVICE : XEN_STATE_PARSED;

        if (is_virtio(&section))
            result = parse_virtio(state, &section, layout);
        if (result != XEN_STATE_PARSED) {
            strcpy(layout->refused, section.name);
            return result;
        }
        at = section.end;
    }
    return XEN_STATE_PARSED;
}

void xen_state_set_index(uint8_t *state, const struct xen_queue *queue, uint16_t index)
{
    state[queue->index_at] = (uint8_t)(index >> 8);
    state[queue->index_at + 1] = (uint8_t)index;
}

/* Clear a bit of the big-endian number of `size` bytes at the reader's position, if that is before its end. */
static void clear_bit(uint8_t *state, const struct reader *r, unsigned size, unsigned bit)
{
    if (r->at + size <= r->end)
        state[r->at + size - 1 - bit / 8] &= (uint8_t)~(1u << bit % 8);
}

void xen_state_drop_vlan_filters(uint8_t *state, uint32_t length)
{
    for (uint32_t at = FILE_HEADER_SIZE; at < length;) {
        struct section section = section_at(state, at, length);
        struct reader r = { state, section.data, length }; /* the filter's bitmap can resemble the next header */

        if (section.kind == VIRTIO_NET && parse_pci(&r, &(struct pci_device){ 0 })) {
            r.at += 2 + 1 + 1 + 2; /* the configuration's vector, the status, the ISR, and the selected queue */
            clear_bit(state, &r, 4, NET_CTRL_VLAN);
            if (find(&r, ALL_FEATURES)) {
                r.at += 4; /* the subsection's version */
                clear_bit(state, &r, 8, NET_CTRL_VLAN);
            }
        }
        at = section.end;
    }
}

/* Copy the bits of a virtio device that change without an access, and whose old values are harmless. `ours` and
 * `theirs`: the data of two sections of the same size. `first`: the offset of `ours` in its state. */
static void copy_harmless_bits(uint8_t *ours, const uint8_t *theirs, uint32_t first,
                               const struct xen_virtio_offsets *offsets)
{
    uint32_t isr = offsets->isr - first, net = offsets->net - first;

    ours[isr] = theirs[isr]; /* with MSI-X, the guest does not read it */
    if (!offsets->net)
        return;
    ours[net + NET_TX_WAITING] = theirs[net + NET_TX_WAITING]; /* it only makes QEMU check the transmit queue */
    /* A QEMU that has loaded a state requests a new announcement. */
    ours[net + NET_STATUS] &= (uint8_t)~NET_ANNOUNCE;
    ours[net + NET_STATUS] |= theirs[net + NET_STATUS] & NET_ANNOUNCE;
}

bool xen_state_matches(uint8_t *predicted, uint32_t predicted_length, const struct xen_device_layout *layout,
                       const uint8_t *saved, uint32_t saved_length, char differing[XEN_SECTION_NAME])
{
    const struct xen_virtio_offsets *offsets = layout->devices;
    struct section ours = { .end = FILE_HEADER_SIZE }, theirs = ours;

    differing[0] = '\0';
    if (saved_length < FILE_HEADER_SIZE)
        return false;
    while (ours.end < predicted_length || theirs.end < saved_length) {
        uint32_t size;

        ours = section_at(predicted, ours.end, predicted_length);
        theirs = section_at(saved, theirs.end, saved_length);
        size = ours.end - ours.data;
        strcpy(differing, theirs.name[0] ? theirs.name : ours.name);
        if (ours.kind == UNKNOWN || strcmp(ours.name, theirs.name) != 0)
            return false;
        if (ours.kind == VOLATILE)
            continue;
        if (size != theirs.end - theirs.data)
            return false;
        if (is_virtio(&ours)) {
            /* New indexes may have formed or destroyed a header. */
            if (offsets == layout->devices + layout->nr_devices || offsets->isr - ours.data >= size
                || (offsets->net && offsets->net + NET_STATUS - ours.data >= size))
                return false;
            copy_harmless_bits(predicted + ours.data, saved + theirs.data, ours.data, offsets++);
        }
        if (memcmp(predicted + ours.data, saved + theirs.data, size) != 0)
            return false;
    }
    return true;
}
