/*
 * The interposer's handling of disk writes (docs/design/light-epochs.md#disk-writes).
 *
 * Each write leaves dom0's page cache before QEMU completes it, because a completed write must be in its epoch, and a
 * light epoch flushes nothing. The guest flushes the volume's cache itself, if it knows of one. Unless that is certain
 * for all disks, each write is flushed here: QEMU 10.0 omits some flushes of a disk without a cache, because
 * raw_co_prw() calls bdrv_co_flush() before the write is counted in write_gen.
 */
#include "strict.h"
#include "wrappers.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/uio.h>

/* ------------------------------------------------------------ the cache mode */

/* QEMU's trace event for each SCSI command (hw/scsi/trace-events), which qemu-checkpointd enables. */
#define COMMAND_EVENT  "scsi_req_parsed target %d lun %d tag %d command %d "
#define MODE_SELECT_6  0x15 /* SPC-4, section 6.11 */
#define MODE_SELECT_10 0x55

static atomic_bool sees_commands;

__attribute__((constructor)) static void read_cached_disks(void)
{
    const char *mask = getenv("CHECKPOINTD_CACHED_DISKS");

    page->cached_disks = mask ? (uint16_t)strtoul(mask, NULL, 0) : 0;
}

/* Only MODE SELECT can disable a disk's cache. QEMU reports that in no other way, and does not save the mode. */
static void note_command(va_list arguments)
{
    unsigned target = va_arg(arguments, unsigned), command;

    (void)va_arg(arguments, unsigned); /* the LUN */
    (void)va_arg(arguments, unsigned); /* the tag */
    command = va_arg(arguments, unsigned);
    if ((command == MODE_SELECT_6 || command == MODE_SELECT_10) && target < XEN_DISKS)
        page->cached_disks &= (uint16_t)~(1u << target);
    sees_commands = true;
}

int __vfprintf_chk(FILE *file, int checks, const char *format, va_list arguments); /* glibc's fortified vfprintf() */

/* qemu_log() calls this, before QEMU executes the command. */
int __vfprintf_chk(FILE *file, int checks, const char *format, va_list arguments)
{
    REAL(__vfprintf_chk);

    if (strncmp(format, COMMAND_EVENT, strlen(COMMAND_EVENT)) != 0)
        return real(file, checks, format, arguments);
    note_command(arguments);
    return 0;
}

/* ------------------------------------------------------------ write-back and flush */

#define MAX_FILES 1024 /* descriptors; QEMU opens its disks at its start, with numbers below 100 */

/* Linux reports a failed write-back to only one caller, which may be that of another write. So the first error is
 * stored, and fails all later writes and flushes, as in QEMU. */
static struct file {
    _Atomic int error;
    pthread_rwlock_t writing;   /* each write-back holds it for reading, until it has stored its error */
    _Atomic uint64_t requested; /* the number of flushes that were requested; concurrent ones are merged */
    pthread_mutex_t flushing;   /* zero is glibc's initial value */
    uint64_t flushed;           /* under that lock: how many of those requests a flush has covered */
} files[MAX_FILES];

/* By default, a stream of write-backs would starve a flush. */
__attribute__((constructor)) static void prefer_flushes(void)
{
    for (struct file *file = files; file < files + MAX_FILES; file++)
        file->writing = (pthread_rwlock_t)PTHREAD_RWLOCK_WRITER_NONRECURSIVE_INITIALIZER_NP;
}

/* Return 0, or -1 with the stored error in errno. */
static int result_of(const struct file *file)
{
    if (!file->error)
        return 0;
    errno = file->error;
    return -1;
}

/* Send a range from the page cache to the volume, without a flush of the volume's cache. */
static int write_back(int fd, off64_t offset, ssize_t length)
{
    unsigned synchronously = SYNC_FILE_RANGE_WAIT_BEFORE | SYNC_FILE_RANGE_WRITE | SYNC_FILE_RANGE_WAIT_AFTER;
    struct file *file = &files[fd];

    pthread_rwlock_rdlock(&file->writing);
    if (sync_file_range(fd, offset, length, synchronously) < 0)
        file->error = errno;
    pthread_rwlock_unlock(&file->writing);
    return result_of(file);
}

int fdatasync(int fd)
{
    REAL(fdatasync);
    struct file *file;
    uint64_t number;

    if (fd < 0 || fd >= MAX_FILES)
        return real(fd);
    file = &files[fd];
    number = ++file->requested;
    pthread_mutex_lock(&file->flushing);
    if (!file->error && file->flushed < number) {
        file->flushed = file->requested;
        if (real(fd) < 0)
            file->error = errno;
        /* A write-back in progress may have received the error of a write that this flush covers. */
        pthread_rwlock_wrlock(&file->writing);
        pthread_rwlock_unlock(&file->writing);
    }
    pthread_mutex_unlock(&file->flushing);
    return result_of(file);
}

/* ------------------------------------------------------------ writes */

/* Return the result of a write, once QEMU may complete it. */
static ssize_t complete(int fd, off64_t offset, ssize_t written)
{
    bool guest_flushes;

    if (written <= 0)
        return written;
    if (!sees_commands) /* the trace event does not work in this QEMU, so any disk may have lost its cache */
        page->cached_disks = 0;
    guest_flushes = page->cached_disks == XEN_ALL_DISKS;
    return (guest_flushes && fd < MAX_FILES ? write_back(fd, offset, written) : fdatasync(fd)) < 0 ? -1 : written;
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t offset)
{
    REAL(pwrite64);

    return complete(fd, offset, real(fd, data, size, offset));
}

ssize_t pwritev64(int fd, const struct iovec *parts, int count, off64_t offset)
{
    REAL(pwritev64);

    return complete(fd, offset, real(fd, parts, count, offset));
}

/* No release up to 10.0 calls this, but raw_co_prw() announces it. */
ssize_t pwritev64v2(int fd, const struct iovec *parts, int count, off64_t offset, int flags)
{
    REAL(pwritev64v2);

    return complete(fd, offset, real(fd, parts, count, offset, flags));
}
