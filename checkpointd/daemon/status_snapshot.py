"""The immutable state that a driver publishes for other threads (docs/design/testing.md, "Published state").

A driver executes all instructions of an event, and then replaces its snapshot by one assignment. `status`, the
readiness check and each scrape read one snapshot, so none of them shows a part of a transition.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final, Generic, Protocol, Self, TypeVar

from checkpointd.daemon.states import INACTIVE_STATES, GuestState, PrimaryState
from checkpointd.daemon.status import GuestStatus
from checkpointd.util.problem import Problem

Status = TypeVar("Status", bound=GuestStatus)

NOT_EXPECTED: Final = INACTIVE_STATES | {PrimaryState.STOPPING}  # the guest is not expected to be protected
OVERDUE_NS: Final = 1_000_000_000  # an older snapshot suggests a hang: a driver publishes several times a second
HUNG_NS: Final = 3_000_000_000  # a snapshot expires at this age plus --peer-timeout, which slow hosts raise
HUNG: Final = Problem(
    "daemon-unresponsive",
    "The daemon's main loop hangs, or waits for a guest that does not suspend.",
    "If this lasts, see its log.",
)


class StatusSource(Protocol[Status]):
    """The interface through which a reader of a status snapshot gets current values from the driver that published it.
    Thread-safe and non-blocking.
    """

    def add_measurements(self, status: Status, age_ns: int) -> Status:
        """Return a copy of `status`, which was published `age_ns` ago, with up-to-date durations and statistics."""

    def unpublished_problem(self) -> Problem | None:
        """Return why the guest is not protected, or None, from the driver's live state and not from its last snapshot.
        The result may therefore come from the middle of a transition.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class StatusSnapshot(Generic[Status]):
    """The status of one guest, as its driver has published it between two events."""

    status: Status
    alarms: int  # raised since this process started
    peer_connected: bool
    protection_since: float  # see protection_since()
    published_ns: int  # by the driver's clock
    peer_timeout_ns: int
    source: StatusSource[Status]

    @property
    def expires_ns(self) -> int:
        """The time on the driver's clock after which the driver counts as hung, unless it has published again."""
        return self.published_ns + self.peer_timeout_ns + HUNG_NS

    def read(self, now_ns: int, alarms: int) -> Self:
        """Return a copy of this snapshot with its durations and statistics updated to `now_ns`.

        A snapshot older than OVERDUE_NS suggests that its driver hangs, which must not hide a problem. The copy then
        also gets the driver's current problem, and `alarms`, the current count of alarms.
        """
        age_ns = now_ns - self.published_ns
        status = replace(
            self.source.add_measurements(self.status, age_ns),
            peer_connected=self.peer_connected,
            state_age_ns=max(0, round((time.time() - self.status.since) * 1e9)),
        )
        if age_ns < OVERDUE_NS:
            return replace(self, status=status)
        is_hung = now_ns > self.expires_ns
        not_ready = self.source.unpublished_problem() or status.not_ready or (HUNG if is_hung else None)
        status = replace(status, not_ready=not_ready, peer_connected=self.peer_connected and not is_hung)
        return replace(self, status=status, alarms=alarms, peer_connected=status.peer_connected)


def is_protected(status: GuestStatus) -> bool | None:
    """Return whether a guest is protected by its replication state. None: that is not expected, because the role has
    no part in it, or the guest is mirrored by choice.
    """
    if status.state in NOT_EXPECTED or status.replication_state is status.chosen_level is GuestState.MIRRORED:
        return None
    return status.replication_state is GuestState.PROTECTED


def protection_since(previous: StatusSnapshot[Status] | None, status: Status) -> float:
    """Return the Unix time at which the guest last became protected, unprotected or not in need of protection, judged
    by its replication state. `status` is about to be published, and `previous` is the snapshot before it.
    """
    if previous and is_protected(previous.status) is is_protected(status):
        return previous.protection_since
    return (
        time.time() if previous and previous.status.state is status.state else status.since
    )  # `standby` has two levels


class ProtectionTimer:
    """Tracks since when a guest has been protected or unprotected, for the metrics. Thread-safe.

    If the protection changes together with the replication state, the time of that transition is used. Otherwise, as
    when evidence expires or a driver hangs, the time is that of the first scrape that finds the change.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = threading.Lock()
        self._protected: bool | None = None
        self._since = 0.0
        self._replication_since: float | None = None  # the last snapshot's protection_since

    def observe(self, snapshot: StatusSnapshot[Status]) -> tuple[bool | None, float]:
        """Return whether the guest is protected, and since which Unix time. The first value is None if no protection is
        expected in the guest's state.
        """
        status, replicating = snapshot.status, is_protected(snapshot.status)
        protected = False if status.state not in NOT_EXPECTED and status.fault else replicating
        with self._lock:
            is_explained = protected is replicating and snapshot.protection_since != self._replication_since
            # A further fault does not restart the time without protection.
            if protected is not self._protected or (protected and is_explained):
                self._since = snapshot.protection_since if is_explained else self._clock()
            self._protected, self._replication_since = protected, snapshot.protection_since
            return protected, self._since


def aged(duration_ns: int | None, age_ns: int) -> int | None:
    """Return `duration_ns` + `age_ns`, which updates a duration that was published `age_ns` ago. None stays None."""
    return None if duration_ns is None else duration_ns + age_ns
