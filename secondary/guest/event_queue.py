"""The secondary's event queue, and its sources: the jobs of each guest, and the control thread's commands.

Other threads reach the server thread only through this queue. That thread handles one event, message or tick at a time.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Generic

from checkpointd.ha.term import TermRecord
from checkpointd.secondary.guest.record_writer import RecordWriter
from checkpointd.util.jobs import Event_contra, JobQueue, job_thread
from checkpointd.wire.server import ReplicationServer


class EventQueue(Generic[Event_contra]):
    """The server thread's queue, for the events of one recipient: a guest's driver, or the service."""

    def __init__(self, server: ReplicationServer, handle: Callable[[Event_contra | Exception], None]) -> None:
        self._server = server
        self._handle = handle
        self._watched: set[int] = set()
        self._connected = True

    def put(self, event: Event_contra | Exception) -> None:
        """See EventSink. The only method for other threads."""
        self._server.post(partial(self._deliver, event))

    def watch(self, fd: int, event: Event_contra) -> None:
        """Deliver `event` whenever `fd` is readable, and rarely when it is not."""
        if self._connected:
            self._server.watch(fd, partial(self._deliver, event))
            self._watched.add(fd)

    def unwatch(self, fd: int) -> None:
        if fd in self._watched:
            self._watched.remove(fd)
            self._server.unwatch(fd)

    def disconnect(self) -> None:
        """Deliver no more events to this recipient, not even those that are queued."""
        self._connected = False
        for fd in list(self._watched):
            self.unwatch(fd)

    def _deliver(self, event: Event_contra | Exception) -> None:
        if self._connected:
            self._handle(event)


class GuestJobs(Generic[Event_contra]):
    """The threads of one guest. The events of all their jobs go to `events`."""

    def __init__(self, uuid: str, records: RecordWriter, events: EventQueue[Event_contra]) -> None:
        self.events = events
        self.replica = JobQueue(job_thread(f"replica-{uuid[:8]}"), events)  # admits, commits, starts the guest
        self.disks = JobQueue(job_thread(f"disks-{uuid[:8]}"), events)  # syncs and verifies the volumes
        self.fencer = JobQueue(job_thread(f"fencer-{uuid[:8]}"), events)  # probes and fences
        self.record = JobQueue(records.thread(uuid), events)  # writes the ownership record


@dataclass(frozen=True, slots=True)
class Command:
    """An event for whose `reply` the control thread waits. SecondaryService documents the requests behind them."""

    guest: str  # its UUID
    reply: Future[Any] = field(default_factory=Future, kw_only=True)


@dataclass(frozen=True, slots=True)
class ForceFailover(Command):
    pass


@dataclass(frozen=True, slots=True)
class Evict(Command):
    """The reply is whether the volumes are closed."""

    reason: str
    replica: bool


@dataclass(frozen=True, slots=True)
class Claim(Command):
    term: int


@dataclass(frozen=True, slots=True)
class Promote(Command):
    record: TermRecord


@dataclass(frozen=True, slots=True)
class CancelPromotion(Command):
    pass


@dataclass(frozen=True, slots=True)
class ReloadRecord(Command):
    """Pass the stored record to the guest's driver."""

    drops_replica: bool  # the record has no other effect, so a guest without a replica needs no driver


@dataclass(frozen=True, slots=True)
class AwaitJobs(Command):
    """Reply once the guest's present jobs are done."""


@dataclass(frozen=True, slots=True)
class Quiesce(Command):
    token: str
    timeout_ns: int


@dataclass(frozen=True, slots=True)
class RenewQuiesce(Command):
    token: str


@dataclass(frozen=True, slots=True)
class Unquiesce(Command):
    token: str
