"""BackgroundCall runs one call at a time, and never blocks its caller."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from checkpointd.daemon.background import BackgroundCall

PATIENCE = 60.0  # s


class Disk:
    """A disk whose reads block until the test releases them."""

    def __init__(self) -> None:
        self.calls = 0
        self.answers = threading.Event()

    def read(self) -> None:
        self.calls += 1
        assert self.answers.wait(PATIENCE)


@pytest.fixture
def disk() -> Iterator[Disk]:
    disk = Disk()
    yield disk
    disk.answers.set()


def test_start_while_call_hangs_is_refused_without_blocking(disk: Disk) -> None:
    call = BackgroundCall("disk")
    assert call.start(disk.read)
    assert not call.start(disk.read)
    call.wait(0.01)
    assert call.running
    disk.answers.set()
    call.wait()
    assert call.start(disk.read)
    call.wait()
    assert disk.calls == 2


def test_exception_in_call_is_logged_and_next_call_runs(disk: Disk, caplog: pytest.LogCaptureFixture) -> None:
    call = BackgroundCall("disk")
    assert call.start(lambda: 1 // 0)
    call.wait()
    assert "ZeroDivisionError" in caplog.text
    disk.answers.set()
    assert call.start(disk.read)
    call.wait()


def test_start_without_threads_returns_false(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    call = BackgroundCall("disk")
    with monkeypatch.context() as full:
        full.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
        assert not call.start(disk.read)
    assert not call.running
    disk.answers.set()
    assert call.start(disk.read)
    call.wait()
