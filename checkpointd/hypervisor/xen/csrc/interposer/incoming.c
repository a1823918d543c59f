/* Corrects the saved state of an incoming guest before QEMU loads it (docs/design/xen.md#virtio-guests). */
#include "strict.h"
#include "device_state.h"

#include <fcntl.h>
#include <stdlib.h>
#include <sys/mman.h>

/* If this fails, QEMU still loads the state. */
__attribute__((constructor)) static void correct_incoming_state(void)
{
    const char *path = getenv("CHECKPOINTD_INCOMING_STATE"); /* libxl's temporary copy */
    int fd = path && *path ? open(path, O_RDWR | O_CLOEXEC) : -1;
    off_t length;
    void *state;

    if (fd < 0)
        return;
    length = lseek(fd, 0, SEEK_END);
    state = mmap(NULL, (size_t)length, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    if (state != MAP_FAILED) {
        xen_state_drop_vlan_filters(state, (uint32_t)length);
        munmap(state, (size_t)length);
    }
    close(fd);
}
