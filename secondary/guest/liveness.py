"""Tracks the heartbeats of one guest's primary and of its neighbours: the guests that a fence would stop with it."""

from __future__ import annotations

import logging
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import TYPE_CHECKING

from checkpointd.ha.fencing.fence_windows import FenceWindows
from checkpointd.secondary.machine.failure_detector import FailureDetector
from checkpointd.secondary.machine.peer_state import EngineStatus
from checkpointd.util.domain_info import is_on
from checkpointd.wire.contact import LastContact

if TYPE_CHECKING:
    from collections.abc import Callable

    from checkpointd.secondary.machine import SecondaryMachine
    from checkpointd.util.domain_info import HostIdentity
    from checkpointd.wire.messages import Heartbeat

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PeerTimeouts:
    peer_ns: int  # --peer-timeout
    stuck_ns: int  # a reachable primary without progress raises an alarm after this time
    tick_ns: int
    fence_ns: int  # --fence-timeout


class PeerLiveness:
    """Records when the primary last sent a message, and computes this host's fencing windows from that."""

    def __init__(
        self,
        machine: SecondaryMachine,
        timeouts: PeerTimeouts,
        clock: Callable[[], int],
        neighbours: Callable[[HostIdentity], list[PeerLiveness]],
    ) -> None:
        self.detector: FailureDetector | None = None  # None before the first session
        self._machine = machine
        self._timeouts = timeouts
        self._clock = clock
        self._find_neighbours = neighbours
        self._host: HostIdentity | None = None  # of the session's guest
        self._contact: LastContact | None = None  # None: the session's engine cannot fence this host

    def start_session(self, host: HostIdentity, *, fences: bool) -> None:
        """Track a new primary whose guest runs on `host`. `fences`: that primary can fence this host."""
        timeouts, now_ns = self._timeouts, self._clock()
        self._host = host
        self._contact = LastContact(now_ns, now_ns) if fences else None
        self.detector = FailureDetector(timeouts.peer_ns, timeouts.stuck_ns, timeouts.tick_ns, now_ns)

    def on_message(self) -> None:
        if self.detector and not self.ignored:
            self.detector.on_message(self._clock())

    def on_heartbeat(self, heartbeat: Heartbeat, label: str) -> None:
        """Record the primary's heartbeat interval, round-trip time and progress. `label` names it in the log."""
        detector = self.detector
        if detector is None:
            return
        detector.on_heartbeat(heartbeat.count, heartbeat.sent_ns)
        if detector.extend_for_round_trip(heartbeat.round_trip_us * 1000):
            log.warning(
                "%s: The round trip to the primary takes %d ms. Raised --peer-timeout to %.1f s for this guest. A "
                "failover starts that much later. No action is needed, unless the link should be faster.",
                label,
                heartbeat.round_trip_us // 1000,
                detector.timeout_ns / 1e9,
            )
        detector.on_progress(heartbeat.progress, heartbeat.phase, self._clock())
        if self._contact is not None and heartbeat.echoed_ns:
            self._contact = replace(self._contact, earliest_ns=min(heartbeat.echoed_ns, self._contact.latest_ns))

    def on_reply(self, now_ns: int) -> None:
        """Record a HELLO_ACK or HEARTBEAT_ACK, which may be the last one that the primary receives."""
        if self._contact is not None:
            self._contact = replace(self._contact, latest_ns=now_ns)

    @property
    def ignored(self) -> bool:
        """Whether the engine's messages no longer prove that its host is up."""
        return self._machine.peer.host_reported_lost

    @property
    def has_replica(self) -> bool:
        return self._machine.committed is not None

    @property
    def message_age_ns(self) -> int | None:
        """The time since the primary's last message, excluding stalls of this process; None without a session."""
        return self.detector.message_age(self._clock()) if self.detector else None

    def contact_since(self, since_ns: int) -> bool:
        """Return whether the primary has sent a message after `since_ns`. Thread-safe."""
        detector = self.detector
        return detector is not None and detector.last_message_ns > since_ns and not self.ignored

    def is_on(self, scope: HostIdentity) -> bool:
        """Return whether the session's guest runs in this machine or process."""
        return self._host is not None and is_on(self._host, scope)

    def may_fence(self) -> bool:
        """Return False during the fencing window of an engine on the primary's host. Thread-safe."""
        known = self.windows()
        if known is None:  # a neighbour's engine may still fence this host
            others = [each.windows() for each in self._neighbours() if each.has_replica]
            known = max(filter(None, others), key=lambda each: each[0].latest_ns, default=None)
        if known is None:
            return True
        contact, windows = known
        return windows.secondary_may_fence(contact, self._clock())

    def neighbours_ns(self) -> int | None:
        """Return when a neighbour's engine last sent a message; None: all have timed out."""
        now_ns = self._clock()
        times = (each.last_message_ns for each in self._detectors() if now_ns - each.last_message_ns < each.timeout_ns)
        return max(times, default=None)

    def neighbour_age(self) -> Fraction | None:
        """Return the lowest age of a neighbour's last message, as a share of its timeout."""
        now_ns = self._clock()
        return min(
            (Fraction(now_ns - each.last_message_ns, each.timeout_ns) for each in self._detectors()), default=None
        )

    def _neighbours(self) -> list[PeerLiveness]:
        return self._find_neighbours(self._host) if self._host else []

    def _detectors(self) -> list[FailureDetector]:
        return [each.detector for each in self._neighbours() if each.detector and not each.ignored]

    def windows(self) -> tuple[LastContact, FenceWindows] | None:
        """Return the last contact and the fencing windows; None: the engine has no fence command, or is dead."""
        detector, contact = self.detector, self._contact
        if detector is None or contact is None or self._machine.peer.engine is EngineStatus.REPORTED_LOST:
            return None
        return contact, FenceWindows(detector.min_timeout_ns, self._timeouts.fence_ns)
