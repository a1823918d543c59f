"""The secondary's event queue, and the threads whose jobs put a guest's events into it.

Other threads reach the server thread only through this queue. That thread handles one event, message or tick at a time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Generic

from checkpointd.secondary.guest.record_writer import RecordWriter
from checkpointd.util.jobs import Event_contra, JobQueue
from checkpointd.util.threads import JobThread
from checkpointd.wire.server import ReplicationServer


class EventQueue(Generic[Event_contra]):
    """Delivers events on the server thread to one recipient, such as a guest's driver."""

    def __init__(self, server: ReplicationServer, handle: Callable[[Event_contra | Exception], None]) -> None:
        self._server = server
        self._handle = handle
        self._watched: set[int] = set()
        self._connected = True
        self._queued: deque[Event_contra | Exception] = deque()

    @property
    def is_empty(self) -> bool:
        """Whether every event that was passed to put() has been delivered."""
        return not self._queued

    def put(self, event: Event_contra | Exception) -> None:
        """Queue an event, or a job's exception, for the recipient. This is the only method for other threads."""
        self._queued.append(event)
        self._server.post(self._deliver_next)

    def watch(self, fd: int, event: Event_contra) -> None:
        """Deliver `event` when `fd` is readable. Spurious deliveries are possible."""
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

    def _deliver_next(self) -> None:
        self._deliver(self._queued.popleft())

    def _deliver(self, event: Event_contra | Exception) -> None:
        if self._connected:
            self._handle(event)


class GuestJobs(Generic[Event_contra]):
    """The job queues of one guest, each with its own thread. The results of all their jobs go to `events`."""

    def __init__(self, uuid: str, records: RecordWriter, events: EventQueue[Event_contra]) -> None:
        self.events = events
        self.replica = JobQueue(JobThread(f"replica-{uuid[:8]}"), events)  # admits, commits, starts the guest
        self.disks = JobQueue(JobThread(f"disks-{uuid[:8]}"), events)  # syncs and verifies the volumes
        self.fencer = JobQueue(JobThread(f"fencer-{uuid[:8]}"), events)  # probes and fences
        self.record = JobQueue(records.thread(uuid), events)  # writes the ownership record
