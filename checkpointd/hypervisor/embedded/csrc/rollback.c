/* See rollback.h. */
#include "../../../native/csrc/strict.h"
#include "rollback.h"

#include <fcntl.h>
#include <string.h>

#include "machine.h"

static int read_page(int fd, uint64_t pfn, uint8_t page[CK_PAGE_SIZE])
{
    ssize_t n = pread(fd, page, CK_PAGE_SIZE, (off_t)(pfn * CK_PAGE_SIZE));

    return n == CK_PAGE_SIZE ? 0 : n < 0 ? -errno : -EIO;
}

static int write_page(int fd, uint64_t pfn, const uint8_t page[CK_PAGE_SIZE])
{
    static const uint8_t zeros[CK_PAGE_SIZE];
    off_t offset = (off_t)(pfn * CK_PAGE_SIZE);

    if (memcmp(page, zeros, CK_PAGE_SIZE) == 0)
        return fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, offset, CK_PAGE_SIZE) == 0 ? 0 : -errno;
    ssize_t n = pwrite(fd, page, CK_PAGE_SIZE, offset);
    return n == CK_PAGE_SIZE ? 0 : n < 0 ? -errno : -ENOSPC;
}

int rollback_copy(int image, int memory, const uint64_t *pfns, uint64_t first, uint64_t end)
{
    uint8_t page[CK_PAGE_SIZE];
    int rc = 0;

    for (uint64_t pfn = first; pfn < end && rc == 0; pfn++)
        if (bit_test(pfns, pfn) && (rc = read_page(image, pfn, page)) == 0)
            rc = write_page(memory, pfn, page);
    return rc;
}

int64_t rollback_compare(int image, int memory, const uint64_t *pfns, uint64_t first, uint64_t end)
{
    uint8_t wanted[CK_PAGE_SIZE], found[CK_PAGE_SIZE];
    int rc;

    for (uint64_t pfn = first; pfn < end; pfn++) {
        if (!bit_test(pfns, pfn))
            continue;
        if ((rc = read_page(image, pfn, wanted)) != 0 || (rc = read_page(memory, pfn, found)) != 0)
            return rc;
        if (memcmp(wanted, found, CK_PAGE_SIZE) != 0)
            return (int64_t)pfn;
    }
    return (int64_t)end;
}
