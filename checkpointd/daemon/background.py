"""Makes calls that may hang, each on a thread of its own: a file system or a program that does not answer must not hold
up the protection of a guest.
"""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger(__name__)


class BackgroundCall:
    """Makes one call at a time, each on a thread of its own.

    A call that hangs is never repeated: start() does nothing while one is under way. wait() leaves it alone after its
    timeout, and the end of the process does not wait for it at all.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._thread: threading.Thread | None = None

    @property
    def running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def start(self, call: Callable[[], object]) -> bool:
        """Begin `call` on a new thread. Return whether it has begun: it does not while an earlier one is under way, nor
        if the system has no thread left.

        An exception that the call raises is logged.
        """
        if self.running:
            return False
        thread = threading.Thread(target=self._run, args=(call,), name=self._name, daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            log.warning("%s: put off: %s", self._name, error)
            return False
        self._thread = thread
        return True

    def wait(self, timeout: float | None = None) -> None:
        """Wait until no call is under way, `timeout` seconds at most."""
        if self._thread is not None:
            self._thread.join(timeout)

    def _run(self, call: Callable[[], object]) -> None:
        try:
            call()
        except Exception:  # a mistake of ours, and no reason to end what else runs here
            log.exception("%s", self._name)
