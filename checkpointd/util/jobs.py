"""Runs blocking work for an event loop. A job returns the event that reports its result."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Generic, ParamSpec, Protocol, TypeVar

from checkpointd.util.threads import JobThread

Event_contra = TypeVar("Event_contra", contravariant=True)
Result = TypeVar("Result")
Arguments = ParamSpec("Arguments")


class EventSink(Protocol[Event_contra]):
    """The queue of an event loop."""

    def put(self, event: Event_contra | Exception, /) -> None:
        """Queue an event, or an exception for the loop to raise. Thread-safe."""


class JobQueue(Generic[Event_contra]):
    """Runs jobs in order on a JobThread, and queues the events that they return.

    If a job raises, its exception is queued instead. All later jobs are then skipped, because they may depend on it.
    """

    def __init__(self, thread: JobThread, events: EventSink[Event_contra]) -> None:
        self._thread = thread
        self._events = events
        self._failed = False
        self._queued: deque[Callable[[], Event_contra | None]] = deque()  # the first one may be running

    @property
    def is_idle(self) -> bool:
        """Whether all jobs are done, and their events are queued."""
        return not self._queued

    def submit(
        self, job: Callable[Arguments, Event_contra | None], /, *args: Arguments.args, **kwargs: Arguments.kwargs
    ) -> None:
        """Run `job` on the thread after all earlier jobs, and queue the event that it returns, unless that is None."""
        self._queued.append(partial(job, *args, **kwargs))
        self._thread.submit(self._run_next)

    def run_inline(self, job: Callable[[], Result]) -> Result | None:
        """Run `job` on the calling thread, and return its event instead of queuing it. No other job may be running.

        If `job` raises, its exception is queued and None is returned. After any failed job, `job` is skipped (None).
        """
        try:
            return None if self._failed else job()
        except Exception as error:  # noqa: BLE001 - raised by the event loop
            self._failed = True
            self._events.put(error)
            return None

    def put_when_done(self, event: Event_contra) -> None:
        """Queue `event` behind the events of all earlier jobs."""
        self.submit(lambda: event)

    def wait(self) -> None:
        """Block until all jobs are done."""
        self._thread.call(lambda: None)

    def close(self, last: Callable[[], None] | None = None, *, timeout: float | None = None) -> None:
        """Wait for all jobs, run `last`, and end the thread. Raises what `last` raises.

        Without `last`, the jobs are abandoned after `timeout` s.
        """
        try:
            if last is not None:
                self._thread.call(last)
        finally:
            self._thread.close(timeout)

    def _run_next(self) -> None:
        try:
            if (event := self.run_inline(self._queued[0])) is not None:
                self._events.put(event)
        finally:
            self._queued.popleft()
