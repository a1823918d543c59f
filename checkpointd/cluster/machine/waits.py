"""The reconciler's timers, and the waits that they limit. Pure; times are nanoseconds.

A timer measures for how long a condition has held. Evidence that the condition has ended resets it. While that evidence
is missing, because etcd, the other host or a daemon does not reply, it pauses. So a link that flaps can lengthen a
wait, and cannot restart it.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from typing import NamedTuple, TypeAlias

from checkpointd.cluster.machine.actions import Action
from checkpointd.util.problem import Problem


class Timer(StrEnum):
    """The conditions that are timed. A new term resets them. observation.py updates them in every step, except that
    rules/promotion.py updates START_BLOCKED, which depends on the others.
    """

    PHASE = auto()  # the guest has been in its present phase
    STORAGE = auto()  # the volumes of a new owner have not passed their test
    ENGINE = auto()  # the engine has been absent, handed over or without a session
    ENGINE_HUNG = auto()  # it has not responded
    SECONDARY = auto()  # the secondary has not responded while the guest may be waiting for it
    ATTEMPT = auto()  # the secondary has been starting the guest
    START_BLOCKED = auto()  # that start has been blocked while the former owner could take the guest back
    BOOT_FAILS = auto()  # the boots of the guest's present definition have failed
    SHUTDOWN = auto()  # the guest has been asked to shut down
    MOVE_BLOCKED = auto()  # the target of a move has been no candidate, or could not receive the guest's memory
    TAKEOVER = auto()  # an owner has not been replicating to its standby, which may take the guest over
    # The others run only while this host waits for its peer.
    PEER_UNRESPONSIVE = auto()  # the peer has not replied
    PEER_STORAGE = auto()  # its storage has been suspect
    PEER_UNFIT = auto()  # it has been unable to do its part
    PEER_IDLE = auto()  # it has been able to claim the guest and boot it, and has not done so


class Unlimited(Enum):
    """The reasons for which a wait may have no deadline."""

    ARBITER = "Only a compare-and-swap changes the guest's owner or standby (rules 1 and 2), and none is possible."
    STALE_STATE = "This host's stored state does not account for the record (rule 3), or its disks are behind."
    FORMER_OWNER = "The new owner may still relinquish the guest, and this domain has its memory (rule 4)."
    SECOND_COPY = "Another process or machine may run the guest, or be starting it."
    SOUND_COPY = "A new term would outdate a copy that may be the only sound one."
    OPERATOR = "An operator has paused the guest, or is shutting its host down."
    NO_EVIDENCE = "The hypervisor or the secondary does not report the state on which the next action depends."


class Wait(NamedTuple):
    """The decision to do nothing yet, although the guest is not in its desired state."""

    limit: int | Unlimited  # the time at which the rule decides otherwise, or why there is no such time
    problem: Problem | None = None  # for `status`


Decision: TypeAlias = Action | Wait | None  # None: the rule has nothing to do


@dataclass(slots=True)
class _Clock:
    condition: object
    elapsed: int
    is_running: bool


class Timers:
    """The timers of one guest. A timer that a step does not update is reset.

    The policies for placement and for stopped guests confirm their conditions with further timers, which have any name.
    """

    def __init__(self) -> None:
        self._clocks: dict[str, _Clock] = {}
        self._earlier: dict[str, _Clock] = {}  # those of the last step
        self._now = 0

    def begin_step(self, now: int) -> None:
        self._earlier, self._clocks = self._clocks, {}
        for clock in self._earlier.values():
            clock.elapsed += (now - self._now) * clock.is_running
        self._now = now

    def update(self, timer: str, condition: object, *, paused: bool = False) -> None:
        """Keep a timer if `condition` is true. It restarts if that value differs from the last one. `paused`: the time
        until the next step does not count.
        """
        if condition:
            clock = self._earlier.get(timer)
            elapsed = clock.elapsed if clock and clock.condition == condition else 0
            self._clocks[timer] = _Clock(condition, elapsed, not paused)

    def pause(self, *timers: str) -> None:
        """Keep these timers as they are, because it is unknown whether their conditions hold."""
        for timer in timers:
            if clock := self._earlier.get(timer):
                self.update(timer, clock.condition, paused=True)

    def pause_policies(self) -> None:
        """Pause the timers of the policies, except those that they update in this step."""
        self.pause(*(name for name in self._earlier if not isinstance(name, Timer)))

    def reset(self, timer: Timer) -> None:
        self._clocks.pop(timer, None)

    def elapsed(self, timer: str) -> int:
        clock = self._clocks.get(timer)
        return clock.elapsed if clock else 0

    def is_running(self, timer: str) -> bool:
        return timer in self._clocks and self._clocks[timer].is_running
