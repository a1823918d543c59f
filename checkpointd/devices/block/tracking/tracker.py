"""Gives an engine access to the change log of a disk whose guest is running."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from checkpointd.devices.block.tracking.change_log import ChangeLog


class Tracker(NamedTuple):
    """One disk's change log, and the operations on its era map that depend on the hypervisor. Any thread may call them.
    They block as long as the storage does, and raise OSError or HypervisorError.
    """

    log: ChangeLog
    era_file: Path  # the era map of the guest's current run
    volume: Path  # opens the volume that the guest writes to, whatever its configured path names now
    size: int  # of the disk, in bytes
    # s; the shortest era. A shorter one leaves fewer regions dirty after a crash, but the first write to a region in
    # each era waits for a flush of the map.
    period: float
    read: Callable[[], Sequence[int]]  # returns the era of each region; raises ValueError if the map is damaged
    # Starts a new era, and returns its number once all writes of earlier eras are recorded and have completed.
    # If the map cannot take another era yet, the present one continues. This still waits for the writes in flight.
    next_era: Callable[[], int]
