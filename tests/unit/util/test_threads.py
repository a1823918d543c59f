"""The order of jobs, the rule for exceptions, and calls that hang."""

from __future__ import annotations

import subprocess
import sys
import threading
import weakref
from collections.abc import Iterator
from functools import partial
from queue import Queue
from unittest.mock import Mock

import pytest

from checkpointd.util.threads import JobThread, Poller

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
    call = JobThread("disk")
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
    call = JobThread("disk")
    assert call.start(lambda: 1 // 0)
    call.wait()
    assert "ZeroDivisionError" in caplog.text
    disk.answers.set()
    assert call.start(disk.read)
    call.wait()


def test_start_without_threads_returns_false(disk: Disk, monkeypatch: pytest.MonkeyPatch) -> None:
    call = JobThread("disk")
    with monkeypatch.context() as full:
        full.setattr(threading.Thread, "start", Mock(side_effect=RuntimeError("can't start new thread")))
        assert not call.start(disk.read)
    assert not call.running
    disk.answers.set()
    assert call.start(disk.read)
    call.wait()


def test_close_completes_the_jobs_in_order_and_refuses_more(disk: Disk) -> None:
    thread, done = JobThread("disk"), list[int]()
    assert thread.start(disk.read)
    for number in range(3):
        thread.submit(partial(done.append, number))
    thread.close(0)
    assert not done
    disk.answers.set()
    thread.close()
    assert done == [0, 1, 2]
    with pytest.raises(RuntimeError, match="closed"):
        thread.submit(disk.read)


def test_exception_goes_to_the_caller_and_keeps_the_thread(caplog: pytest.LogCaptureFixture) -> None:
    thread = JobThread("disk")
    first = thread.call(threading.current_thread)
    with pytest.raises(SystemExit):
        thread.call(sys.exit, PATIENCE)
    assert thread.call(threading.current_thread) is first
    assert (thread.call(lambda: thread.is_current), thread.is_current) == (True, False)
    thread.close()
    assert not caplog.text


def test_idle_thread_does_not_keep_the_data_of_its_last_job() -> None:
    thread, data, freed = JobThread("disk"), Disk(), threading.Event()
    weakref.finalize(data, freed.set)
    thread.submit(partial(id, data))
    del data
    assert freed.wait(PATIENCE)
    thread.close()


def test_poller_reports_an_exception_and_continues() -> None:
    errors, finish = Queue[BaseException](), Mock()
    poller = Poller("disk", lambda: 1 / 0, errors.put, finish=finish)
    poller.start()
    for _ in range(2):
        assert isinstance(errors.get(timeout=PATIENCE), ZeroDivisionError)
        poller.wake()
    poller.stop(PATIENCE)
    finish.assert_called_once()


def test_hung_calls_do_not_delay_the_exit() -> None:
    program = """
from threading import Event
from checkpointd.util.threads import JobThread, Poller
JobThread("started").start(Event().wait)
JobThread("submitted").submit(Event().wait)
Poller("polled", Event().wait).start()
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=PATIENCE)
