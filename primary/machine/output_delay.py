"""Limits how long the guest's output waits (--max-output-delay), and finds guests that cannot bear it. (Pure; times are
ns.)

Such a guest has its own disk on the network.
"""

from __future__ import annotations

# The limit is at least so many intervals. An answer waits for one interval and an ack when all is well, and one epoch
# may be late.
MIN_INTERVALS = 3
# ns; a standby that is heard again has so long to send the acks that it owes.
RECONNECT_GRACE_NS = 1_000_000_000
# ns; once a guest was protected for so long, the next wait has nothing to do with the last one.
BACKOFF_RESET_NS = 60_000_000_000
# ns; the guest runs unprotected for so long after the second wait in a row, and twice as long after each further one.
BACKOFF_NS = 60_000_000_000
MAX_BACKOFF_NS = 960_000_000_000
# ns; a disk on the network answers within milliseconds once its requests leave, and the guest stops. The engine looks
# twenty times a second whether it has.
PROMPT_SUSPEND_NS = 1_000_000_000
PROMPT_SUSPEND_DIVISOR = 5  # of --max-output-delay, if that is longer: it is set where hosts are slow
# ns; a guest whose disk is on the network shows it twice within this time.
RECURRENCE_NS = 600_000_000_000


class OutputDelayLimit:
    """Tells when the guest's output has waited for too long, and how long protection rests after that.

    At the limit the standby drops its replica, all output leaves, and all memory is copied again. If each copy ends so,
    the guest is never protected and its users wait in vain. So the copies become rarer then.
    """

    def __init__(self) -> None:
        self._silent_ns: int | None = None  # when the standby was last found silent; None: never
        # Since when the guest has been protected. Set by the first ack after the limit was reached; None: no ack came.
        self._protected_ns: int | None = None
        self._in_a_row = 0  # how many times the limit was reached, each time soon after the last
        self.why = ""  # why the copy that is under way was begun, for people; "": not because of the limit

    def silent(self, now: int) -> None:
        """Note that the standby is silent."""
        self._silent_ns = now

    def acked(self, now: int) -> None:
        """Note that an epoch is acked: the guest is protected."""
        self.why = ""
        if self._protected_ns is None:
            self._protected_ns = now

    def is_reached(self, waiting_ns: int, limit_ns: int, interval_ns: int, now: int) -> bool:
        """Return whether output has waited for too long. `waiting_ns`: how long. `limit_ns`: --max-output-delay; 0:
        none.
        """
        if not limit_ns or waiting_ns <= max(limit_ns, MIN_INTERVALS * interval_ns):
            return False
        return self._silent_ns is None or now - self._silent_ns > RECONNECT_GRACE_NS

    def reached(self, cause: str, remedy: str, now: int) -> int:
        """Note that output opens because of `cause`. Return for how long no memory is copied after that (ns)."""
        steady = self._protected_ns is not None and now - self._protected_ns >= BACKOFF_RESET_NS
        self._protected_ns = None
        self._in_a_row = 1 if steady else self._in_a_row + 1
        if self._in_a_row == 1:
            self.why = f"copying all memory again, because {cause}"
            return 0
        rest_ns = min(BACKOFF_NS << (self._in_a_row - 2), MAX_BACKOFF_NS)
        self.why = (
            f"unprotected for {rest_ns // 1_000_000_000} s before all memory is copied again, because {cause}, "
            f"{self._in_a_row} times in a row: {remedy}"
        )
        return rest_ns


class NetworkDiskDetector:
    """Finds out whether the guest's own disk is on the network (iSCSI, NBD, RBD), which cannot be protected.

    Linux stops for an epoch once its tasks are frozen. A task that waits for such a disk cannot be frozen, and its
    request is held until the epoch for which the guest has to stop. So the guest does not stop until its output opens,
    and then at once.
    """

    TEXT = (
        "the guest's own disk is on the network (iSCSI, NBD, RBD): a request is held until the guest stops for an "
        "epoch, and the guest cannot stop while it waits for the answer. Attach that disk in dom0, and give it to the "
        "guest from there"
    )

    def __init__(self) -> None:
        self._opened_ns: int | None = None  # when output was opened for a guest that did not stop; None: it was not
        self._seen_ns: int | None = None  # when the guest last behaved like one with such a disk; None: never

    def opened(self, now: int) -> None:
        """Note that the output was opened, because the guest did not stop while some of it waited."""
        self._opened_ns = now

    def is_proved(self, limit_ns: int, now: int) -> bool:
        """Return whether the guest, which has stopped just now, has such a disk. `limit_ns`: --max-output-delay.

        A guest that was only slow to stop may do so at that moment by chance. So it has to happen twice.
        """
        opened, self._opened_ns = self._opened_ns, None
        if opened is None or now - opened > max(PROMPT_SUSPEND_NS, limit_ns // PROMPT_SUSPEND_DIVISOR):
            return False
        seen, self._seen_ns = self._seen_ns, now
        return seen is not None and now - seen < RECURRENCE_NS
