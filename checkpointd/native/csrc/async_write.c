/* See async_write.h. */
#define _GNU_SOURCE
#include "strict.h"
#include "async_write.h"

#include <errno.h>
#include <linux/aio_abi.h>
#include <stddef.h>
#include <sys/syscall.h>
#include <unistd.h>

static int submit(aio_context_t context, struct iocb **requests, long count)
{
    for (long done = 0; done < count;) {
        long accepted = syscall(SYS_io_submit, context, count - done, requests + done);

        if (accepted <= 0)
            return accepted ? -errno : -EAGAIN;
        done += accepted;
    }
    return 0;
}

static int complete(aio_context_t context, long count)
{
    struct io_event events[CK_ASYNC_WRITES_MAX];

    while (count) {
        long found = syscall(SYS_io_getevents, context, count, count, events, NULL);

        if (found < 0 && errno != EINTR)
            return -errno;
        for (long i = 0; i < found; i++, count--)
            if (events[i].res != (int64_t)events[i].data)
                return events[i].res < 0 ? (int)events[i].res : -EIO;
    }
    return 0;
}

int ck_async_write(uint64_t *context, int fd, const uint8_t *data, const uint64_t *offsets, const uint64_t *lengths,
                   uint32_t count)
{
    struct iocb blocks[CK_ASYNC_WRITES_MAX], *requests[CK_ASYNC_WRITES_MAX];
    aio_context_t queue = (aio_context_t)*context;
    int status;

    if (count > CK_ASYNC_WRITES_MAX)
        return -EINVAL;
    if (!queue && syscall(SYS_io_setup, CK_ASYNC_WRITES_MAX, &queue))
        return -errno;
    for (uint32_t i = 0; i < count; data += lengths[i++]) {
        blocks[i] = (struct iocb){
            .aio_data = lengths[i], /* returned in the event, as the expected result */
            .aio_lio_opcode = IOCB_CMD_PWRITE,
            .aio_fildes = (uint32_t)fd,
            .aio_buf = (uintptr_t)data,
            .aio_nbytes = lengths[i],
            .aio_offset = (int64_t)offsets[i],
        };
        requests[i] = &blocks[i];
    }
    status = submit(queue, requests, count);
    if (!status)
        status = complete(queue, count);
    if (status)
        syscall(SYS_io_destroy, queue); /* waits for the writes in flight, which must not overtake later ones */
    *context = status ? 0 : queue;
    return status;
}
