"""Repeats a query in a dedicated thread, so that a source that hangs delays no other."""

from __future__ import annotations

import threading
from collections.abc import Callable


class Poller:
    """Calls `poll`, which returns the seconds until its next call, from start() until stop(). An exception ends the
    thread, and is passed to `on_fatal`.
    """

    def __init__(self, name: str, poll: Callable[[], float], on_fatal: Callable[[BaseException], None]) -> None:
        self._poll = poll
        self._on_fatal = on_fatal
        self._due = threading.Event()
        self._stopped = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def wake(self) -> None:
        """Have a call begin as soon as possible. Several wake-ups during one call cause one more. Thread-safe."""
        self._due.set()

    def stop(self) -> None:
        """Begin no further call. Does not wait for the current one, which may hang."""
        self._stopped = True
        self._due.set()

    def _run(self) -> None:
        try:
            while not self._stopped:
                self._due.wait(self._poll())
                self._due.clear()
        except Exception as error:  # noqa: BLE001 - the thread's boundary, which forwards every error
            self._on_fatal(error)
