"""Lets one guest of the cluster at a time lose its protection for planned work. Pure; times are nanoseconds.

The owner sets `move_term` in the guest's spec, reads etcd again, and continues if no other guest has that field set.
Of two guests that have set it at the same time, the one with the greater UUID clears it. This is Burns' one-bit
algorithm for mutual exclusion. Safety does not depend on it, so a turn that lasts too long is ignored.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from typing import Final

from checkpointd.cluster.machine.actions import View
from checkpointd.cluster.machine.placement import NO_REPORT, memory_bytes, sync_time
from checkpointd.daemon.units import MINUTE, SECOND
from checkpointd.ha.schema import Desired

TURN_LIMIT: Final = MINUTE  # for the steps of a move other than its sync; they normally take seconds
MEMORY_PASSES: Final = 4  # a turn also allows for this many copies of the memory, because a busy guest rewrites it
# A host that shuts down stops waiting for turns after this time, however many guests it has.
SHUTDOWN_WAIT: Final = 20 * SECOND


class MoveQueue:
    """Tracks which guests have requested the turn for a planned move, and when each request expires."""

    def __init__(self) -> None:
        self.turns: dict[str, int] = {}  # by UUID: from when each turn is ignored
        self.requesting: str | None = None  # the guest for which this agent is setting `move_term`
        self._since: dict[tuple[str, int], int] = {}  # by UUID and `move_term`

    def observe(self, view: View, now: int, busy: AbstractSet[str]) -> None:
        """Recompute `turns`, the time at which each guest's request for the turn expires, from the specs in `view`.
        Call this before each step of the reconciler. `busy`: the guests with an action in progress.
        """
        before, self._since, self.turns = self._since, {}, {}
        if self.requesting not in busy:
            self.requesting = None
        for uuid, guest in view.cluster.guests.items():
            spec, owner = guest.spec, guest.record.owner
            if spec.move_term and spec.desired is Desired.RUNNING:
                since = self._since[uuid, spec.move_term] = before.get((uuid, spec.move_term), now)
                report = view.local if owner == view.host else view.peers.get(owner)
                engine = report.guests.get(uuid, NO_REPORT).engine if report else None
                sync = sync_time(MEMORY_PASSES * memory_bytes(spec), engine.sync_rate) if engine else 0
                self.turns[uuid] = since + TURN_LIMIT + sync
