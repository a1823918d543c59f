"""The stale-replica rule: no automatic failover if the guest on the primary's host (the old guest) has run for longer
than --engine-restart-timeout beyond the replica, and its output is not known to have been blocked meanwhile. Pure.
"""

from __future__ import annotations

from enum import Enum, auto

from checkpointd.daemon.states import SecondaryState
from checkpointd.ha.standby.arbiter import Standby

# ns; once the primary has been unreachable for this long, a failover needs an operator. Fencing may have failed because
# of a network partition while the guest kept running. A failover after the repair would lose all of that time.
MAX_UNREACHABLE_NS = 600_000_000_000


class OldGuestStatus(Enum):
    """Whether the guest still runs on the primary's host while its engine is lost."""

    UNKNOWN = auto()
    RUNNING = auto()  # as reported by the supervisor, or assumed because the host is up
    STALLED = auto()


class OldGuest:
    """Tracks how long the guest on the primary's host has been stalled, and how far it has run beyond the replica."""

    def __init__(self, engine_restart_ns: int) -> None:
        self.status = OldGuestStatus.UNKNOWN
        self._restart_ns = engine_restart_ns
        self._lost_ns = 0  # when an engine was last lost
        self._ran_until_ns = 0  # the guest is known to have run until then
        self._outdated_ns: int | None = None  # when the replica's engine was lost or replaced; None: it was not
        self._blocked_until_ns: int | None = None  # no output was released from the replica's epoch until then

    def ahead_ns(self, standby: Standby, since_ns: int = 0) -> int:
        """Return for how long the primary's guest is known or assumed to have run after the replica's epoch, and after
        the time `since_ns`. Returns 0 if that is within --engine-restart-timeout.
        """
        known_ns = 0 if self._outdated_ns is None else self._ran_until_ns - max(self._outdated_ns, since_ns)
        # A constant, so that all retries raise the same alarm.
        assumed_ns = MAX_UNREACHABLE_NS if standby.unreachable_ns > MAX_UNREACHABLE_NS else 0
        ahead_ns = max(known_ns, assumed_ns)
        return ahead_ns if ahead_ns > self._restart_ns else 0

    def stale_ns(self, standby: Standby) -> int:
        """Return the part of ahead_ns() in which the guest may have replied to clients. 0: a failover is allowed."""
        return self.ahead_ns(standby, self._blocked_until_ns or 0)

    def restart_timed_out(self, now_ns: int) -> bool:
        """Return whether the primary's guest has not been known to run for --engine-restart-timeout, so that the wait
        for a new engine ends. Always False while the guest counts as running.
        """
        return self.status is not OldGuestStatus.RUNNING and now_ns - self._ran_until_ns >= self._restart_ns

    def tick(self, now_ns: int, standby: Standby) -> None:
        if standby.unreachable_ns and self.status is OldGuestStatus.RUNNING:
            self.status = OldGuestStatus.UNKNOWN
        if not standby.unreachable_ns and not _is_engine_lost(standby):
            self._ran_until_ns = now_ns
            # After a long gap, an engine proves nothing: the guest may have had another secondary meanwhile.
            is_continuous = now_ns - (self._blocked_until_ns or 0) <= self._restart_ns
            self._on_contact(now_ns, is_blocked=standby.lossless and is_continuous)

    def on_engine_reported_lost(self, now_ns: int, standby: Standby, *, running: bool, is_open: bool) -> None:
        """Record the supervisor's report that the engine is lost. `is_open`: the guest's output may be passing."""
        if not _is_engine_lost(standby):
            self.on_engine_detached(now_ns)
        if running:
            self._ran_until_ns = now_ns
        self._on_contact(now_ns, is_blocked=standby.lossless and not is_open)
        self.status = OldGuestStatus.RUNNING if running else OldGuestStatus.STALLED

    def on_engine_detached(self, now_ns: int) -> None:
        """Record that the primary's guest has lost its engine but still exists. This starts --engine-restart-timeout,
        and the replica counts as outdated.
        """
        self.on_engine_lost(now_ns)
        self._ran_until_ns = now_ns

    def on_engine_lost(self, now_ns: int) -> None:
        """Record that the primary's engine is lost. Its guest may run on, so the replica counts as outdated."""
        self._lost_ns = now_ns
        self._outdate(now_ns)

    def on_other_engine_attached(self, now_ns: int, standby: Standby) -> None:
        """Record that a probe has found a new engine on the primary's host. The guest then counts as having run beyond
        the replica from the last contact until `now_ns`, which can make the replica too stale for a failover.
        """
        self._ran_until_ns = now_ns
        self._outdate(standby.last_contact_ns)

    def on_session_started(self, standby: Standby) -> None:
        if standby.epoch is not None:
            self._outdate(standby.last_contact_ns)

    def on_engine_alive(self, *, sent_replica: bool) -> None:
        """Record that an engine has sent a message. If the replica is from that engine (`sent_replica`), it counts as
        current again, unless the guest has run on for longer than --engine-restart-timeout.
        """
        self.status = OldGuestStatus.UNKNOWN
        outdated_ns = self._outdated_ns
        if sent_replica and outdated_ns is not None and self._ran_until_ns - outdated_ns <= self._restart_ns:
            self._outdated_ns = None

    def on_commit(self, standby: Standby) -> None:
        """Record an epoch's commit, so the replica is no longer behind the guest, unless its engine is lost."""
        # In the states after `engine-lost`, the loss shows only in that no message has arrived since.
        lost = _is_engine_lost(standby) or self._lost_ns > standby.last_contact_ns
        self._outdated_ns = self._lost_ns if lost else None
        self._blocked_until_ns = standby.last_contact_ns if standby.lossless else None

    def assume_running(self, neighbours_ns: int, standby: Standby) -> None:
        """Assume that the primary's guest has kept running, because another guest's engine on its host was reachable at
        `neighbours_ns`. It then does not time out as stalled, and an outdated replica falls further behind it.
        """
        self.status = OldGuestStatus.RUNNING
        self._ran_until_ns = max(self._ran_until_ns, neighbours_ns)
        if self._outdated_ns is not None:  # the guest may have run since the last contact, not only since a probe
            self._outdated_ns = min(self._outdated_ns, standby.last_contact_ns)

    def _on_contact(self, now_ns: int, *, is_blocked: bool) -> None:
        """Record whether the output is known to be still blocked. If not, it is unknown until the next commit."""
        self._blocked_until_ns = now_ns if is_blocked and self._blocked_until_ns is not None else None

    def _outdate(self, since_ns: int) -> None:
        if self._outdated_ns is None:
            self._outdated_ns = since_ns


def _is_engine_lost(standby: Standby) -> bool:
    return standby.engine_reported_lost or standby.state is SecondaryState.ENGINE_LOST
