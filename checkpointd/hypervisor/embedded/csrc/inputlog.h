/*
 * Writes the input log. Each input is logged with its step before the guest receives it. inputlog.py has the format and
 * the reader.
 */
#ifndef EMBEDDED_INPUTLOG_H
#define EMBEDDED_INPUTLOG_H

#include <stdint.h>
#include <sys/socket.h>

#define INPUT_MAGIC 0x4e494b43u     /* "CKIN" */

struct input_entry {
    uint32_t magic;
    uint16_t kind;          /* enum step_kind */
    uint16_t port;          /* the sender's, in host byte order; 0 for a balloon request */
    uint64_t step;          /* the step that consumes it */
    uint8_t address[16];    /* of the sender, IPv6 or v4-mapped */
    uint32_t bytes;         /* of data, which follows */
    /* CRC-32 (IEEE 802.3). Two checksums distinguish a torn entry (valid header, short data) from a corrupt one. */
    uint32_t data_crc;
    uint32_t head_crc;      /* of this struct up to here */
    uint32_t reserved;
};

/* Append an entry in one write; `from` may be NULL. Returns a negative errno unless it was written completely. */
int inputlog_append(int fd, uint64_t step, uint16_t kind, const struct sockaddr_storage *from, const void *data,
                    uint32_t bytes);

#endif
