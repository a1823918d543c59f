"""Says when each of two hosts may have the other one switched off, while neither hears the other. (Pure, except for
uptime_ns().)

Where the primary has a fence command as well (--peer-fence-command), a cut link could have both hosts switched off
at the same moment, and nobody would run the guest. So the two sides take turns, and the standby has the first one:

    last contact                                   the standby's next turn
    |<----------- the standby's turn ----------->|<---- the primary's turn ---->|<-- ...
    |--- silence ---|--- its command ---|  2 s   |--- its command ---|   2 s    |

Both sides know the two times from the session's beginning, so each knows whose turn it is without hearing the other.
Later turns are longer, because a side that knows the last contact badly would otherwise never have one.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final

# ns; the end of each turn, in which no command runs. It is there because an order that was given just before its
# command was killed may still reach the other host: power switches obey within a second.
SETTLE_NS: Final = 1_000_000_000
# ns; how much later than planned a command may begin and still end within the turn. A standby looks for silence each 50
# ms, looks at the old host, and first commits what it has acked; and neither side knows the last contact exactly.
# That is the time of the first two turns. Each further pair has twice as much.
LATE_NS: Final = 1_000_000_000
# ns; the most that LATE_NS becomes in later turns. With more, a command that works again would wait too long for its
# turn. With less, a side might have no turn after a host that answered late before it died.
LATEST_NS: Final = 16_000_000_000


@dataclass(frozen=True, slots=True)
class LastContact:
    """The last contact of two hosts: the moment at which the standby sent the last HELLO_ACK or HEARTBEAT_ACK that the
    primary has heard.

    Neither side knows this moment exactly. Each knows two times of its own clock (ns) between which it lies: the
    primary from its question and the answer to it, the standby from what heartbeats say of its answers.
    """

    earliest_ns: int
    latest_ns: int


@dataclass(frozen=True, slots=True)
class FenceWindows:
    """The turns of one primary and its standby. Times are ns."""

    silence_ns: int  # after so long without a word the standby takes the primary for lost
    fence_ns: int  # a command is killed after so long, on either side

    @property
    def standby_ns(self) -> int:
        """How long the standby's first turn takes, and so how long a primary waits at least."""
        return self.silence_ns + LATE_NS + self.fence_ns + SETTLE_NS

    def secondary_may_fence(self, contact: LastContact, now_ns: int) -> bool:
        """Return whether a command that the standby begins now ends within one of its turns."""
        is_standbys, until_ns = self._turn(now_ns - contact.latest_ns)
        return is_standbys and now_ns - contact.earliest_ns <= until_ns

    def primary_may_fence(self, contact: LastContact, now_ns: int) -> bool:
        """Return whether a command that the primary begins now ends within one of its turns."""
        is_standbys, until_ns = self._turn(now_ns - contact.latest_ns)
        return not is_standbys and now_ns - contact.earliest_ns <= until_ns

    def _turn(self, since_ns: int) -> tuple[bool, int]:
        """Return whether it is the standby's turn `since_ns` after the last contact, and until when a command may begin
        in this turn (ns after the last contact).

        Who is not sure of the contact gives its latest moment here, and compares the result with its earliest one.
        """
        begin_ns, silence_ns, late_ns = 0, self.silence_ns, LATE_NS
        command_ns = self.fence_ns + SETTLE_NS
        while True:
            if late_ns == LATEST_NS:  # all turns are alike from here on
                both_ns = 2 * (late_ns + command_ns)
                begin_ns += max(0, since_ns - begin_ns) // both_ns * both_ns
            until_ns = begin_ns + silence_ns + late_ns
            if since_ns < until_ns + command_ns:
                return True, until_ns
            until_ns += command_ns + late_ns
            if since_ns < until_ns + command_ns:
                return False, until_ns
            begin_ns, silence_ns, late_ns = until_ns + command_ns, 0, min(2 * late_ns, LATEST_NS)


def uptime_ns() -> int:
    """Return the time since this host's boot, with the time that it has slept, which monotonic clocks leave out."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)
