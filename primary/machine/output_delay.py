"""Enforces --max-output-delay, and detects guests that use a disk on the network. Pure; times are nanoseconds."""

from __future__ import annotations

from checkpointd.hypervisor.base import SuspendState
from checkpointd.primary.machine import problems
from checkpointd.primary.machine.events import SuspendDelayed
from checkpointd.primary.machine.policy import MIN_INTERVALS
from checkpointd.util.problem import Problem

RECONNECT_GRACE_NS = 1_000_000_000  # time for a reconnected secondary to send its outstanding acks
BACKOFF_RESET_NS = 60_000_000_000  # the backoff is reset once the guest has been protected for this long
BACKOFF_NS = 60_000_000_000  # after the limit is exceeded twice in a row; doubles with each further time
MAX_BACKOFF_NS = 960_000_000_000
# A network disk responds within milliseconds once its requests are released, and the guest then suspends. The engine
# polls for that twenty times a second.
PROMPT_SUSPEND_NS = 1_000_000_000
PROMPT_SUSPEND_DIVISOR = 5  # this fraction of --max-output-delay applies if it is longer, as on slow hosts
RECURRENCE_NS = 600_000_000_000  # a guest with a network disk shows the symptom twice within this time


class OutputDelayLimit:
    """Decides when output has been buffered for too long, and how long to back off afterwards.

    At the limit the replica is invalidated, output is released, and a full sync follows. If every full sync ends this
    way, clients are delayed although the guest is never protected. The backoff makes such attempts rare.
    """

    def __init__(self) -> None:
        self._postponed_ns: int | None = None  # the last call of postpone()
        self._protected_ns: int | None = None  # time of the first ack since the limit was last exceeded
        self._consecutive = 0  # how often the limit was exceeded without a reset of the backoff
        self.resync_reason: Problem | None = None  # set while a full sync that the limit has caused is pending

    def postpone(self, now: int) -> None:
        """Record that no ack is possible now, because the secondary is unreachable or the local storage waits."""
        self._postponed_ns = now

    def acked(self, now: int) -> None:
        self.resync_reason = None
        if self._protected_ns is None:
            self._protected_ns = now

    def is_exceeded(self, waiting_ns: int, limit_ns: int, interval_ns: int, now: int) -> bool:
        """`waiting_ns`: age of the oldest buffered packet. `limit_ns`: --max-output-delay; 0: unlimited."""
        if not limit_ns or waiting_ns <= max(limit_ns, MIN_INTERVALS * interval_ns):
            return False
        return self._postponed_ns is None or now - self._postponed_ns > RECONNECT_GRACE_NS

    def exceeded(self, cause: Problem, now: int) -> tuple[Problem, int]:
        """Record that output is released because of `cause`. Return the reason for the full sync, and its backoff."""
        reset = self._protected_ns is not None and now - self._protected_ns >= BACKOFF_RESET_NS
        self._protected_ns = None
        self._consecutive = 1 if reset else self._consecutive + 1
        backoff_ns = 0 if self._consecutive == 1 else min(BACKOFF_NS << (self._consecutive - 2), MAX_BACKOFF_NS)
        self.resync_reason = problems.resync_after(cause, self._consecutive, backoff_ns)
        return self.resync_reason, backoff_ns


class NetworkDiskDetector:
    """Detects a guest that uses a disk on the network (iSCSI, NBD, RBD). Such a guest cannot be protected.

    Linux suspends only after its tasks are frozen. A task that waits for such a disk cannot be frozen, and its request
    is buffered until the next checkpoint. So the guest suspends only when its output is released, and then promptly.

    A refusal is no evidence: a file system that is thawed over the network causes the same sequence.
    """

    def __init__(self) -> None:
        self._is_blocked = False  # a suspend is pending, and may be waiting for buffered output
        self._released_ns: int | None = None  # when output was released for a guest that did not suspend
        self._symptom_ns: int | None = None  # when the guest last suspended promptly after such a release

    def output_released(self, now: int) -> None:
        """Record that buffering has ended."""
        if self._is_blocked:
            self._released_ns = now

    def is_confirmed(self, event: SuspendDelayed, limit_ns: int, now: int, *, buffering: bool) -> bool:
        """Record the event, and return whether it confirms a network disk. `limit_ns`: --max-output-delay.

        A slow guest may suspend at that moment by chance, so the symptom must occur twice.
        """
        released, self._released_ns = self._released_ns, None
        self._is_blocked = event.state is SuspendState.PENDING and event.output_waiting
        if not buffering:  # it began with this checkpoint, and has already ended
            self.output_released(now)
        prompt_ns = max(PROMPT_SUSPEND_NS, limit_ns // PROMPT_SUSPEND_DIVISOR)
        if event.state is not SuspendState.SUSPENDED or released is None or now - released > prompt_ns:
            return False
        previous, self._symptom_ns = self._symptom_ns, now
        return previous is not None and now - previous < RECURRENCE_NS
