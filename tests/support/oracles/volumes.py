"""Reads, restores and compares the volumes of embedded guests. No record of checkpointd is used."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable, Container, Mapping
from pathlib import Path

from checkpointd.devices.block.geometry import REGION_BYTES
from checkpointd.hypervisor.embedded.volume import BLOCK

# s for which a block must differ while the guest is protected. The journal is applied within a fraction of a second,
# and any fault that delays that ends the protection sooner.
COMPARE_LIMIT = 8.0
COMPARE_POLL = 0.05  # s; about one flush of the journal
CHECKPOINT_EVERY = 20  # polls between two requests for a checkpoint, which may be lost

Blocks = Mapping[int, bytes]  # the content of a volume: its blocks that are not all zeros, by offset in bytes
_ZEROS = bytes(BLOCK)


def blocks_in(path: Path) -> Blocks:
    """Return the content of a volume; none if it does not exist. Holes are not read."""
    blocks: dict[int, bytes] = {}
    end = 0
    try:
        with path.open("rb", buffering=0) as file:
            while True:
                start = file.seek(end, os.SEEK_DATA)
                end = file.seek(start, os.SEEK_HOLE)
                data = os.pread(file.fileno(), end - start, start)
                blocks |= {start + at: data[at : at + BLOCK] for at in range(0, len(data), BLOCK)}
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENXIO):  # the latter: no data follows
            raise
    return {offset: data for offset, data in blocks.items() if data != _ZEROS}


def differing(one: Blocks, other: Blocks) -> set[int]:
    """Return the offsets of the blocks that differ."""
    return {offset for offset in {*one, *other} if one.get(offset) != other.get(offset)}


def write_blocks(path: Path, blocks: Blocks, size: int) -> None:
    """Give a volume this content and size in place, as the rollback of a snapshot does. Creates it if necessary."""
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb", buffering=0) as file:
        for offset in {0, *differing(blocks_in(path), blocks)}:  # at least one write, which sets the file's times
            os.pwrite(file.fileno(), blocks.get(offset, _ZEROS), offset)
        file.truncate(size)


def compare(
    owner: Path,
    standby: Path,
    is_protected: Callable[[], bool],
    request_checkpoint: Callable[[], object],
    in_flight: Container[int] = (),
) -> set[int] | None:
    """Compare the volumes of a protected guest, which may keep writing. Return the numbers of the regions with a block
    that the guest has not changed, and that has differed for COMPARE_LIMIT. None: the protection has ended earlier.

    `request_checkpoint`: in COLO mode, only a checkpoint changes the standby's volume. `in_flight`: the offsets of
    blocks with unconfirmed writes, which are not compared.
    """
    first, polls, deadline = blocks_in(owner), 0, time.monotonic() + COMPARE_LIMIT
    pending = {offset for offset in differing(first, blocks_in(standby)) if offset not in in_flight}
    while pending:
        is_late = time.monotonic() > deadline
        if not is_protected():
            return None
        if polls % CHECKPOINT_EVERY == 0:
            request_checkpoint()
        time.sleep(COMPARE_POLL)
        polls += 1
        pending &= differing(first, blocks_in(standby)) - differing(first, blocks_in(owner))
        if is_late:
            break
    return {offset // REGION_BYTES for offset in pending}
