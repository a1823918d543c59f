"""What a standby knows of the guest on its old host, of the guest's engine, and of that host. Pure."""

from __future__ import annotations

from enum import Enum, auto

from checkpointd.secondary.machine.states import MAX_UNREACHABLE_NS


class EngineStatus(Enum):
    """Whether the session's engine is lost while its host may live, and who says so."""

    PRESENT = auto()  # nobody says that it is lost
    # A probe of the host has shown it, or engines of other guests there are heard and this one is not. Only in
    # State.ENGINE_LOST.
    SEEN_LOST = auto()
    TOLD_LOST = auto()  # the watcher on the host says so


class OldGuestStatus(Enum):
    """Whether the guest runs while its engine is lost. The watcher says so, or it follows from other guests' engines on
    the host that are heard.
    """

    UNKNOWN = auto()
    GOES_ON = auto()  # it runs, or may run, since its host lives
    STANDS_STILL = auto()


class CompetingEngine(Enum):
    """How far the standby has tested whether the session's engine lives, because the engine of another domain wants the
    session. That one gets it only if the session's engine is dead.
    """

    ASKS = auto()  # the other engine has said HELLO. Earlier words of the session's engine may still be unread
    WAITS = auto()  # a tick has passed since, so all earlier words are read
    OUTLIVED = auto()  # the session's engine has spoken after that tick: it lives


class PeerState:
    """What one Standby has heard and seen of the guest on its old host.

    It answers three questions: is the guest's engine gone, has the guest stood still for too long, and how far may it
    be ahead of the replica?
    """

    def __init__(self, engine_restart_ns: int) -> None:
        self.engine = EngineStatus.PRESENT
        self.guest = OldGuestStatus.UNKNOWN
        self.rival = CompetingEngine.ASKS
        # The engine has said that its guest's host is lost, so its words are no sign of life. Session.last_word() sets
        # it, and the next session clears it.
        self.deaf = False
        self.silent_ns = 0  # for how long the primary was silent at the last tick. 0: it was heard then, or since
        self.heard_ns = 0  # when the primary was heard last, as of the last tick
        self._restart_ns = engine_restart_ns
        self._lost_ns = 0  # when an engine was lost for the last time
        self._went_on_ns = 0  # until when the guest is known to have gone on
        # Since when the replica is outdated, because the engine that sent it was lost or another one followed. None: it
        # is not outdated.
        self._outdated_ns: int | None = None

    # ------------------------------------------------------------ the three questions

    @property
    def engine_gone(self) -> bool:
        return self.engine is not EngineStatus.PRESENT

    def stood_still(self, now_ns: int) -> bool:
        """Return whether the guest has stood still for so long that a new engine is not waited for any more. For a
        guest that goes on, a new engine is waited for without limit: to fence its host would end what works.
        """
        return self.guest is not OldGuestStatus.GOES_ON and now_ns - self._went_on_ns >= self._restart_ns

    @property
    def ahead_ns(self) -> int:
        """For how long, at least, the guest has gone on after the replica's epoch, or may have gone on unheard. 0: for
        so short a time that the replica may be started without an operator's word.
        """
        known_ns = 0 if self._outdated_ns is None else self._went_on_ns - self._outdated_ns
        unheard_ns = (
            MAX_UNREACHABLE_NS if self.silent_ns > MAX_UNREACHABLE_NS else 0
        )  # constant: one alarm for all retries
        ahead_ns = max(known_ns, unheard_ns)
        return ahead_ns if ahead_ns > self._restart_ns else 0

    @property
    def speaks(self) -> bool:
        """Whether the session's engine is heard."""
        return not (self.silent_ns or self.deaf or self.engine is EngineStatus.TOLD_LOST)

    # ------------------------------------------------------------ what is heard and seen

    def tick(self, now_ns: int, silent_ns: int) -> None:
        if self.rival is CompetingEngine.ASKS:
            self.rival = CompetingEngine.WAITS
        self.silent_ns = silent_ns
        self.heard_ns = now_ns - silent_ns
        if silent_ns and self.guest is OldGuestStatus.GOES_ON:
            self.guest = OldGuestStatus.UNKNOWN
        if not silent_ns and not self.engine_gone:
            self._went_on_ns = now_ns

    def speak(self) -> None:
        """Note that the session's engine or its watcher has said something."""
        self.silent_ns = 0
        if self.rival is CompetingEngine.WAITS:
            self.rival = CompetingEngine.OUTLIVED

    def engine_lost(self, now_ns: int, *, released: bool) -> None:
        """Note that the engine is lost, as the watcher says. `released`: the guest runs there, and is served."""
        if not self.engine_gone:
            self.seen_alone(now_ns)
        if released:
            self._went_on_ns = now_ns
        self.engine = EngineStatus.TOLD_LOST
        self.guest = OldGuestStatus.GOES_ON if released else OldGuestStatus.STANDS_STILL

    def seen_alone(self, now_ns: int) -> None:
        """Note that the guest lives, and that no engine is attached to it."""
        self.lose_engine(now_ns)
        self._went_on_ns = now_ns

    def has_another_engine(self, now_ns: int) -> None:
        """Note that a probe has found another engine at the guest. With that one the guest has gone on since the
        session's engine was heard last.
        """
        self._went_on_ns = now_ns
        self._outdate(self.heard_ns)

    def may_go_on(self, others_ns: int) -> None:
        """Assume that the guest goes on, because engines of other guests on its host are heard. `others_ns`: when they
        spoke last.
        """
        self.guest = OldGuestStatus.GOES_ON
        self._went_on_ns = max(self._went_on_ns, others_ns)
        if self._outdated_ns is not None:  # the guest may have gone on since its engine spoke, not only since a probe
            self._outdated_ns = min(self._outdated_ns, self.heard_ns)

    def is_back(self) -> None:
        """Forget that the engine was lost: it speaks again, or another one has begun."""
        self.engine = EngineStatus.PRESENT
        self.guest = OldGuestStatus.UNKNOWN

    def catch_up(self) -> None:
        """Take the replica for up to date again, because the engine that sent it lives after all. It stays outdated if
        the guest has gone on for long without that engine.
        """
        if self._outdated_ns is not None and self._went_on_ns - self._outdated_ns <= self._restart_ns:
            self._outdated_ns = None

    def is_replicated(self) -> None:
        """Note that an epoch of the session's engine is committed. The replica is up to date then, unless that engine
        is lost.
        """
        # In states after ENGINE_LOST `engine` does not tell that it is lost. That nobody has spoken since does.
        lost = self.engine_gone or self._lost_ns > self.heard_ns
        self._outdated_ns = self._lost_ns if lost else None

    def is_followed(self) -> None:
        """Note that another engine begins, while the replica is of the engine before it."""
        self._outdate(self.heard_ns)

    def begin_session(self) -> None:
        """Forget what was known of the engine before, because a new session begins."""
        self.is_back()
        self.silent_ns = 0
        self.deaf = False

    def forget_look(self) -> None:
        """Forget that a probe has found the engine lost, because the standby leaves the state ENGINE_LOST."""
        if self.engine is EngineStatus.SEEN_LOST:
            self.engine = EngineStatus.PRESENT

    def lose_engine(self, now_ns: int) -> None:
        """Note that the engine is lost, and that the replica is outdated from now on."""
        if not self.engine_gone:
            self.engine = EngineStatus.SEEN_LOST
        self._lost_ns = now_ns
        self._outdate(now_ns)

    def _outdate(self, since_ns: int) -> None:
        """Note since when the replica is outdated, unless it has been for longer."""
        if self._outdated_ns is None:
            self._outdated_ns = since_ns
