"""The watchdog that exits a stuck engine."""

from __future__ import annotations

import queue
import threading

import pytest

from checkpointd.primary.watchdog import Watchdog

TIMEOUT = 30.0  # s


def test_watchdog_exits_without_progress() -> None:
    ended: queue.Queue[int] = queue.Queue()
    reported = threading.Event()
    watchdog = Watchdog(lambda: 0.01, lambda: 1, ended.put, poll_interval=0.001, write_report=reported.set)
    watchdog.start()
    assert ended.get(timeout=TIMEOUT) == 1
    assert reported.wait(TIMEOUT)
    watchdog.stop()


def test_watchdog_exits_even_if_report_thread_cannot_start(monkeypatch: pytest.MonkeyPatch) -> None:
    ended: queue.Queue[int] = queue.Queue()
    watchdog = Watchdog(lambda: 0.01, lambda: 1, ended.put, poll_interval=0.001)
    start = threading.Thread.start

    def only_the_watchdog(thread: threading.Thread) -> None:
        if thread.name != "watchdog":
            raise RuntimeError("can't start new thread")
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", only_the_watchdog)
    watchdog.start()
    assert ended.get(timeout=TIMEOUT) == 1
    watchdog.stop()


def test_watchdog_does_not_exit_during_progress() -> None:
    ended: queue.Queue[int] = queue.Queue()
    polls = iter(range(10**9))
    seen = threading.Event()

    def progress() -> int:
        poll = next(polls)
        if poll > 5:
            seen.set()
        return poll

    watchdog = Watchdog(lambda: 0.001, progress, ended.put, poll_interval=0.001)
    watchdog.start()
    assert seen.wait(TIMEOUT)
    watchdog.stop()
    assert ended.empty()
