"""Confines an internal error to one guest (docs/design/secondary.md, "Internal errors").

The guest's driver is disconnected at once, and never runs again. A Quarantine takes its place until a new driver is
built from the stored record, as after a restart of the daemon. Unlike a restart, that keeps a replica which may be the
only copy of the guest.
"""

from __future__ import annotations

import time
from dataclasses import replace
from enum import Enum, auto
from typing import TYPE_CHECKING, Final

from checkpointd.daemon.status import ReplicaStatus
from checkpointd.ha.ownership import Ownership
from checkpointd.secondary.guest.driver import GuestDriver
from checkpointd.secondary.machine import SecondaryState, problems, recovery
from checkpointd.util.domain_info import identity_of
from checkpointd.util.problem import Problem
from checkpointd.util.threads import JobThread
from checkpointd.wire import messages
from checkpointd.wire.frames import Header
from checkpointd.wire.server import Peer, ReplicationServer

if TYPE_CHECKING:
    from checkpointd.ha.store import OwnershipStore

# ns until a new driver is built. The first delay covers several heartbeats, and a failover may be waiting for it. It
# doubles with each further error, because each attempt may cost a full sync.
FIRST_DELAY_NS: Final = 1_000_000_000
LAST_DELAY_NS: Final = 30_000_000_000
RESET_DELAY_NS: Final = 300_000_000_000  # without an error, after which the next one counts as unrelated


class Backoff:
    """The delay before a quarantined guest's driver is restarted. It doubles if the internal error repeats."""

    def __init__(self) -> None:
        self.due_ns = 0
        self._delay_ns = 0

    def on_error(self, now_ns: int) -> None:
        repeated = self._delay_ns and now_ns - self.due_ns < RESET_DELAY_NS
        self._delay_ns = min(2 * self._delay_ns, LAST_DELAY_NS) if repeated else FIRST_DELAY_NS
        self.due_ns = now_ns + self._delay_ns


class _Phase(Enum):
    STOPPING = auto()  # the failed driver's jobs may still be running
    STOPPED = auto()  # its replica, volumes and secondary VM are open
    CLOSED = auto()


