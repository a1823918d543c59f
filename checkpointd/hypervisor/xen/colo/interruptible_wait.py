"""The waits of a rollback. Each has a timeout, and another thread can interrupt them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from checkpointd.util.errors import HypervisorError

FIRST_POLL = 0.0002  # s; xenstored and the backends usually respond within this time
LAST_POLL = 0.02  # s; the interval doubles up to this, so that polling leaves dom0's CPU to them


class Waiter:
    """Polls for the conditions of a rollback, with a timeout. One thread waits, and any thread may call interrupt()."""

    def __init__(self, domid: int, timeout: float) -> None:
        """Set the `timeout` of each wait, in seconds. `domid` is only for error messages."""
        self._domid = domid
        self._timeout = timeout
        self._interrupted = threading.Event()

    def interrupt(self) -> None:
        """Make the current wait and all later ones fail."""
        self._interrupted.set()

    def check(self) -> None:
        """Raise HypervisorError if interrupt() was called to abort the rollback."""
        if self._interrupted.is_set():
            raise HypervisorError(f"The rollback of domain {self._domid} was interrupted. The domain stays paused.")

    def until(self, condition: Callable[[], object], failure: str) -> None:
        """Poll until `condition` returns a true value. Raises HypervisorError at the timeout or after interrupt().
        `failure` is the cause for the timeout's message, such as "xenstored did not reconnect".
        """
        deadline, interval = time.monotonic() + self._timeout, FIRST_POLL
        while True:
            self.check()
            late = time.monotonic() >= deadline  # before the poll, so that a stalled thread polls once more
            if condition():
                return
            if late:
                raise HypervisorError(
                    f"The rollback of domain {self._domid} failed: {failure} within {self._timeout:g} s. If this "
                    "recurs, check the load of dom0, `dmesg` and `xl dmesg`."
                )
            self._interrupted.wait(interval)
            interval = min(2 * interval, LAST_POLL)
