"""Decides when a silent standby's host is switched off, so that the guest's users have their answers again. (Pure.)

Only the engine of a guest whose output is held asks for that, and only with --peer-fence-command.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from checkpointd.ha.fencing.windows import FenceWindows
    from checkpointd.wire.contact import LastContact

# ns; an engine whose loop has not turned for so long was stalled: its process was stopped, or its host slept or is
# starved. While the loop waits for a standby, a look at the standby's process takes 1 s, and nothing else takes longer.
STALL_NS: Final = 1_500_000_000

# ns; a command that has failed is not tried again sooner: a power switch takes few sessions at a time. (The standby has
# the same time, RETRY_NS in secondary/machine/states.py.)
RETRY_NS: Final = 1_000_000_000


@dataclass(frozen=True, slots=True)
class FenceSchedule:
    """Two hosts that do not hear each other, each of which may have the other one switched off."""

    contact: LastContact  # the last one
    turns: FenceWindows
    uptime_ns: int  # now, by the clock of `contact`, which also counts the time that this host has slept


class PeerFenceTimer:
    """Tells when it is time to have the standby's host switched off.

    The engine has to listen in vain for as long as the standby's whole turn takes. Until then the standby may still
    have this host switched off, or come back.

    Invariant: time in which this engine did not listen is never held against the standby. After a stall it listens
    anew. (secondary/machine/failure_detector.py does the same for the primary.)
    """

    def __init__(self, now_ns: int) -> None:
        self._turned_ns = now_ns  # when the engine's loop has turned last
        self._listens_ns = now_ns  # since when it has turned without a stall
        self._tried_ns = now_ns - RETRY_NS  # when it was last time to have the host switched off
        self._slept_ns: int | None = None  # for how long this host has slept since its boot; None: not known yet

    def turned(self, now_ns: int) -> None:
        """Note that the engine's loop turns: call this at each event."""
        if now_ns - self._turned_ns > STALL_NS:
            self._listens_ns = now_ns
        self._turned_ns = now_ns

    def is_due(self, now_ns: int, last_contact_ns: int, standoff: FenceSchedule | None) -> bool:
        """Return whether the standby's host has to be switched off now. Call this at each tick. `last_contact_ns`: when
        the standby was last heard, by the clock of `now_ns`. `standoff`: None, if nothing can switch its host off.
        """
        if standoff is None:
            return False
        slept_ns = standoff.uptime_ns - now_ns
        if self._slept_ns is not None and slept_ns - self._slept_ns > STALL_NS:
            self._listens_ns = now_ns
        self._slept_ns = slept_ns
        silent_ns = now_ns - max(last_contact_ns, self._listens_ns)
        due = (
            silent_ns >= standoff.turns.first_window_ns
            and now_ns - self._tried_ns >= RETRY_NS
            and standoff.turns.primary_may_fence(standoff.contact, standoff.uptime_ns)
        )
        if due:
            self._tried_ns = now_ns
        return due
