"""Decides when to fence an unreachable secondary, so that output can be unblocked. Pure."""

from __future__ import annotations

from typing import Final

# ns; a loop that has not run for this long was stalled: the process was stopped, or the host was overloaded. While the
# secondary is unreachable, the slowest regular step is CheckPeerExit, which takes 1 s.
STALL_NS: Final = 1_500_000_000

# ns; minimum time between two attempts, because a power switch accepts few sessions. The secondary uses the same value.
RETRY_NS: Final = 1_000_000_000


class PeerFenceTimer:
    """Delays the primary's fence, like Pacemaker's pcmk_delay_base, so that the secondary wins if only the link fails.

    Time in which this engine was stalled never counts against the secondary: after a stall the wait restarts.
    secondary/machine/failure_detector.py applies the same rule to the primary. The monotonic clock omits system sleep.
    """

    def __init__(self, delay_ns: int, now_ns: int) -> None:
        self._delay_ns = delay_ns
        self._loop_ran_ns = now_ns
        self._listening_ns = now_ns  # since when the loop has run without a stall
        self._tried_ns = now_ns - RETRY_NS  # time of the last attempt

    def loop_ran(self, now_ns: int) -> None:
        """Call this for every event."""
        if now_ns - self._loop_ran_ns > STALL_NS:
            self._listening_ns = now_ns
        self._loop_ran_ns = now_ns

    def start_attempt(self, now_ns: int, last_contact_ns: int) -> bool:
        """Return whether to fence now, and if so, record the attempt."""
        if now_ns - max(last_contact_ns, self._listening_ns) < self._delay_ns or now_ns - self._tried_ns < RETRY_NS:
            return False
        self._tried_ns = now_ns
        return True
