"""Decides when to fence an unreachable secondary (--peer-fence-command), so that output can be unblocked. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from checkpointd.ha.fencing.fence_windows import FenceWindows
    from checkpointd.wire.contact import LastContact

# ns; a loop that has not run for this long was stalled: the process was stopped, or the host was asleep or overloaded.
# While the secondary is unreachable, the slowest regular step is CheckPeerExit, which takes 1 s.
STALL_NS: Final = 1_500_000_000

# ns; minimum time between two attempts, because a power switch accepts few sessions. The secondary uses the same value.
RETRY_NS: Final = 1_000_000_000


@dataclass(frozen=True, slots=True)
class FenceSchedule:
    """The windows in which each of two disconnected hosts may fence the other."""

    contact: LastContact
    windows: FenceWindows
    uptime_ns: int  # the current time on the clock of `contact`, which also counts system sleep


class PeerFenceTimer:
    """Decides when to fence the secondary.

    The secondary must be unreachable for the length of its whole fencing window. Until then it may still fence this
    host, or reconnect.

    Time in which this engine was stalled never counts against the secondary: after a stall the wait restarts.
    secondary/machine/failure_detector.py applies the same rule to the primary.
    """

    def __init__(self, now_ns: int) -> None:
        self._loop_ran_ns = now_ns
        self._listening_ns = now_ns  # since when the loop has run without a stall
        self._tried_ns = now_ns - RETRY_NS  # time of the last attempt
        self._slept_ns: int | None = None  # total system sleep since boot; None: not known yet

    def loop_ran(self, now_ns: int) -> None:
        """Call this for every event."""
        if now_ns - self._loop_ran_ns > STALL_NS:
            self._listening_ns = now_ns
        self._loop_ran_ns = now_ns

    def is_due(self, now_ns: int, last_contact_ns: int, schedule: FenceSchedule | None) -> bool:
        """Return whether to fence now. Call this at each tick. `schedule`: None if fencing is impossible."""
        if schedule is None:
            return False
        slept_ns = schedule.uptime_ns - now_ns
        if self._slept_ns is not None and slept_ns - self._slept_ns > STALL_NS:
            self._listening_ns = now_ns
        self._slept_ns = slept_ns
        due = (
            now_ns - max(last_contact_ns, self._listening_ns) >= schedule.windows.first_window_ns
            and now_ns - self._tried_ns >= RETRY_NS
            and schedule.windows.primary_may_fence(schedule.contact, schedule.uptime_ns)
        )
        if due:
            self._tried_ns = now_ns
        return due
