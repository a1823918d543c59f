"""Handles termination signals. Only the main thread may use this module."""

from __future__ import annotations

import logging
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from checkpointd.util.errors import Terminated

log = logging.getLogger(__name__)


@contextmanager
def handled(*numbers: signal.Signals, by: Callable[[int, object], None]) -> Iterator[None]:
    """Let `by` handle these signals for the duration of the context. Under nohup SIGHUP stays ignored."""
    under_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    ours = [number for number in numbers if not (under_nohup and number == signal.SIGHUP)]
    before = {number: signal.signal(number, by) for number in ours}
    try:
        yield
    finally:
        for number, old in before.items():
            signal.signal(number, old)


@contextmanager
def shutdown_on_signal(
    end: Callable[[], None], consequence: str, reload: Callable[[], None] | None = None
) -> Iterator[None]:
    """Within the context, call `end` on SIGTERM and SIGINT, and log the signal with the text `consequence`.

    SIGHUP calls `reload`, if given. It never calls `end`, because closing a terminal must not end any protection.
    """

    def act(number: signal.Signals) -> None:
        if number == signal.SIGHUP and reload:
            reload()
        elif number == signal.SIGHUP:
            log.warning("SIGHUP is ignored. Restart this process to apply changed options, or send SIGTERM to stop it.")
        else:
            log.info("Received %s, shutting down: %s", number.name, consequence)
            end()

    def handler(number: int, frame: object) -> None:
        """Call act() on a new thread, because `end` and the log may take a lock that the main thread holds."""
        threading.Thread(target=act, args=(signal.Signals(number),), name="signal", daemon=True).start()

    with handled(signal.SIGTERM, signal.SIGINT, signal.SIGHUP, by=handler):
        yield


@contextmanager
def exit_on_signal() -> Iterator[None]:
    """Raise Terminated on the first SIGTERM or SIGHUP, so that a command removes its partial output and resumes its
    guest. Further signals do not interrupt that cleanup; a closing terminal sends two.
    """
    ending = False

    def end(number: int, frame: object) -> None:
        nonlocal ending
        if not ending:
            ending = True
            raise Terminated(128 + number)

    with handled(signal.SIGTERM, signal.SIGHUP, by=end):
        yield
