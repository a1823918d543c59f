"""Decides when an owner replaces a slow or unfit standby that still acknowledges. Pure; times are nanoseconds.

A replacement costs a short resync of the disks without any standby, and a sync of memory. So the fault must last, and
replacements that do not help become rare.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from checkpointd.cluster.machine import problems
from checkpointd.cluster.machine.placement import NO_REPORT
from checkpointd.cluster.machine.timers import HoldDown
from checkpointd.cluster.reports import UP_TO_DATE, EngineReport, EngineState, HostReport, ReplicaState
from checkpointd.daemon.protection import STANDBY_SLOW, fitness_verdicts
from checkpointd.daemon.units import MINUTE
from checkpointd.ha.term import HostId, TermRecord
from checkpointd.util.fitness import OK, UNKNOWN, Evidence
from checkpointd.util.problem import Problem

UNFIT_LIMIT: Final = MINUTE // 2  # longer than the restart of an agent, or an election in etcd
# An engine reports a slow standby for two minutes after its late acks. The rest outlasts a passing overload, such as
# the resyncs after a host's failure, which a replacement would prolong.
SLOW_LIMIT: Final = 5 * MINUTE
# The first and the longest time between two replacements. A slow standby still protects the guest, and the cause may be
# the owner's link.
UNFIT_HOLD_DOWN: Final = MINUTE, 60 * MINUTE
SLOW_HOLD_DOWN: Final = 60 * MINUTE, 24 * 60 * MINUTE


def standby_fault(
    uuid: str, engine: EngineReport | None, standby: HostReport | None, *, wants_memory: bool = True
) -> Problem | None:
    """Return a reason to replace a guest's standby: a fault that keeps the guest below its chosen level, or else
    STANDBY_SLOW. `engine` is the owner's report, and `standby` is None if that host does not reply. `wants_memory`:
    the guest's chosen level is `protected`.

    Return None if there is no reason, and also while the owner's storage is not known to work, because the replica may
    be the better copy, or while the owner takes no checkpoints, because a new standby's full sync could not end.
    """
    if engine is None or not engine.fitness.storage.ok:
        return None
    if engine.problem and engine.problem.code in ("daemon-unresponsive", "capture-failed"):
        return None
    if standby is None:
        return problems.STANDBY_UNRESPONSIVE
    guest = standby.guests.get(uuid, NO_REPORT)
    replica = guest.replica
    if replica and _is_unanswered(engine.fitness.client_network) and _is_unanswered(replica.fitness.client_network):
        # The probe address itself is the likely cause, and then every host has this fault.
        replica = replace(replica, fitness=replace(replica.fitness, client_network=OK))
    if problem := standby.problem or guest.obstacle or (replica and replica.fitness.failure):
        return problem
    if replica and replica.state is ReplicaState.UNRESPONSIVE:
        return problems.STANDBY_UNRESPONSIVE
    if replica and replica.state is ReplicaState.STANDBY and engine.state in UP_TO_DATE:
        unknown = (problem for _, problem in fitness_verdicts("standby", replica.fitness))
        if problem := replica.not_ready or next(unknown, None):
            return problem
    if wants_memory and engine.memory_refusal:
        return engine.memory_refusal
    # The guest's own load may be the cause, so a working mirror is replaced for this as rarely as for late acks.
    cannot_keep_up = wants_memory and engine.backs_off and engine.state is EngineState.MIRRORED
    return STANDBY_SLOW if engine.standby_slow or cannot_keep_up else None


def is_unfit(fault: Problem | None) -> bool:
    """Return whether the guest would not fail over to a standby with this fault, or only by a reboot."""
    return fault not in (None, STANDBY_SLOW)


def _is_unanswered(network: Evidence) -> bool:
    return network.problem.code == "probe-address-unreachable" if network.problem else network == UNKNOWN


class Replacement:
    """Tracks how long one guest's standby has been slow or unfit, and limits how often a standby is replaced."""

    def __init__(self) -> None:
        self.replaced: dict[HostId, int] = {}  # when each host was last replaced, unless it has been fit since
        self.last_fault: int | None = None  # when the present standby last had a fault, if one has ever lasted
        self._unfit, self._slow = HoldDown(*UNFIT_HOLD_DOWN), HoldDown(*SLOW_HOLD_DOWN)
        self._record: TermRecord | None = None
        self._fault: Problem | None = None
        self._observed: int | None = None  # the time of the last call, unless that has paused
        # The time with each kind of fault, less half of the time without, so that a fault that flaps adds up too.
        self._unfit_for = self._slow_for = 0

    def observe(
        self, record: TermRecord, fault: Problem | None, now: int, *, protected: bool, paused: bool = False
    ) -> int | None:
        """Record the present `fault` of the standby in `record`, and whether the guest is `protected`. Return the time
        in ns at which to replace the standby if the fault lasts; None if there is no fault. `paused`: the time until
        the next call counts neither for nor against the standby.
        """
        if record == self._record:
            elapsed, was_slow = 0 if self._observed is None else now - self._observed, self._fault == STANDBY_SLOW
            self._unfit_for = _added(self._unfit_for, elapsed, UNFIT_LIMIT, is_present=is_unfit(self._fault))
            self._slow_for = _added(self._slow_for, elapsed, SLOW_LIMIT, is_present=was_slow)
        else:
            if self._record and self._record.standby and self._has_lasted:
                self.replaced[self._record.standby] = now
                (self._unfit if self._unfit_for >= UNFIT_LIMIT else self._slow).start(now)
            self._unfit_for, self._slow_for, self.last_fault = 0, 0, None
        if self._has_lasted or (fault and self.last_fault is not None):
            self.last_fault = now
        self._record, self._fault, self._observed = record, fault, None if paused else now
        if record.standby and protected and not fault and now >= self._unfit.until:  # the last replacement has helped
            self.replaced.pop(record.standby, None)
            self._unfit.length = 0
        if fault == STANDBY_SLOW:
            return max(now + SLOW_LIMIT - self._slow_for, self._slow.until)
        return max(now + UNFIT_LIMIT - self._unfit_for, self._unfit.until) if fault else None

    @property
    def _has_lasted(self) -> bool:
        return self._unfit_for >= UNFIT_LIMIT or self._slow_for >= SLOW_LIMIT


def _added(total: int, elapsed: int, limit: int, *, is_present: bool) -> int:
    """Return the `total` time of a fault after a further `elapsed` ns, between 0 and `limit`."""
    return min(max(total + (elapsed if is_present else -elapsed // 2), 0), limit)
