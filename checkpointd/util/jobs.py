"""A worker thread that runs jobs in order and passes each result to the server thread."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

Result = TypeVar("Result")


class JobThread:
    """Runs blocking work, because the server thread serves all primaries and must not wait.

    An exception in a job is re-raised on the server thread, and quarantines the guest. Later jobs are skipped,
    because they may depend on the failed one: a commit would complete a torn image.
    """

    def __init__(self, name: str, post: Callable[[Callable[[], None]], None]) -> None:
        """`post` schedules a call on the server thread."""
        self._post = post
        self._thread = ThreadPoolExecutor(1, name)
        self._closed = False
        self._failed = False

    def submit(self, work: Callable[[], Result], then: Callable[[Result], None]) -> None:
        """Run `work` after all earlier jobs, then call `then` with its result on the server thread."""

        def run() -> None:
            if self._failed:
                return
            try:
                result = work()
            except Exception as error:  # noqa: BLE001 - re-raised on the server thread
                self._fail(error)
            else:
                self._post(lambda: None if self._closed else then(result))

        self._thread.submit(run)

    def close(self, last: Callable[[], None] | None = None) -> None:
        """Wait for all jobs, run `last`, and end the thread. Results are dropped. Raises what `last` raises."""
        self._closed = True
        try:
            if last is not None:
                self._thread.submit(last).result()
        finally:
            self._thread.shutdown(wait=True)

    def _fail(self, error: Exception) -> None:
        def fail() -> None:
            raise error

        self._failed = True
        self._post(fail)


def ignore_result(_: object) -> None:
    """The `then` of a job without a result."""
