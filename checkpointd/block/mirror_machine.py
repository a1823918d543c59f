"""Decides which table a guest's disk has, and in which order the tables change. (Pure; one Plan for each disk.)

The guest's disk is a device of device-mapper. Its table is either the administrator's volume alone, or a *mirror*: the
kernel writes to the volume and to the *leg*, the process that records writes for the engine.

    LINEAR ◄──────── the leg has failed ────────┬───────────────┐
      │                                         │               │
      └─watch()─► MIRRORED ──regions lacking──► COPYING         │
                     │ ▲                        │               │
                     │ └──watch(), none lacks───┘               │
                     └──────────────────────────────────────────┘
    each ──the volume has failed──► FAILED

Two things hold at any time. A write of the guest that the leg does not see is known to be missing: its region waits to
be copied, or the engine has been told that the record has a gap. And a leg that has failed leaves the table at once,
because the kernel holds the guest's writes until then.

The kernel copies as fast as the volume can be read, and the standby takes records as fast as the network lets it. So
the kernel is given a few regions at a time, and the next ones only once there is room for their records. Else the leg
would give up recording, and the copy would never end. The next ones also wait if the copy is ahead of the rate that the
user has set.

The engine's end changes nothing: the leg goes on noting which regions are written to, and the next engine begins with
the table that it finds.
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from checkpointd.block.dm import MirrorStatus

HEALTHY: Final = "AA"  # Mirror.devices while neither volume nor leg has given an error


class MirrorState(Enum):
    LINEAR = "the volume alone: the guest's writes pass unseen"
    COPYING = "volume and leg: the leg sees each write, and the kernel copies to it what the standby lacks"
    MIRRORED = "volume and leg: the leg sees each write"
    FAILED = "the volume alone, which has given an error: the disk is protected no more"


class MirrorStep(Enum):
    """One thing that the driver (block/mirror.py) does. If a step fails, it leaves out the rest, and looks again
    later.
    """

    GIVE_UP = "tell the engine that writes pass unseen from now on"
    MARK_ALL = "note all regions as written to, because nobody knows which were"
    TO_LINEAR = "exchange the table for the volume alone"
    TO_MIRROR = "exchange the table for a mirror that copies nothing"
    COPY_SOME = "exchange the table for a mirror that copies the next few of them"


_REACHED: Final = {
    MirrorStep.TO_LINEAR: MirrorState.LINEAR,
    MirrorStep.TO_MIRROR: MirrorState.MIRRORED,
    MirrorStep.COPY_SOME: MirrorState.COPYING,
}


class MirrorMachine:
    """Knows which table one disk has, and says by which steps to change it."""

    def __init__(self, state: MirrorState) -> None:
        """`state`: what the device has now."""
        self.state = state
        self._volume_failed = False  # seen, and the table is still a mirror

    def watch(self, mirror: MirrorStatus | None) -> list[MirrorStep]:
        """Return the steps after which the leg sees each write. The engine has begun to take records, and the leg may
        be a new one. `mirror`: see look().
        """
        if self.state is MirrorState.FAILED:
            return []
        return [*[MirrorStep.MARK_ALL] * (mirror is None), MirrorStep.TO_MIRROR]

    def look(self, mirror: MirrorStatus | None, *, lacking: bool, copy_allowance: bool) -> list[MirrorStep]:
        """Return the steps that the state of the mirror calls for. `mirror`: what the kernel says of it; None: the
        table is no mirror. `lacking`: the standby lacks regions of which the kernel still does not know.
        `copy_allowance`: the next of them may be copied now.
        """
        if self.state in (MirrorState.LINEAR, MirrorState.FAILED):
            return []
        if mirror is None:  # mirror_detach.py was here, because the leg was dead
            self.state = MirrorState.LINEAR
            return [MirrorStep.GIVE_UP]
        if mirror.devices != HEALTHY:
            self._volume_failed = mirror.devices[0] != HEALTHY[0]
            return [MirrorStep.GIVE_UP, MirrorStep.TO_LINEAR]
        if mirror.in_sync != mirror.regions:
            return []
        if lacking:
            return [MirrorStep.COPY_SOME] if copy_allowance else []
        return [MirrorStep.TO_MIRROR] if self.state is MirrorState.COPYING else []

    def done(self, step: MirrorStep) -> None:
        """Note that the driver has carried out a step."""
        if step in _REACHED:
            self.state = _REACHED[step]
        if step is MirrorStep.TO_LINEAR and self._volume_failed:
            self.state = MirrorState.FAILED