class Quarantine:
    """Replaces a guest's driver after an internal error, and owns that driver's replica, volumes and threads. Runs on
    the server thread, and never acks, fences or promotes.
    """

    def __init__(
        self, uuid: str, driver: GuestDriver | None, cause: Problem, server: ReplicationServer, records: OwnershipStore
    ) -> None:
        """Take over the failed `driver`, which must be disconnected already. It is None if the guest had no driver."""
        self.uuid = uuid
        self.cause = cause
        self.since = time.time()
        self.name = driver.name if driver else ""
        self.may_have_replica = driver is not None  # once False, no replica of the failed driver is ever promoted
        self._driver = driver
        self._server = server
        self._records = records
        self._phase = _Phase.STOPPING if driver else _Phase.CLOSED
        self._intact_epoch: int | None = None  # from STOPPED on
        self._background = JobThread(f"quarantine-{uuid[:8]}")

    @property
    def reason(self) -> Problem:
        return problems.quarantined(self.cause, may_have_replica=self.may_have_replica)

    @property
    def ram_pages(self) -> int:
        """The number of pages that the failed driver's replica takes."""
        session = self._driver.session if self._driver and self._phase is not _Phase.CLOSED else None
        return session[1].info.ram_pages if session else 0

    def build_status(self) -> ReplicaStatus:
        """Return the status of the quarantined guest, for publication."""
        reason = self.reason
        return ReplicaStatus(
            uuid=self.uuid,
            domain=self.name or None,
            state=SecondaryState.QUARANTINED,
            since=self.since,
            reason=reason,
            not_ready=reason,
            alarm=self.cause,
            term=self._driver.machine.term if self._driver else 0,
            host_dir=str(self._records.host_dir.absolute()),
        )

    def add_measurements(self, status: ReplicaStatus, age_ns: int) -> ReplicaStatus:
        """Return `status` with the size of the failed driver's replica, if that is still in memory. Without the size,
        the check for free memory would count the replica twice, as used and as reserved.
        """
        driver = self._driver
        return replace(status, replica_bytes=driver.worker.nbytes) if driver and self.ram_pages else status

    def unpublished_problem(self) -> Problem | None:
        """Return why the guest could not fail over now, which is the reason for its quarantine."""
        return self.reason

    # ------------------------------------------------------------ the primary

    def owns(self, peer: Peer, header: Header) -> bool:
        """Return whether a message belongs to the failed driver's last session."""
        hello = self._last_hello(peer)
        return hello is not None and (hello.session, hello.term) == (header.session, header.term)

    def on_control(self, peer: Peer, message: messages.Message) -> None:
        """Handle a control message of the failed driver's last session. A heartbeat cancels a fence, and gets REFUSED
        if the primary may safely continue without this host. Other messages are ignored. Raises StateError.
        """
        driver, hello = self._driver, self._last_hello(peer)
        if driver and hello and isinstance(message, messages.Heartbeat) and not driver.machine.peer.host_reported_lost:
            driver.on_heartbeat_in_quarantine()
            self._report_no_replica(peer, hello)

    def on_hello(self, peer: Peer, hello: messages.Hello) -> None:
        """Answer a HELLO with REFUSED, if its primary may safely continue without this host. While the failed driver
        may have a replica, a HELLO for any other domain is ignored. Call this only if the guest does not run on this
        host. Raises StateError.
        """
        last = self._last_hello(peer)
        if not self.may_have_replica or (last and identity_of(last.info) == identity_of(hello.info)):
            self._report_no_replica(peer, hello)

    def _last_hello(self, peer: Peer) -> messages.Hello | None:
        session = self._driver.session if self._driver else None
        return session[1] if session and session[0].key == peer.key else None

    def _report_no_replica(self, peer: Peer, hello: messages.Hello) -> None:
        """Discard the replica and send REFUSED, unless a failover may have begun. This lets a reachable primary
        continue. Otherwise its output would stay blocked, and it might fence this host.
        """
        if failed := self._driver and self._driver.machine:
            busy = self._phase is _Phase.STOPPING and recovery.may_be_failing_over(failed)
            if busy or hello.term < failed.term:
                return
        if recovery.may_report_no_replica(self._records.load(self.uuid), peer.key.decode(), hello):
            self.may_have_replica = False
            refused = messages.Refused(hello.session, hello.term, "internal-error", self.cause.message)
            self._server.send(peer, refused, session=hello.session, term=hello.term)

    # ------------------------------------------------------------ the failed driver

    def advance(self) -> bool:
        """Start the next background step: stop the failed driver, and then close its replica unless a new driver may
        take that over. Return whether no step is running or left. Call this at each tick.
        """
        if self._background.running:
            return False
        if self._phase is _Phase.STOPPING:
            self._background.start(self._stop)
        elif self._phase is _Phase.STOPPED and not self.may_have_replica:
            self._background.start(self._close)
        else:
            return True
        return False

    def driver_with_replica(self, record: Ownership) -> GuestDriver | None:
        """Return the failed driver if its replica is still valid under `record`, so that the next driver can take it
        over. Otherwise return None, and the next advance() closes the replica. Call this once advance() returns True.
        """
        driver = self._driver if self.may_have_replica else None
        if driver and driver.session:
            _, hello = driver.session
            if recovery.is_replica_current(driver.machine, record, hello, self._intact_epoch):
                return driver
        self.may_have_replica = False
        return None

    def evict(self, *, replica: bool) -> bool:
        """Return whether the quarantined guest's volumes are closed, as an eviction requires. With `replica`, also give
        up the replica of the failed driver once that driver has stopped, so that advance() closes it.
        """
        if replica and self._phase is _Phase.STOPPED:
            self.may_have_replica = False
        return self._phase is _Phase.CLOSED

    def close(self) -> None:
        """Free everything, at the exit of the process. Blocks."""
        self.may_have_replica = False
        while not self.advance():
            self._background.wait()

    def _stop(self) -> None:
        assert self._driver is not None, "otherwise the phase is CLOSED"
        try:
            self._intact_epoch = self._driver.stop()
        finally:
            if self._intact_epoch is None:
                self.may_have_replica = False
            self._phase = _Phase.STOPPED

    def _close(self) -> None:
        assert self._driver is not None, "otherwise the phase is CLOSED"
        try:
            self._driver.worker.close()
        finally:
            self._driver.worker.buffer.release_all()
            self._phase = _Phase.CLOSED
