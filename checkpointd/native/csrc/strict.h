/*
 * Included first by each hand-written C file, and by nothing else. It enables warnings that would be too noisy in the
 * generated cffi binding and in Python's headers, and checks the code's assumptions.
 */
#ifndef CHECKPOINTD_STRICT_H
#define CHECKPOINTD_STRICT_H

#pragma GCC diagnostic warning "-Wconversion"
#pragma GCC diagnostic warning "-Wshadow"
#pragma GCC diagnostic warning "-Wstrict-prototypes"
#pragma GCC diagnostic error "-Wimplicit-function-declaration" /* otherwise it shows only when the library is loaded */

#if __BYTE_ORDER__ != __ORDER_LITTLE_ENDIAN__
#error "records, bitmaps and digests are little endian and are built in place"
#endif

#endif
