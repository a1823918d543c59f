"""A guest's disk made of its records alone, as a standby has it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.support.fakes.disks import records as records  # for the users of this module

if TYPE_CHECKING:
    from pathlib import Path

    from checkpointd.native.write_log import WriteLog


class ShadowDisk:
    """A file that gets all records of a guest's one disk."""

    def __init__(self, path: Path, size: int) -> None:
        self.path = path
        path.write_bytes(b"\xee" * size)  # so that a block of zeros has to be recorded, too

    def take(self, recorder: WriteLog, closed: int) -> int:
        """Write what was recorded up to the epoch `closed`, and return how many bytes that were."""
        pieces, mark = recorder.take(closed)
        written = 0
        with self.path.open("r+b") as file:
            for disk, offset, data in records(pieces):
                assert disk == 0
                data = bytes(data) if isinstance(data, int) else data
                file.seek(offset)
                written += file.write(data)
        recorder.reclaim(mark)
        return written
