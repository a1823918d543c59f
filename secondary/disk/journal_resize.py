"""Changes the size of a journal, and keeps its superblocks and batches (journal.py)."""

from __future__ import annotations

import errno
from contextlib import closing
from itertools import chain
from pathlib import Path

from checkpointd.devices.block.io_stall import PendingCalls
from checkpointd.devices.block.journal_superblock import AREAS, BLOCK
from checkpointd.secondary.disk.files import DirectFile, OverlayFile, write_journal
from checkpointd.secondary.disk.journal import length_of


def resize_journal(path: Path, area: int, calls: PendingCalls) -> None:
    """Atomically replace a closed journal, if there is one, by a copy with areas of at least `area` bytes. Raises
    OSError, also if stored writes do not fit. A crash leaves a valid journal of either size.
    """
    area = -(-area // BLOCK) * BLOCK
    if not path.exists() or path.stat().st_size == AREAS + 2 * area:
        return
    with closing(DirectFile(path, calls)) as old:
        old_area = (old.size - AREAS) // 2 // BLOCK * BLOCK
        lengths = [length_of(old.read(AREAS + n * old_area, BLOCK), old_area) for n in range(2)]
        # The overlay log may become one batch, in which each of its extents can split another.
        overlay_log = path.with_suffix(f".{OverlayFile.kind}")
        logged = 2 * overlay_log.stat().st_size if overlay_log.exists() else 0
        if area < min(old_area, max(*lengths, logged)):
            raise OSError(errno.EFBIG, "the stored writes do not fit the new size")
        batches = ((AREAS + n * area, old.read(AREAS + n * old_area, length)) for n, length in enumerate(lengths))
        with calls.timing(str(path)):
            write_journal(path, area, chain([(0, old.read(0, AREAS))], batches))
