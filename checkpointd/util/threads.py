"""Threads for calls that may block: JobThread runs jobs in order, and Poller repeats a probe.

An exception goes to the receiver of the call's result. If there is none, it is logged as a bug. It never ends the
thread. A call that hangs is not repeated, and the process exits without waiting for it.
"""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Final, TypeVar

from checkpointd.util.errors import BUG_HINT

log = logging.getLogger(__name__)

Result = TypeVar("Result")

RETRY_INTERVAL: Final = 10.0  # s until a poll that has raised is repeated; each may log a traceback


class JobThread:
    """A thread that runs submitted jobs in order. It is created for the first job. Thread-safe."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._changed = threading.Condition()  # for the fields below
        self._jobs: deque[Callable[[], object]] = deque()
        self._thread: threading.Thread | None = None
        self._persistent = self._closed = False
        self.running = False  # the thread runs a job, or waits for the next submit()

    @property
    def is_current(self) -> bool:
        """Whether the caller is running on this thread."""
        return threading.current_thread() is self._thread

    def submit(self, job: Callable[[], object]) -> None:
        """Queue `job` to run after all earlier ones, starting the thread if necessary. The thread lasts until close().

        Raises RuntimeError after close(), or if no thread can be created. In the latter case the job stays queued, and
        runs before the next one.
        """
        with self._changed:
            if self._closed:
                raise RuntimeError(f"the thread {self._name} is closed")
            self._jobs.append(job)
            self._persistent = True
            self._changed.notify()
            if not self.running:
                self._create_thread()

    def call(self, job: Callable[[], Result], timeout: float | None = None) -> Result:
        """Submit `job`, and return its result or raise its exception. Raises TimeoutError after `timeout` s."""
        result: Future[Result] = Future()
        self.submit(partial(_guarded, lambda: result.set_result(job()), result.set_exception))
        return result.result(timeout)

    def start(self, job: Callable[[], object]) -> bool:
        """Run one `job` on a thread that then ends. Return False, without running it, if this object's thread is still
        running or cannot be created.
        """
        with self._changed:
            if self.running:
                return False
            try:
                self._create_thread()
            except RuntimeError as error:
                log.warning(
                    "Cannot start a thread for %s: %s. The task is deferred. If this recurs, check the host's memory "
                    "and task limit.",
                    self._name,
                    error,
                )
                return False
            self._jobs.append(job)
            return True

    def wait(self, timeout: float | None = None) -> None:
        """Wait for the end of the thread, for at most `timeout` s."""
        if self._thread is not None:
            self._thread.join(timeout)

    def close(self, timeout: float | None = None) -> None:
        """End the thread after the submitted jobs, and wait() for that. Idempotent."""
        with self._changed:
            self._persistent, self._closed = False, True
            self._changed.notify()
        self.wait(timeout)

    def _create_thread(self) -> None:
        thread = threading.Thread(target=self._run, name=self._name, daemon=True)
        thread.start()
        self._thread, self.running = thread, True

    def _run(self) -> None:
        while True:
            with self._changed:
                while self._persistent and not self._jobs:
                    self._changed.wait()
                if not self._jobs:
                    self.running = False
                    return
            _guarded(self._jobs.popleft())


class Poller:
    """A thread that calls `poll` repeatedly, from start() until stop().

    `poll` returns the seconds until its next call.
    """

    def __init__(
        self,
        name: str,
        poll: Callable[[], float],
        on_error: Callable[[BaseException], None] | None = None,
        *,
        finish: Callable[[], None] = lambda: None,
    ) -> None:
        """Prepare a thread called `name` that repeats `poll`. On that thread, `on_error` is called with each exception
        of `poll`, and `finish` is called after the last poll.
        """
        self._poll, self._on_error, self._finish = poll, on_error, finish
        self._due = threading.Event()
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        """Start the thread, which calls `poll` at once. Raises RuntimeError if no thread can be created."""
        self._thread.start()

    def wake(self) -> None:
        """Make the thread call `poll` as soon as possible.

        Any number of wake-ups during a poll cause one further poll. Thread-safe.
        """
        self._due.set()

    def stop(self, timeout: float = 0) -> None:
        """Stop polling after the current call, and wait at most `timeout` s for the end of the thread."""
        self._stopped = True
        self._due.set()
        if timeout and self._thread.is_alive():
            self._thread.join(timeout)

    def _run(self) -> None:
        while not self._stopped:
            delay = _guarded(self._poll, self._on_error)
            self._due.wait(RETRY_INTERVAL if delay is None else delay)
            self._due.clear()
        _guarded(self._finish, self._on_error)


def _guarded(call: Callable[[], Result], on_error: Callable[[BaseException], None] | None = None) -> Result | None:
    """Return the result of `call`. If it raises, pass the exception to `on_error` or else log it, and return None."""
    try:
        return call()
    except BaseException as error:
        if on_error:
            on_error(error)
        else:
            log.exception(
                "The background task %s failed with an internal error. The daemon keeps running. %s",
                threading.current_thread().name,
                BUG_HINT,
            )
        return None
