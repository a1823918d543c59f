/*
 * Rolls the memory file of a secondary VM back to the replica's image. Both files have pfn p at byte p * CK_PAGE_SIZE.
 *
 * The files are read and written, not mapped. Holes thus stay holes, and insufficient memory is an error, not a SIGBUS.
 */
#ifndef EMBEDDED_ROLLBACK_H
#define EMBEDDED_ROLLBACK_H

#include <stdint.h>

/* Copy the pages of the bitmap `pfns` from `first` up to `end`. 0 or a negative errno. */
int rollback_copy(int image, int memory, const uint64_t *pfns, uint64_t first, uint64_t end);

/* Compare the same pages. Returns the first pfn that differs, `end` if there is none, or a negative errno. */
int64_t rollback_compare(int image, int memory, const uint64_t *pfns, uint64_t first, uint64_t end);

#endif
