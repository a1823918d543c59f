"""Tracks the heartbeats of one guest's primary and of its neighbours: the guests that a fence would stop with it."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from fractions import Fraction

from checkpointd.secondary.machine import SecondaryMachine
from checkpointd.secondary.machine.failure_detector import FailureDetector
from checkpointd.util.domain_info import HostIdentity, is_on
from checkpointd.util.fitness import NO_EVIDENCE, Fitness
from checkpointd.wire.messages import Heartbeat

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PeerTimeouts:
    peer_ns: int  # --peer-timeout
    stuck_ns: int  # a reachable primary without progress raises an alarm after this time
    tick_ns: int
    fence_ns: int  # --fence-timeout


class PeerLiveness:
    """Records when a guest's primary last sent a message. Also reports that for its *neighbours*: the primaries of the
    other guests that the same fence would stop.
    """

    def __init__(
        self,
        machine: SecondaryMachine,
        timeouts: PeerTimeouts,
        clock: Callable[[], int],
        neighbours: Callable[[HostIdentity], list[PeerLiveness]],
    ) -> None:
        self.detector: FailureDetector | None = None  # None before the first session
        self.link_down = False  # in the last heartbeat
        self._machine = machine
        self._timeouts = timeouts
        self._clock = clock
        self._find_neighbours = neighbours
        self._host: HostIdentity | None = None  # of the session's guest
        self._fitness = NO_EVIDENCE, 0  # in the last heartbeat, and when that arrived

    def start_session(self, host: HostIdentity) -> None:
        """Restart the heartbeat timeout and clear the stored fitness, for a new primary whose guest runs on `host`."""
        timeouts, now_ns = self._timeouts, self._clock()
        self._host = host
        self._fitness = NO_EVIDENCE, 0
        self.detector = FailureDetector(timeouts.peer_ns, timeouts.stuck_ns, timeouts.tick_ns, now_ns)

    def on_message(self) -> None:
        if self.detector and not self.ignored:
            self.detector.on_message(self._clock())

    def on_heartbeat(self, heartbeat: Heartbeat, label: str) -> None:
        """Record the primary's heartbeat interval, round-trip time and progress. `label` names it in the log."""
        detector = self.detector
        if detector is None:
            return
        self._fitness = heartbeat.fitness, self._clock()
        self.link_down = heartbeat.link_down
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

    @property
    def peer_fitness(self) -> Fitness:
        """The fitness of the primary's host in its last heartbeat; NO_EVIDENCE after the peer timeout. Thread-safe."""
        detector, (fitness, received_ns) = self.detector, self._fitness
        return fitness if detector and self._clock() - received_ns <= detector.timeout_ns else NO_EVIDENCE

    @property
    def ignored(self) -> bool:
        """Whether the primary's messages no longer count as signs of life, after an END with the reason HOST_LOST."""
        return self._machine.peer.host_reported_lost

    @property
    def message_age_ns(self) -> int | None:
        """The time since the primary's last message, excluding stalls of this process; None without a session."""
        return self.detector.message_age(self._clock()) if self.detector else None

    def contact_since(self, since_ns: int) -> bool:
        """Return whether the primary has sent a message after `since_ns`."""
        detector = self.detector
        return detector is not None and detector.last_message_ns > since_ns and not self.ignored

    def is_on(self, scope: HostIdentity) -> bool:
        """Return whether the session's guest runs in `scope`, which is a machine or a process."""
        return self._host is not None and is_on(self._host, scope)

    def neighbours_ns(self) -> int | None:
        """Return the time of the last message from any other guest's engine on the primary's host, or None if all of
        those engines have timed out.
        """
        now_ns = self._clock()
        times = (each.last_message_ns for each in self._detectors() if each.observed_age(now_ns) < each.timeout_ns)
        return max(times, default=None)

    def neighbour_age(self) -> Fraction | None:
        """Return the age of the last message from another guest's engine on the primary's host, as a share of that
        engine's timeout. With several engines this is the lowest share, and with none it is None.
        """
        now_ns = self._clock()
        return min((Fraction(each.observed_age(now_ns), each.timeout_ns) for each in self._detectors()), default=None)

    def _neighbours(self) -> list[PeerLiveness]:
        return self._find_neighbours(self._host) if self._host else []

    def _detectors(self) -> list[FailureDetector]:
        return [each.detector for each in self._neighbours() if each.detector and not each.ignored]
