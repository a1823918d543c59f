"""Kills a stuck engine, so that its guest is resumed (invariant 5)."""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable
from typing import Final

from checkpointd.util.threads import JobThread

log = logging.getLogger(__name__)

POLL_INTERVAL: Final = 0.5  # s
EXIT_GRACE: Final = 0.2  # s; time for the log thread and the crash report before the process exits


class Watchdog:
    """Exits the process once `progress` has returned the same value for more than `limit` seconds. A stuck hypervisor
    call cannot be interrupted, but after the exit the guest is resumed with its output blocked.

    Time is counted in polls, not by the clock: a stall of the whole host also stalls this thread, and must not count.
    """

    def __init__(
        self,
        limit: Callable[[], float],
        progress: Callable[[], object],
        end: Callable[[int], object] = os._exit,
        poll_interval: float = POLL_INTERVAL,
        write_report: Callable[[], None] = lambda: None,
    ) -> None:
        """Prepare to call `end` once `progress` returns one value for more than `limit()` seconds, which may vary.

        `write_report` writes the crash report. It runs on a separate thread for at most EXIT_GRACE seconds, so that a
        hanging disk cannot keep the guest suspended.
        """
        self._limit = limit
        self._progress = progress
        self._end = end
        self._poll_interval = poll_interval
        self._write_report = write_report
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="watchdog", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        if self._thread.ident is not None:
            self._thread.join()

    def _run(self) -> None:
        previous, polls = self._progress(), 0
        while not self._stopped.wait(self._poll_interval):
            current = self._progress()
            polls = polls + 1 if current == previous else 0
            previous = current
            if (idle := polls * self._poll_interval) > self._limit():
                log.critical(
                    "The engine has made no progress for %.0f s. Exiting, so that the guest is resumed. Check the "
                    "host's load and storage, and restart `checkpointd primary`.",
                    idle,
                )
                JobThread("crash-report").start(self._write_report)
                self._stopped.wait(EXIT_GRACE)
                self._end(1)  # an exit code after which systemd restarts the primary
