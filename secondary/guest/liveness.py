"""Signs of life of one guest's primary, and of the machine or process that a fence of the guest would end."""

from __future__ import annotations

import logging
from dataclasses import replace
from fractions import Fraction
from typing import TYPE_CHECKING, Final

from checkpointd.ha.fencing.base import HostStatus
from checkpointd.ha.fencing.windows import FenceWindows, LastContact
from checkpointd.secondary.machine import SecondaryState
from checkpointd.secondary.machine.failure_detector import FailureDetector
from checkpointd.secondary.machine.peer import EngineStatus
from checkpointd.secondary.machine.states import OTHERS_HEARD
from checkpointd.util.domain import is_on

if TYPE_CHECKING:
    from checkpointd.secondary.guest.context import DriverContext
    from checkpointd.secondary.machine import SecondaryMachine
    from checkpointd.secondary.machine.events import ProbeDone
    from checkpointd.util.domain import HostIdentity
    from checkpointd.wire.messages import Heartbeat

log = logging.getLogger(__name__)

TWO_THIRDS: Final = Fraction(2, 3)  # of the silence by which an engine counts as lost
ALL: Final = Fraction(1)


class PeerLiveness:
    """Knows when one guest's primary spoke last, and whether other guests' primaries on its host are heard. The guest's
    driver tells it what arrives.
    """

    def __init__(self, uuid: str, machine: SecondaryMachine, around: DriverContext) -> None:
        self.detector: FailureDetector | None = None  # of the session; None: none has begun
        self._uuid = uuid
        self._machine = machine
        self._around = around
        self._host: HostIdentity | None = None  # of the session's guest
        # The last contact with an engine that may have this host switched off. None: the session's engine may not.
        self._contact: LastContact | None = None

    def begin(self, host: HostIdentity, *, fences: bool) -> None:
        """Begin to listen for the primary of a new session, whose guest lives on `host`. `fences`: the primary may have
        this host switched off.
        """
        limits, now_ns = self._around.limits, self._around.clock()
        self._host = host
        self._contact = LastContact(now_ns, now_ns) if fences else None
        self.detector = FailureDetector(limits.silence_ns, limits.stuck_ns, limits.tick_ns, now_ns)

    def hear(self) -> None:
        """Note that the primary has just said something."""
        if self.detector and not self._machine.deaf:
            self.detector.heard(self._around.clock())

    def beat(self, beat: Heartbeat, who: str) -> None:
        """Learn from a heartbeat how often the primary sends them, how far away it is, and whether it makes progress.
        `who`: guest and address, for the log.
        """
        detector = self.detector
        if detector is None:
            return
        detector.beat(beat.count, beat.sent_ns)
        if detector.is_far(beat.round_trip_us * 1000):
            log.warning(
                "%s: a round trip takes %d ms: silence counts from %.1f s on, which is longer than --peer-timeout",
                who,
                beat.round_trip_us // 1000,
                detector.limit_ns / 1e9,
            )
        detector.progressed(beat.progress, beat.phase, self._around.clock())
        if self._contact is not None and beat.echoed_ns:
            self._contact = replace(self._contact, earliest_ns=min(beat.echoed_ns, self._contact.latest_ns))

    def answer(self, now_ns: int) -> None:
        """Note that a HELLO_ACK or an HEARTBEAT_ACK is being sent to the primary: perhaps the last one that it
        hears.
        """
        if self._contact is not None:
            self._contact = replace(self._contact, latest_ns=now_ns)

    def may_fence(self) -> bool:
        """Return whether the guest's machine may be switched off now. It may not while an engine there has its turn to
        have this host switched off. From any thread.
        """
        known = self._turns()
        if known is None and self._host is not None:  # another guest's engine there may still do it
            known = self._around.others_turns(self._host, self._uuid)
        if known is None:
            return True
        contact, turns = known
        return turns.secondary_may_fence(contact, self._around.clock())

    def turns_with(self, where: HostIdentity) -> tuple[LastContact, FenceWindows] | None:
        """Return the last contact with the primary, and its turns. None: it has nobody switched off, or its guest does
        not live on the machine or process `where`. From any thread.
        """
        if self._host is None or self._machine.committed is None or not is_on(self._host, where):
            return None
        return self._turns()

    def _turns(self) -> tuple[LastContact, FenceWindows] | None:
        """Return the last contact with the primary, and its turns. None: it has no command, or is dead."""
        detector, contact = self.detector, self._contact
        if detector is None or contact is None or self._machine.old.engine is EngineStatus.TOLD_LOST:
            return None
        return contact, FenceWindows(detector.least_limit_ns, self._around.limits.fence_timeout_ns)

    @property
    def silent_ns(self) -> int | None:
        """For how long the primary was not heard, without the time in which this process was stalled. None: no session
        has begun.
        """
        return self.detector.silent_for(self._around.clock()) if self.detector else None

    def spoke_since(self, since_ns: int) -> bool:
        """Return whether the primary has spoken after `since_ns`. From any thread."""
        return self.detector is not None and self.detector.spoke_ns > since_ns and not self._machine.deaf

    # ------------------------------------------------------------ the machine on which the guest lives

    def spoke_from(self, where: HostIdentity, within: Fraction) -> int | None:
        """Return when the primary spoke last, if its guest lives on the machine or process `where`. None: it lives
        elsewhere, or the primary has been silent for longer than the share `within` of its limit.
        """
        detector = self.detector
        if self._host is None or detector is None or self._machine.deaf or not is_on(self._host, where):
            return None
        recent = self._around.clock() - detector.spoke_ns < detector.limit_ns * within
        return detector.spoke_ns if recent else None

    def others_ns(self, within: Fraction = ALL) -> int | None:
        """Return when a primary of another guest spoke last that the fence of this one would end, too. None: none has
        spoken within this share of the silence by which it counts as lost.
        """
        return self._around.others_spoke(self._host, self._uuid, within) if self._host else None

    def judged(self, probe: ProbeDone) -> ProbeDone:
        """Correct a probe that could not tell whether the old machine lives: it does if another guest's engine there is
        heard. So it is not switched off for one engine that is stuck, or for one connection that is dead.
        """
        # When a host is lost, no two of its engines fall silent further apart than a heartbeat, a third of the limit.
        # Once one of them is known to be lost alone, the others are judged by their own limit.
        within = TWO_THIRDS if self._machine.state is SecondaryState.PROBING else ALL
        view = probe.view
        if view.alive is not None or self._machine.deaf or self.others_ns(within) is None:
            return probe
        return replace(probe, view=HostStatus(True, False, f"{view.detail}; {OTHERS_HEARD}"))
