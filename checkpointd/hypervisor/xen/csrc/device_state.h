/*
 * Parses the state that QEMU's xen-save-devices-state writes, to find a virtio guest's queues. Pure.
 *
 * The state is untrusted: the guest controls parts of it, and with dm_restrict a compromised QEMU controls all of it.
 * Whatever is not recognized is refused. Sources: qemu_save_device_state() in migration/savevm.c and virtio_save() in
 * hw/virtio/virtio.c, of QEMU 7.2 and 10.0; VIRTIO 1.2, sections 2.7 and 4.1.
 */
#ifndef CHECKPOINTD_XEN_DEVICE_STATE_H
#define CHECKPOINTD_XEN_DEVICE_STATE_H

#include <stdbool.h>
#include <stdint.h>

#include "interposer.h"

#define XEN_VIRTIO_DEVICES (XEN_DOORBELLS / 2) /* libxl gives a guest at most 8 NICs, and it has one controller */
#define XEN_DEVICE_QUEUES 3                    /* of a NIC, and of a controller with one request queue */
#define XEN_QUEUES (XEN_VIRTIO_DEVICES * XEN_DEVICE_QUEUES)
#define XEN_SECTION_NAME 32                    /* bytes, with the terminator; a longer name is truncated */

struct xen_queue {
    uint64_t available, used; /* the guest-physical addresses of the two rings' indexes; even */
    uint32_t index_at;        /* the offset of last_avail_idx in the state */
    uint16_t index;           /* its value: the number of buffers that QEMU has taken, modulo 2^16 */
    bool has_requests;        /* QEMU may be working on an available buffer. Otherwise buffers wait for input */
    bool changes_state;       /* the use of a buffer may change more of the state than `index` */
};

struct xen_device_layout {
    uint32_t nr_queues, nr_devices;
    struct xen_queue queues[XEN_QUEUES]; /* only those that the driver has set up */
    struct xen_doorbell doorbells[XEN_DOORBELLS];
    struct xen_virtio_offsets {
        uint32_t isr, net; /* in the state: of the ISR, and of a NIC's own fields, or 0 */
    } devices[XEN_VIRTIO_DEVICES];
    char refused[XEN_SECTION_NAME]; /* the name of the section that was refused; printable ASCII */
};

enum xen_parse_result {
    XEN_STATE_PARSED,
    XEN_STATE_UNKNOWN_DEVICE, /* an unknown or malformed section. The device may write to guest memory by itself */
    XEN_STATE_DRIVER,         /* a driver is not ready, does not use MSI-X, or has masked one of its vectors */
};

/* Fill `layout` from the `length` bytes of `state`. It is valid only for XEN_STATE_PARSED, except for `refused`. */
enum xen_parse_result xen_state_parse(const uint8_t *state, uint32_t length, struct xen_device_layout *layout);

/* Store `index` as the last_avail_idx of `queue`, in the state from which that was parsed. */
void xen_state_set_index(uint8_t *state, const struct xen_queue *queue, uint16_t index);

/* Clear VIRTIO_NET_F_CTRL_VLAN in the features of each NIC. QEMU 7.2 empties the VLAN filter of a NIC with that feature
 * when it loads its state, and otherwise accepts all VLANs. The guest can still use the filter's commands. */
void xen_state_drop_vlan_filters(uint8_t *state, uint32_t length);

/* Does `predicted`, from which `layout` was parsed, equal `saved` in all that the guest can have observed? Overwrites
 * the other bits of its virtio devices. If they differ, `differing` receives the name of the first such section. */
bool xen_state_matches(uint8_t *predicted, uint32_t predicted_length, const struct xen_device_layout *layout,
                       const uint8_t *saved, uint32_t saved_length, char differing[XEN_SECTION_NAME]);

#endif
