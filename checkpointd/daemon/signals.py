"""Handles the signals that ask a process to end, or come from its terminal. Only the main thread may use this."""

from __future__ import annotations

import logging
import signal
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

log = logging.getLogger(__name__)


@contextmanager
def handled(*numbers: signal.Signals, by: Callable[[int, object], None]) -> Iterator[None]:
    """Let `by` handle these signals until the context ends. Under nohup SIGHUP stays ignored."""
    under_nohup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    ours = [number for number in numbers if not (under_nohup and number == signal.SIGHUP)]
    before = {number: signal.signal(number, by) for number in ours}
    try:
        yield
    finally:
        for number, old in before.items():
            signal.signal(number, old)


@contextmanager
def shutdown_on_signal(end: Callable[[], None], consequence: str) -> Iterator[None]:
    """Until the context ends, call `end` at SIGTERM and SIGINT, and log the signal and its `consequence`.

    SIGHUP ends nothing. It comes from a terminal that closes, or from somebody who means "reload", and neither wants a
    guest to lose its protection.
    """

    def act(number: signal.Signals) -> None:
        if number == signal.SIGHUP:
            log.warning("SIGHUP changes nothing: to apply changed options, restart this process; to end it, SIGTERM")
        else:
            log.info("asked to end by %s: %s", number.name, consequence)
            end()

    def handler(number: int, frame: object) -> None:
        """Call act() on a new thread, because `end` and the log may take a lock that the main thread holds."""
        threading.Thread(target=act, args=(signal.Signals(number),), name="signal", daemon=True).start()

    with handled(signal.SIGTERM, signal.SIGINT, signal.SIGHUP, by=handler):
        yield


@contextmanager
def exit_on_signal() -> Iterator[None]:
    """Until the context ends, let the first SIGTERM or SIGHUP raise SystemExit, so that a command removes what it has
    half made and lets its guest go. A second signal does not interrupt that: a terminal that closes sends two.
    """
    ending = False

    def end(number: int, frame: object) -> None:
        nonlocal ending
        if not ending:
            ending = True
            raise SystemExit(128 + number)

    with handled(signal.SIGTERM, signal.SIGHUP, by=end):
        yield
