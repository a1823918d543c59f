"""A signal ends a process once its unfinished work is undone. A daemon logs the signal, and outlives its terminal."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from checkpointd.daemon.signals import exit_on_signal, shutdown_on_signal
from tests.support.processes import TIMEOUT, until


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_second_signal_does_not_break_the_undoing_off(number: signal.Signals) -> None:
    undone = []
    ours = signal.signal(number, signal.SIG_DFL)  # of nohup, under which tests may run: SIGHUP is ignored there
    before = signal.getsignal(number)

    def break_off() -> None:
        with exit_on_signal():
            try:
                signal.raise_signal(number)
            finally:
                signal.raise_signal(signal.SIGTERM)
                undone.append("all of it")

    try:
        with pytest.raises(SystemExit) as ended:
            break_off()
        assert signal.getsignal(number) is before
    finally:
        signal.signal(number, ours)
    assert ended.value.code == 128 + number
    assert undone


@contextmanager
def signals_by_default(*numbers: signal.Signals) -> Iterator[None]:
    """Undo what nohup does to the tests, until the context ends."""
    before = {number: signal.signal(number, signal.SIG_DFL) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def logged(caplog: pytest.LogCaptureFixture, text: str) -> bool:
    return any(text in record.getMessage() for record in caplog.records)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_daemon_says_who_ends_it_and_what_follows(number: signal.Signals, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "checkpointd")
    ended = threading.Event()
    with signals_by_default(number), shutdown_on_signal(ended.set, "the guest goes on unprotected"):
        signal.raise_signal(number)
        assert ended.wait(TIMEOUT)
    assert logged(caplog, f"asked to end by {number.name}: the guest goes on unprotected")


def test_a_daemon_outlives_its_terminal(caplog: pytest.LogCaptureFixture) -> None:
    """SIGHUP ends no daemon. An operator who meant "reload" reads in the log what to do."""
    ended = threading.Event()
    with signals_by_default(signal.SIGHUP), shutdown_on_signal(ended.set, ""):
        signal.raise_signal(signal.SIGHUP)
        until(lambda: logged(caplog, "SIGHUP changes nothing: to apply changed options, restart"), "the log's line")
        assert not ended.is_set()
