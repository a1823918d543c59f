"""Runs calls that may hang in a separate thread, so that a blocked file system or program cannot stall replication."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

log = logging.getLogger(__name__)


class BackgroundCall:
    """Runs one call at a time in a daemon thread. A call that hangs is never repeated and does not delay process
    exit.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._thread: threading.Thread | None = None

    @property
    def running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def start(self, call: Callable[[], object]) -> bool:
        """Start `call` in a new thread. Return False if the previous call is still running or no thread can be created.

        An exception from the call is logged.
        """
        if self.running:
            return False
        thread = threading.Thread(target=self._run, args=(call,), name=self._name, daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            log.warning(
                "Cannot start a thread for %s: %s. The task is deferred. If this recurs, check the host's memory and "
                "task limit.",
                self._name,
                error,
            )
            return False
        self._thread = thread
        return True

    def wait(self, timeout: float | None = None) -> None:
        """Wait for the running call, for at most `timeout` seconds."""
        if self._thread is not None:
            self._thread.join(timeout)

    def _run(self, call: Callable[[], object]) -> None:
        try:
            call()
        except Exception:  # a bug, which must not terminate the daemon
            log.exception(
                "The background task %s failed with an internal error. The daemon keeps running. Report this as a "
                "bug, with the output of `checkpointd diagnose`.",
                self._name,
            )
