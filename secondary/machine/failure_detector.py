"""Tells when a primary counts as silent. Pure: times come in, in nanoseconds of one monotonic clock.

Only words on the control connection count: pages may lie queued long after their sender has died. Liveness and progress
are told apart (invariant 9): a primary that is heard and does nothing is an alarm, never ground for activation.
"""

from __future__ import annotations

from collections import deque

from checkpointd.daemon.config import HEARTBEATS_MISSED, ROUND_TRIPS_LOST

# A tick may be late by a twentieth of the limit. Otherwise a host that is always late would never give a verdict,
# however long a limit its operator has set for that reason.
SLACK_SHARE = 20


class FailureDetector:
    """Measures for how long the peer, one guest's primary, has been silent, and for how long it has made no progress.

    Invariant: time in which this process did not listen is never held against the peer.

    The thread that listens calls tick() every `tick_ns`, after it has taken in what was queued. A tick that comes late
    by more than `slack_ns` shows that the thread was stalled, because the process was stopped or the machine is
    starved. The stall is added to the peer's credit, and no verdict is given before the next tick that is on time. By
    then the queue is drained.
    """

    def __init__(self, limit_ns: int, stuck_ns: int, tick_ns: int, now_ns: int) -> None:
        """Take a peer for silent after `limit_ns` without a word, and for stuck after `stuck_ns` without progress."""
        self.limit_ns = limit_ns
        self.least_limit_ns = limit_ns  # however often the peer sends heartbeats; grows with the way to it
        self._stuck_ns = stuck_ns
        self._tick_ns = tick_ns
        # Ticks are late by some milliseconds on a busy machine; one tick more is no stall.
        self._slack_ns = max(tick_ns, limit_ns // SLACK_SHARE)
        self._last_tick_ns = now_ns
        self._heard_ns = now_ns
        self._progress: tuple[int, int] | None = None
        self._progress_ns = now_ns
        self._stuck_told = False
        self.spoke_ns = now_ns  # when the peer was heard last; `_heard_ns` is later by our own stalls
        self._beat: tuple[int, int] | None = None  # the last heartbeat: its number, and when the peer's clock sent it
        self._apart: deque[int] = deque(maxlen=3)  # ns between the last heartbeats
        self.stalls = 0  # how often this process did not listen in time

    def heard(self, now_ns: int) -> None:
        self._heard_ns = max(self._heard_ns, now_ns)
        self.spoke_ns = now_ns

    def beat(self, count: int, sent_ns: int) -> None:
        """Learn from a heartbeat how often the peer sends them. One that sends them seldom counts as silent that much
        later.
        """
        if self._beat is not None and count > self._beat[0]:
            # The middle one of three counts, because a late heartbeat makes the next one seem early.
            self._apart.append((sent_ns - self._beat[1]) // (count - self._beat[0]))
            self.limit_ns = max(self.least_limit_ns, HEARTBEATS_MISSED * sorted(self._apart)[len(self._apart) // 2])
        self._beat = (count, sent_ns)

    def is_far(self, round_trip_ns: int) -> bool:
        """Make the limit longer for a peer that is far away. Return whether that was needed."""
        needed_ns = ROUND_TRIPS_LOST * round_trip_ns
        if needed_ns <= self.least_limit_ns:
            return False
        self.least_limit_ns = needed_ns
        self.limit_ns = max(self.limit_ns, needed_ns)
        return True

    def progressed(self, progress: int, phase: int, now_ns: int) -> None:
        """Note how far the peer's epoch loop has come, as a heartbeat says."""
        if (progress, phase) != self._progress:
            self._progress = (progress, phase)
            self._progress_ns = now_ns
            self._stuck_told = False

    def silent_for(self, now_ns: int) -> int:
        """Return for how long the peer was not heard, without the time in which this process was stalled."""
        return max(0, now_ns - self._heard_ns)

    def tick(self, now_ns: int) -> int:
        """Return for how long the peer has been silent if that is beyond the limit, otherwise 0. Return 0, too, if this
        tick is late, because then this process was stalled.
        """
        late_ns = now_ns - self._last_tick_ns - self._tick_ns
        self._last_tick_ns = now_ns
        if late_ns > self._slack_ns:
            self.stalls += 1
            self._heard_ns = min(now_ns, self._heard_ns + late_ns)
            self._progress_ns = min(now_ns, self._progress_ns + late_ns)
            return 0
        silent_ns = self.silent_for(now_ns)
        return silent_ns if silent_ns > self.limit_ns else 0

    def idle_for(self, now_ns: int) -> int:
        """Return for how long a peer that is heard has made no progress if that is beyond its limit, otherwise 0."""
        idle_ns = now_ns - self._progress_ns
        heard = self.silent_for(now_ns) <= self.limit_ns
        return idle_ns if self._progress is not None and heard and idle_ns > self._stuck_ns else 0

    def stuck_for(self, now_ns: int) -> int:
        """Return what idle_for() does, but only once for each time that the peer gets stuck, otherwise 0."""
        if self._stuck_told or not (idle_ns := self.idle_for(now_ns)):
            return 0
        self._stuck_told = True
        return idle_ns
