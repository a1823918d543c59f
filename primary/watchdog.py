"""Ends the process of a stuck engine, so that the guest's host lets the guest run on (invariant 5)."""

from __future__ import annotations

import logging
import os
import threading
from typing import TYPE_CHECKING, Final

from checkpointd.daemon.background import BackgroundCall
from checkpointd.util.errors import EngineStalledError

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger(__name__)

LOOK: Final = 0.5  # s; between two looks at the progress
LAST_WORDS: Final = 0.2  # s; the log's thread and the report have so long to say why the process ends


class Watchdog:
    """Ends the process once `progress` has returned the same value for more than `limit` seconds. A stuck call of the
    hypervisor cannot be interrupted, but the death of the process makes the host resume the guest with its output shut.

    Time is counted in looks at `progress`, and not by the clock: while this whole host stood still, so did this thread,
    and the engine is not stuck.
    """

    def __init__(
        self,
        limit: Callable[[], float],
        progress: Callable[[], object],
        end: Callable[[int], object] = os._exit,
        look: float = LOOK,
        last_words: Callable[[], None] = lambda: None,
    ) -> None:
        """`limit` is called at each look, because it depends on what the engine does. `last_words` writes a report
        before the process ends. It has LAST_WORDS seconds, on a thread of its own, so that a disk that hangs does not
        hold the guest any longer.
        """
        self._limit = limit
        self._progress = progress
        self._end = end
        self._look = look
        self._last_words = last_words
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="watchdog", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        if self._thread.ident is not None:
            self._thread.join()

    def _run(self) -> None:
        seen, looks = self._progress(), 0
        while not self._stopped.wait(self._look):
            now = self._progress()
            looks = looks + 1 if now == seen else 0
            seen = now
            if looks * self._look > self._limit():
                log.critical("no progress for %.0f s: ending, so that the guest is not held", looks * self._look)
                BackgroundCall("last-words").start(self._last_words)
                self._stopped.wait(LAST_WORDS)
                self._end(EngineStalledError.exit_code)
