"""A thread that does one job after another and hands each result to the acceptor's thread."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

Result = TypeVar("Result")


class JobThread:
    """Does slow work on a thread of its own, because the acceptor's thread serves all primaries and must not wait.

    An exception of a job ends the daemon: it is raised again on the acceptor's thread.
    """

    def __init__(self, name: str, post: Callable[[Callable[[], None]], None]) -> None:
        """`name`: the thread's. `post` takes a function, which the acceptor's thread then calls."""
        self._post = post
        self._thread = ThreadPoolExecutor(1, name)

    def do(self, work: Callable[[], Result], then: Callable[[Result], None]) -> None:
        """Call `work` on the thread of these jobs, after all earlier ones. Then have the acceptor's thread call `then`
        with its result.
        """

        def run() -> None:
            try:
                result = work()
            except Exception as error:  # noqa: BLE001 - the thread's boundary: handed on, never lost
                self._fail(error)
            else:
                self._post(lambda: then(result))

        self._thread.submit(run)

    def close(self, last: Callable[[], None] | None = None) -> None:
        """Wait for all jobs, do `last` as the final one, and end the thread. Raises what `last` raises."""
        try:
            if last is not None:
                self._thread.submit(last).result()
        finally:
            self._thread.shutdown(wait=True)

    def _fail(self, error: Exception) -> None:
        def fail() -> None:
            raise error

        self._post(fail)


def ignore_result(_: object) -> None:
    """Do nothing: the `then` of a job whose result nobody needs."""
