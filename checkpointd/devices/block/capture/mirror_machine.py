"""Decides which device-mapper table a guest's disk has, and in which order the tables change. Pure.

The table is either the volume alone (linear), or a mirror of the volume and an NBD device, whose server records the
writes for the engine.

    LINEAR ◄────── the NBD device has failed ───┬───────────────┐
      │                                         │               │
      └─watch()─► MIRRORED ──regions pending──► COPYING         │
                     │ ▲                        │               │
                     │ └──watch(), none pending─┘               │
                     └──────────────────────────────────────────┘
    any state ──the volume has failed──► FAILED

There are two invariants. No write bypasses the NBD server undetected: either its region is pending, or the write log is
marked as lost. And a failed NBD device is removed from the table immediately, because the kernel blocks the guest's
writes until then.

The kernel copies as fast as the volume can be read, but the secondary receives only as fast as the network allows. So
the kernel gets a few regions at a time, and the next ones only when the secondary has caught up. Otherwise the copy
would fill the write log, and delay the guest's writes. The next regions also wait if the copy is ahead of the
configured resync rate.

When the engine exits, the table stays. The NBD server continues to track the written regions, and the next engine
starts from the table that it finds.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from checkpointd.devices.block.dm import MirrorStatus

HEALTHY: Final = "AA"  # MirrorStatus.devices while neither the volume nor the NBD device has returned an error


class MirrorState(Enum):
    LINEAR = "the volume alone: writes are not recorded"
    COPYING = "a mirror: writes are recorded, and the kernel copies out-of-sync regions to the NBD server"
    MIRRORED = "a mirror: writes are recorded"
    FAILED = "the volume alone, after it has returned an error: the disk is no longer protected"


class MirrorStep(Enum):
    """An action on a disk's table or write log, for mirror.py to perform. If one fails, the later ones are skipped."""

    MARK_LOST = "flag in the write log that writes are missing from now on"
    MARK_ALL = "mark all regions as written, because writes were not recorded"
    TO_LINEAR = "load a linear table"
    TO_MIRROR = "load a mirror that copies nothing"
    COPY_SOME = "load a mirror that copies the next pending regions"


_STATE_AFTER: Final = {
    MirrorStep.TO_LINEAR: MirrorState.LINEAR,
    MirrorStep.TO_MIRROR: MirrorState.MIRRORED,
    MirrorStep.COPY_SOME: MirrorState.COPYING,
}


class MirrorMachine:
    """Tracks the table of one disk, and returns the steps that change it."""

    def __init__(self, state: MirrorState) -> None:
        """`state`: the state that corresponds to the disk's current device-mapper table."""
        self.state = state
        self._volume_failed = False  # detected, but the table is still a mirror

    def watch(self, mirror: MirrorStatus | None) -> list[MirrorStep]:
        """Return the steps that start mirroring the disk, so that every write is recorded in the write log.

        Call this when the engine starts to read that log. `mirror`: the status of the disk's device-mapper table; None:
        that table is not a mirror.
        """
        if self.state is MirrorState.FAILED:
            return []
        return [*[MirrorStep.MARK_ALL] * (mirror is None), MirrorStep.TO_MIRROR]

    def poll(self, mirror: MirrorStatus | None, *, pending: bool, may_copy: bool) -> list[MirrorStep]:
        """Return the steps that the mirror's current status requires, such as to detach it or to copy more regions.

        `mirror`: None if the table is no mirror. `pending`: there are regions to copy that were not passed to the
        kernel yet. `may_copy`: the next of them may be copied now.
        """
        if self.state in (MirrorState.LINEAR, MirrorState.FAILED):
            return []
        if mirror is None:  # another process has called NbdServer.detach()
            self.state = MirrorState.LINEAR
            return [MirrorStep.MARK_LOST]
        if mirror.devices != HEALTHY:
            self._volume_failed = mirror.volume_failed
            return [MirrorStep.MARK_LOST, MirrorStep.TO_LINEAR]
        if mirror.in_sync != mirror.regions:
            return []
        if pending:
            return [MirrorStep.COPY_SOME] if may_copy else []
        return [MirrorStep.TO_MIRROR] if self.state is MirrorState.COPYING else []

    def done(self, step: MirrorStep) -> None:
        """Record that the driver has performed `step`, and enter the state that matches the disk's table after it."""
        self.state = _STATE_AFTER.get(step, self.state)
        if step is MirrorStep.TO_LINEAR and self._volume_failed:
            self.state = MirrorState.FAILED
