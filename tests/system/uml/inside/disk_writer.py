"""Writes to a disk as a guest would: numbered blocks in random order, with direct I/O.

    python disk_writer.py DEVICE REGIONS [sync]

With `sync` each write is followed by an fsync. REGIONS are numbers with commas between, or `all`. The program writes
to each region once, prints `started`, continues until its standard input ends, and then prints how many blocks it has
written. It compares each block with what it wrote there last, and exits with the text of the first error.
"""

from __future__ import annotations

import mmap
import os
import random
import select
import sys
from collections.abc import Iterator, Sequence

BLOCK = 4096
REGION = 1 << 20


def regions_to_write(regions: Sequence[int], chance: random.Random) -> Iterator[int]:
    yield from regions
    sys.stdout.write("started\n")
    sys.stdout.flush()
    while not select.select([sys.stdin], [], [], 0)[0]:
        yield chance.choice(regions)


def main() -> None:
    device, chosen, *sync = sys.argv[1:]
    fd = os.open(device, os.O_RDWR | os.O_DIRECT)
    size = os.lseek(fd, 0, os.SEEK_END)
    regions = range(size // REGION) if chosen == "all" else [int(word) for word in chosen.split(",")]
    page, back = mmap.mmap(-1, BLOCK), mmap.mmap(-1, BLOCK)  # direct access needs aligned memory
    known: dict[int, bytes] = {}
    chance = random.Random(1)
    written = 0
    for region in regions_to_write(regions, chance):
        at = region * REGION + chance.randrange(REGION // BLOCK) * BLOCK
        written += 1
        page[:] = written.to_bytes(8, "little") * (BLOCK // 8)
        if at in known:
            os.preadv(fd, [back], at)
            if back[:] != known[at]:
                sys.exit(f"byte {at} has changed: write {int.from_bytes(back[:8], 'little')} is there")
        os.pwritev(fd, [page], at)
        known[at] = page[:]
        if sync:
            os.fsync(fd)
    sys.stdout.write(f"{written}\n")


if __name__ == "__main__":
    main()
