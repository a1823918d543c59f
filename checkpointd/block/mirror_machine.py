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
    from checkpointd.block.dm import Mirror

ALIVE: Final = "AA"  # Mirror.devices while neither volume nor leg has given an error


class State(Enum):
    LINEAR = "the volume alone: the guest's writes pass unseen"
    COPYING = "volume and leg: the leg sees each write, and the kernel copies to it what the standby lacks"
    MIRRORED = "volume and leg: the leg sees each write"
    FAILED = "the volume alone, which has given an error: the disk is protected no more"


class Step(Enum):
    """One thing that the driver (disks/mirror.py) does. If a step fails, it leaves out the rest, and looks again
    later.
    """

    GIVE_UP = "tell the engine that writes pass unseen from now on"
    MARK_ALL = "note all regions as written to, because nobody knows which were"
    TO_LINEAR = "exchange the table for the volume alone"
    TO_MIRROR = "exchange the table for a mirror that copies nothing"
    COPY_SOME = "exchange the table for a mirror that copies the next few of them"


_REACHED: Final = {Step.TO_LINEAR: State.LINEAR, Step.TO_MIRROR: State.MIRRORED, Step.COPY_SOME: State.COPYING}


class Plan:
    """Knows which table one disk has, and says by which steps to change it."""

    def __init__(self, state: State) -> None:
        """`state`: what the device has now."""
        self.state = state
        self._volume_failed = False  # seen, and the table is still a mirror

    def watch(self, mirror: Mirror | None) -> list[Step]:
        """Return the steps after which the leg sees each write. The engine has begun to take records, and the leg may
        be a new one. `mirror`: see look().
        """
        if self.state is State.FAILED:
            return []
        return [*[Step.MARK_ALL] * (mirror is None), Step.TO_MIRROR]

    def look(self, mirror: Mirror | None, *, lacking: bool, may_copy: bool) -> list[Step]:
        """Return the steps that the state of the mirror calls for. `mirror`: what the kernel says of it; None: the
        table is no mirror. `lacking`: the standby lacks regions of which the kernel still does not know. `may_copy`:
        the next of them may be copied now.
        """
        if self.state in (State.LINEAR, State.FAILED):
            return []
        if mirror is None:  # mirror_detach.py was here, because the leg was dead
            self.state = State.LINEAR
            return [Step.GIVE_UP]
        if mirror.devices != ALIVE:
            self._volume_failed = mirror.devices[0] != ALIVE[0]
            return [Step.GIVE_UP, Step.TO_LINEAR]
        if mirror.in_sync != mirror.regions:
            return []
        if lacking:
            return [Step.COPY_SOME] if may_copy else []
        return [Step.TO_MIRROR] if self.state is State.COPYING else []

    def done(self, step: Step) -> None:
        """Note that the driver has carried out a step."""
        if step in _REACHED:
            self.state = _REACHED[step]
        if step is Step.TO_LINEAR and self._volume_failed:
            self.state = State.FAILED
