"""The disk of an embedded guest, as the attached engine sees it. Implements Disks of hypervisor/base.py.

The guest's host has the disk (csrc/disk.h). It shares the memory of its recorder with the engine.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from checkpointd.block.stall import PendingCalls
from checkpointd.block.tracking import era_map
from checkpointd.block.tracking.change_log import ChangeLog
from checkpointd.block.tracking.tracker import Tracker
from checkpointd.hypervisor.embedded import toolstack
from checkpointd.hypervisor.embedded.volume import NAME
from checkpointd.native.write_log import REGION_BYTES, WriteLog

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from checkpointd.block.stall import Stall
    from checkpointd.hypervisor.base import DomainInfo
    from checkpointd.hypervisor.embedded.protocol import Message


IN_ORDER = 4096  # regions in one order, so that it is no longer than a message may be
ERA = 1.0  # s; the host flushes every batch of writes anyway, so short eras cost little


def tracker_of(info: DomainInfo, era_file: Path) -> Tracker:
    """Return the change tracking of a running guest's disk, whose host writes this era map."""
    return Tracker(
        ChangeLog.of(era_file),
        era_file,
        info.disks[NAME],
        ERA,
        lambda: era_map.read(era_file, era_map.EraMapFormat.FLAT),
        lambda: toolstack.next_era(info),
    )


class EmbeddedDisks:
    """The recorded disk of one embedded guest, until the domain is closed."""

    def __init__(
        self, order: Callable[[Message], Message], tracker: Tracker, memory: int, wanted: int, file: int, size: int
    ) -> None:
        """Take over the descriptors: the recorder's memory, the eventfd that says that it is half full, and the disk's
        file, which may be larger than the disk's `size` in bytes. `order` sends a command to the guest's host. Raises
        NativeError.
        """
        self.trackers = {0: tracker}
        self._order = order
        self._wanted = wanted
        self._file = file
        self._size = size
        self._calls = PendingCalls()
        try:
            self._recorder = WriteLog(memory)
        except BaseException:
            os.close(wanted)
            os.close(file)
            raise
        finally:
            os.close(memory)

    @property
    def recorder(self) -> WriteLog:
        return self._recorder

    def watch(self) -> None:
        self._order({"op": "watch-disk"})

    def copy(self, disk: int, regions: Sequence[int]) -> None:
        assert disk == 0, "an embedded guest has one disk"
        for at in range(0, len(regions), IN_ORDER):
            self._order({"op": "copy-disk", "regions": [*regions[at : at + IN_ORDER]]})

    def read(self, disk: int, region: int) -> bytes:
        assert disk == 0, "an embedded guest has one disk"
        at = region * REGION_BYTES
        with self._calls.timing("the guest's disk file"):
            return os.pread(self._file, min(REGION_BYTES, self._size - at), at)

    def stall(self) -> Stall | None:
        return self._calls.stall()  # the scrub reads continuously

    def fileno(self) -> int:
        return self._wanted

    def close(self) -> None:
        self._recorder.close()
        os.close(self._wanted)
        os.close(self._file)
