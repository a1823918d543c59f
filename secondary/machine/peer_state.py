"""The secondary's view of the primary: its engine, its host, and the guest that runs there (the old guest). Pure."""

from __future__ import annotations

from enum import Enum, auto

# ns; once the primary has been unreachable for this long, a failover needs an operator. Fencing may have failed because
# of a network partition while the guest kept running. A failover after the repair would lose all of that time.
MAX_UNREACHABLE_NS = 600_000_000_000


class EngineStatus(Enum):
    """Whether the session's engine is lost while its host may be up."""

    PRESENT = auto()
    DETECTED_LOST = auto()  # by a probe, or because only other guests' heartbeats arrive. Only in state ENGINE_LOST
    REPORTED_LOST = auto()  # by the supervisor on the primary's host


class OldGuestStatus(Enum):
    """Whether the old guest runs while its engine is lost."""

    UNKNOWN = auto()
    RUNNING = auto()  # as reported by the supervisor, or assumed because the host is up
    STALLED = auto()


class CompetingEngine(Enum):
    """Progress of the liveness test of the session's engine, after the engine of another domain has sent HELLO. The
    competitor gets the session only if the session's engine is dead.
    """

    HELLO_RECEIVED = auto()  # earlier messages of the session's engine may still be unread
    WAITING = auto()  # a tick has passed, so all earlier messages have been read
    REJECTED = auto()  # the session's engine has sent a message after that tick


class PeerState:
    """Tracks whether the engine is lost, how long the old guest has stalled, and how far it is ahead of the replica."""

    def __init__(self, engine_restart_ns: int) -> None:
        self.engine = EngineStatus.PRESENT
        self.guest = OldGuestStatus.UNKNOWN
        self.competitor = CompetingEngine.HELLO_RECEIVED
        # The engine has reported its guest's host lost. Its messages are ignored until the next session.
        self.host_reported_lost = False
        self.unreachable_ns = 0  # at the last tick; 0: within the peer timeout, or a message has arrived since
        self.last_contact_ns = 0  # as of the last tick
        self._restart_ns = engine_restart_ns
        self._lost_ns = 0  # when an engine was last lost
        self._ran_until_ns = 0  # the guest is known to have run until then
        self._outdated_ns: int | None = None  # when the replica's engine was lost or replaced; None: it was not

    @property
    def engine_lost(self) -> bool:
        return self.engine is not EngineStatus.PRESENT

    @property
    def reachable(self) -> bool:
        """Whether the session's engine is alive and its heartbeats arrive."""
        return not (self.unreachable_ns or self.host_reported_lost or self.engine is EngineStatus.REPORTED_LOST)

    @property
    def ahead_ns(self) -> int:
        """The minimum time that the guest has run, or may have run, after the replica's epoch. 0 if that is short
        enough for an automatic failover.
        """
        known_ns = 0 if self._outdated_ns is None else self._ran_until_ns - self._outdated_ns
        # A constant, so that all retries raise the same alarm.
        assumed_ns = MAX_UNREACHABLE_NS if self.unreachable_ns > MAX_UNREACHABLE_NS else 0
        ahead_ns = max(known_ns, assumed_ns)
        return ahead_ns if ahead_ns > self._restart_ns else 0

    def restart_timed_out(self, now_ns: int) -> bool:
        """Return whether the guest has stalled beyond --engine-restart-timeout. A running guest never times out."""
        return self.guest is not OldGuestStatus.RUNNING and now_ns - self._ran_until_ns >= self._restart_ns

    def tick(self, now_ns: int, unreachable_ns: int) -> None:
        if self.competitor is CompetingEngine.HELLO_RECEIVED:
            self.competitor = CompetingEngine.WAITING
        self.unreachable_ns = unreachable_ns
        self.last_contact_ns = now_ns - unreachable_ns
        if unreachable_ns and self.guest is OldGuestStatus.RUNNING:
            self.guest = OldGuestStatus.UNKNOWN
        if not unreachable_ns and not self.engine_lost:
            self._ran_until_ns = now_ns

    def on_message(self) -> None:
        """Record a message from the session's engine or its supervisor."""
        self.unreachable_ns = 0
        if self.competitor is CompetingEngine.WAITING:
            self.competitor = CompetingEngine.REJECTED

    def on_engine_reported_lost(self, now_ns: int, *, running: bool) -> None:
        """Record the supervisor's report. `running`: the guest runs with its output blocked."""
        if not self.engine_lost:
            self.on_engine_detached(now_ns)
        if running:
            self._ran_until_ns = now_ns
        self.engine = EngineStatus.REPORTED_LOST
        self.guest = OldGuestStatus.RUNNING if running else OldGuestStatus.STALLED

    def on_engine_detached(self, now_ns: int) -> None:
        """Record that the guest exists and has no engine."""
        self.on_engine_lost(now_ns)
        self._ran_until_ns = now_ns

    def on_engine_lost(self, now_ns: int) -> None:
        """Record the loss of the engine. The replica is outdated from now on."""
        if not self.engine_lost:
            self.engine = EngineStatus.DETECTED_LOST
        self._lost_ns = now_ns
        self._outdate(now_ns)

    def on_other_engine_attached(self, now_ns: int) -> None:
        """Record that a probe found another engine, under which the guest has run since the last contact."""
        self._ran_until_ns = now_ns
        self._outdate(self.last_contact_ns)

    def on_engine_replaced(self) -> None:
        """Record that a new engine starts a session while the replica is from its predecessor."""
        self._outdate(self.last_contact_ns)

    def on_engine_present(self) -> None:
        """Record that the engine is reachable again, or that a new one has started."""
        self.engine = EngineStatus.PRESENT
        self.guest = OldGuestStatus.UNKNOWN

    def on_new_session(self) -> None:
        self.on_engine_present()
        self.unreachable_ns = 0
        self.host_reported_lost = False

    def on_commit(self) -> None:
        """Record the commit of an epoch of the session. The replica is then current, unless the engine is lost."""
        # In the states after ENGINE_LOST, the loss shows only in that no message has arrived since.
        lost = self.engine_lost or self._lost_ns > self.last_contact_ns
        self._outdated_ns = self._lost_ns if lost else None

    def assume_running(self, neighbours_ns: int) -> None:
        """Assume that the guest runs, because another guest's engine on its host was reachable at `neighbours_ns`."""
        self.guest = OldGuestStatus.RUNNING
        self._ran_until_ns = max(self._ran_until_ns, neighbours_ns)
        if self._outdated_ns is not None:  # the guest may have run since the last contact, not only since a probe
            self._outdated_ns = min(self._outdated_ns, self.last_contact_ns)

    def revalidate_replica(self) -> None:
        """Mark the replica current because its engine is alive after all, unless the guest has run far ahead."""
        if self._outdated_ns is not None and self._ran_until_ns - self._outdated_ns <= self._restart_ns:
            self._outdated_ns = None

    def clear_detected_loss(self) -> None:
        if self.engine is EngineStatus.DETECTED_LOST:
            self.engine = EngineStatus.PRESENT

    def _outdate(self, since_ns: int) -> None:
        if self._outdated_ns is None:
            self._outdated_ns = since_ns
