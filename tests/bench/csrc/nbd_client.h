/* Writes to a disk as the kernel's NBD driver sends them, and a server that does nothing with them. */
#ifndef BENCH_NBD_CLIENT_H
#define BENCH_NBD_CLIENT_H

#include <stdint.h>

/* Write `bytes` at a time to random places of a disk, `n` times, each once the one before is answered. 0 or a negative
 * errno. */
int bench_write(int socket, uint32_t n, uint32_t bytes, uint64_t margin, uint64_t disk_bytes);

/* Answer such writes until the connection ends. */
void bench_echo(int socket, uint32_t bytes);

#endif
