"""Detects an unreachable or stuck primary. Pure: all times are arguments, in nanoseconds of one monotonic clock.

Only control messages count, because bulk frames may stay queued long after their sender has died. Liveness and progress
are separate (invariant 9): a reachable primary without progress raises an alarm, and never causes a failover.
"""

from __future__ import annotations

from collections import deque

from checkpointd.daemon.config import HEARTBEATS_MISSED, ROUND_TRIPS_LOST

# A tick may be late by a twentieth of the timeout. So under steady load, a timeout takes about twenty ticks at most.
SLACK_DIVISOR = 20


class FailureDetector:
    """Measures how long one guest's primary has been unreachable, and how long it has made no progress.

    Invariant: a stall of this process never counts against the peer, and never makes a lost peer count as reachable.

    The receiving thread calls tick() every `tick_ns`, and reads the control port between any two calls. The delay of a
    late tick is *credited* to the peer: it does not count toward the timeout. If the time between two ticks has more
    than doubled, that is a *stall*, and no timeout is reported before the next tick. Any other late tick is due to
    load, which may delay a timeout but must not prevent it.
    """

    def __init__(self, timeout_ns: int, stuck_ns: int, tick_ns: int, now_ns: int) -> None:
        """Start measuring at `now_ns`. The peer counts as unreachable after `timeout_ns` without a message, and as
        stuck after `stuck_ns` without progress.
        """
        self.timeout_ns = self._configured_ns = timeout_ns
        self._min_timeout_ns = timeout_ns  # independent of the heartbeat interval; follows the round-trip time
        self.last_message_ns = now_ns
        self.stalls = 0  # of this process
        self._stuck_ns = stuck_ns
        self._tick_ns = tick_ns
        self._slack_ns = max(tick_ns, timeout_ns // SLACK_DIVISOR)  # ticks are some milliseconds late on a busy host
        self._last_tick_ns = now_ns
        self._gap_ns = 0  # between the last two ticks, if the second was late
        self._credited_ns = now_ns  # last_message_ns plus the stalls since then
        self._timed_out = False  # a timeout was reported, and no message has arrived since
        self._progress: tuple[int, int] | None = None
        self._progress_ns = now_ns
        self._stuck_reported = False
        self._heartbeat: tuple[int, int] | None = None  # number of the last one, and its time by the peer's clock
        self._intervals: deque[int] = deque(maxlen=3)  # ns between the last heartbeats

    def on_message(self, now_ns: int) -> None:
        self._credited_ns = max(self._credited_ns, now_ns)
        self.last_message_ns = now_ns
        self._timed_out = False

    def on_heartbeat(self, count: int, sent_ns: int) -> None:
        """Measure the primary's heartbeat interval, and keep the timeout at least HEARTBEATS_MISSED intervals long."""
        if self._heartbeat is not None and count > self._heartbeat[0]:
            self._intervals.append((sent_ns - self._heartbeat[1]) // (count - self._heartbeat[0]))
            median = sorted(self._intervals)[len(self._intervals) // 2]  # a late heartbeat makes the next seem early
            self.timeout_ns = max(self._min_timeout_ns, HEARTBEATS_MISSED * median)
        self._heartbeat = (count, sent_ns)

    def extend_for_round_trip(self, round_trip_ns: int) -> bool:
        """Raise the minimum heartbeat timeout to ROUND_TRIPS_LOST round trips, if that exceeds the configured timeout.
        Return whether the minimum has grown. A `round_trip_ns` of 0 means unknown, and changes nothing.
        """
        before_ns = self._min_timeout_ns
        if round_trip_ns:
            self._min_timeout_ns = max(self._configured_ns, ROUND_TRIPS_LOST * round_trip_ns)
            self.timeout_ns = max(self.timeout_ns, self._min_timeout_ns)
        return self._min_timeout_ns > before_ns

    def on_progress(self, progress: int, phase: int, now_ns: int) -> None:
        """Record the `progress` counter and `phase` from a heartbeat. A change shows that the primary is not stuck."""
        if (progress, phase) != self._progress:
            self._progress = (progress, phase)
            self._progress_ns = now_ns
            self._stuck_reported = False

    def message_age(self, now_ns: int) -> int:
        """Return the time since the peer's last message, excluding stalls of this process."""
        return max(0, now_ns - self._credited_ns)

    def observed_age(self, now_ns: int) -> int:
        """Return the time since the peer's last message, excluding stalls of this process. If the next tick is overdue,
        also exclude that delay, during which messages may not have been read.
        """
        return self.message_age(min(now_ns, self._last_tick_ns + self._tick_ns + self._slack_ns))

    def tick(self, now_ns: int) -> int | None:
        """Account for a late tick, and return the age of the peer's last message if it exceeds the timeout, otherwise
        0.

        Return None, for unknown, if this process has stalled after a timeout: the peer may have returned, with its
        messages unread.
        """
        gap_ns = now_ns - self._last_tick_ns
        is_late, is_stall = gap_ns > self._tick_ns + self._slack_ns, gap_ns > 2 * self._gap_ns
        self._last_tick_ns, self._gap_ns = now_ns, gap_ns if is_late else 0
        if is_late:
            self.stalls += 1
            credit_ns = gap_ns - self._tick_ns - (0 if is_stall else self._slack_ns)
            self._credited_ns = min(now_ns, self._credited_ns + credit_ns)
            self._progress_ns = min(now_ns, self._progress_ns + credit_ns)
            if is_stall:
                return None if self._timed_out else 0
        age_ns = self.message_age(now_ns)
        self._timed_out = age_ns > self.timeout_ns
        return age_ns if self._timed_out else 0

    def idle_for(self, now_ns: int) -> int:
        """Return how long a reachable peer has made no progress, if that exceeds `stuck_ns`, otherwise 0."""
        idle_ns = self._credited_ns - self._progress_ns  # only a message proves that; the timeout may exceed `stuck_ns`
        reachable = self.message_age(now_ns) <= self.timeout_ns
        return idle_ns if self._progress is not None and reachable and idle_ns > self._stuck_ns else 0

    def stuck_for(self, now_ns: int) -> int:
        """Return how long the peer has made no progress, if that exceeds `stuck_ns`, and otherwise 0. Each period
        without progress is reported only once: later calls return 0.
        """
        if self._stuck_reported or not (idle_ns := self.idle_for(now_ns)):
            return 0
        self._stuck_reported = True
        return idle_ns
