"""A copy of a guest's disk that is built from its write log alone, as on the secondary."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from checkpointd.native.write_log import REGION_BYTES, WriteLog
from tests.support.fakes.disks import records as records  # for the users of this module


class ShadowDisk:
    """A file to which all logged writes of a guest's single disk are applied."""

    def __init__(self, path: Path, size: int) -> None:
        self.path = path
        self.received: Counter[int] = Counter()  # bytes, by the region in which their write begins
        path.write_bytes(b"\xee" * size)  # not zero, so that writes of zeros must be logged too

    def take(self, recorder: WriteLog, closed: int) -> int:
        """Apply the writes up to the epoch `closed`, and return their size in bytes."""
        pieces, mark = recorder.take(closed)
        written = 0
        with self.path.open("r+b") as file:
            for disk, offset, data in records(pieces):
                assert disk == 0
                data = bytes(data) if isinstance(data, int) else data
                file.seek(offset)
                written += file.write(data)
                self.received[offset // REGION_BYTES] += len(data)
        recorder.reclaim(mark)
        return written
