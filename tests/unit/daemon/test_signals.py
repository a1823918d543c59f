"""A command cleans up before a signal terminates it. A daemon logs the signal, and ignores SIGHUP."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from checkpointd.daemon.signals import exit_on_signal, shutdown_on_signal
from tests.support.harness.processes import TIMEOUT, until


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_second_signal_does_not_interrupt_cleanup(number: signal.Signals) -> None:
    undone = []
    ours = signal.signal(number, signal.SIG_DFL)  # the tests may run under nohup, which ignores SIGHUP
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
    """Restore the default handlers, which nohup may have changed, for the duration of the context."""
    before = {number: signal.signal(number, signal.SIG_DFL) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def logged(caplog: pytest.LogCaptureFixture, text: str) -> bool:
    return any(text in record.getMessage() for record in caplog.records)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_shutdown_signal_is_logged_with_its_consequence(
    number: signal.Signals, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "checkpointd")
    ended = threading.Event()
    with signals_by_default(number), shutdown_on_signal(ended.set, "the guest continues unprotected"):
        signal.raise_signal(number)
        assert ended.wait(TIMEOUT)
    assert logged(caplog, f"Received {number.name}, shutting down: the guest continues unprotected")


def test_sighup_is_ignored_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    ended = threading.Event()
    with signals_by_default(signal.SIGHUP), shutdown_on_signal(ended.set, ""):
        signal.raise_signal(signal.SIGHUP)
        until(lambda: logged(caplog, "SIGHUP is ignored. Restart this process"), "the log's line")
        assert not ended.is_set()
