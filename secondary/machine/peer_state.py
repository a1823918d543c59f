"""The secondary's view of the primary: whether its engine and its host are reachable. Pure."""

from __future__ import annotations

from enum import Enum, auto


class CompetingEngine(Enum):
    """The progress of the test of whether the session's engine is alive. The test starts when a competitor, the engine
    of another domain with the same UUID, sends HELLO. The competitor gets the session only if the session's engine is
    dead.
    """

    HELLO_RECEIVED = auto()  # earlier messages of the session's engine may still be unread
    WAITING = auto()  # a tick has passed, so all earlier messages have been read
    REJECTED = auto()  # the session's engine has sent a message after that tick


class PeerState:
    def __init__(self) -> None:
        self.competitor = CompetingEngine.HELLO_RECEIVED
        self.engine_reported_lost = False  # by the supervisor on the primary's host
        # The engine has reported its guest's host lost. Its messages are ignored until the next session.
        self.host_reported_lost = False
        self.unreachable_ns = 0  # at the last tick; 0: within the peer timeout, or a message has arrived since
        self.last_contact_ns = 0  # as of the last tick

    @property
    def reachable(self) -> bool:
        """Whether the session's engine is alive and its heartbeats arrive."""
        return not (self.unreachable_ns or self.host_reported_lost or self.engine_reported_lost)

    def tick(self, now_ns: int, unreachable_ns: int) -> None:
        if self.competitor is CompetingEngine.HELLO_RECEIVED:
            self.competitor = CompetingEngine.WAITING
        self.unreachable_ns = unreachable_ns
        self.last_contact_ns = now_ns - unreachable_ns

    def on_message(self) -> None:
        """Mark the primary as no longer timed out, after a message from the session's engine or its supervisor. If
        another engine is waiting to take the session over, this message rejects it.
        """
        self.unreachable_ns = 0
        if self.competitor is CompetingEngine.WAITING:
            self.competitor = CompetingEngine.REJECTED

    def on_new_session(self) -> None:
        self.unreachable_ns = 0
        self.engine_reported_lost = self.host_reported_lost = False
