"""Decides when each of two disconnected hosts may fence the other. Pure.

If the primary also has a fence command (--peer-fence-command), a broken link could make both hosts power each other off
at the same time. So they fence in alternating windows, and the secondary has the first:

    last contact                                   the secondary's next window
    |<--------- the secondary's window ---------->|<--- the primary's window --->|<-- ...
    |- peer timeout -|--- its command ---|  2 s   |--- its command ---|   2 s    |

Both durations are exchanged at the start of the session, so each side computes the windows without communication.
Later windows are longer, because a side with an imprecise time of last contact would otherwise never have one.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from checkpointd.wire.contact import LastContact

# ns at the end of each window in which no command runs. A request sent just before its command was killed may still
# take effect, and power switches respond within a second.
SETTLE_NS: Final = 1_000_000_000
# ns by which a command may start late and still end within the window. The secondary checks for a timeout every 50 ms,
# probes the old host and commits the acknowledged epoch first, and the last contact is not known exactly. This applies
# to the first two windows, and doubles for each further pair.
LATE_NS: Final = 1_000_000_000
# ns; the limit of that doubling. With more, a repaired command would wait too long for its window. With less, a side
# might have no window after a host that replied late before it died.
LATEST_NS: Final = 16_000_000_000


@dataclass(frozen=True, slots=True)
class FenceWindows:
    """The fencing windows of one primary and its secondary."""

    peer_timeout_ns: int  # the secondary's --peer-timeout
    fence_ns: int  # the timeout of a fence command, on either side

    @property
    def first_window_ns(self) -> int:
        """The length of the secondary's first window, which is the least time that a primary waits."""
        return self.peer_timeout_ns + LATE_NS + self.fence_ns + SETTLE_NS

    def secondary_may_fence(self, contact: LastContact, now_ns: int) -> bool:
        """Return whether a command that the secondary starts now ends within one of its windows."""
        is_secondarys, until_ns = self._window(now_ns - contact.latest_ns)
        return is_secondarys and now_ns - contact.earliest_ns <= until_ns

    def primary_may_fence(self, contact: LastContact, now_ns: int) -> bool:
        """Return whether a command that the primary starts now ends within one of its windows."""
        is_secondarys, until_ns = self._window(now_ns - contact.latest_ns)
        return not is_secondarys and now_ns - contact.earliest_ns <= until_ns

    def _window(self, since_ns: int) -> tuple[bool, int]:
        """Return whether the window at `since_ns` after the last contact is the secondary's, and the latest start of a
        command in it (ns after the last contact).

        Callers pass the time since the latest possible contact, and compare the result with the earliest.
        """
        begin_ns, timeout_ns, late_ns = 0, self.peer_timeout_ns, LATE_NS
        command_ns = self.fence_ns + SETTLE_NS
        while True:
            if late_ns == LATEST_NS:  # all further windows have the same length
                both_ns = 2 * (late_ns + command_ns)
                begin_ns += max(0, since_ns - begin_ns) // both_ns * both_ns
            until_ns = begin_ns + timeout_ns + late_ns
            if since_ns < until_ns + command_ns:
                return True, until_ns
            until_ns += command_ns + late_ns
            if since_ns < until_ns + command_ns:
                return False, until_ns
            begin_ns, timeout_ns, late_ns = until_ns + command_ns, 0, min(2 * late_ns, LATEST_NS)
