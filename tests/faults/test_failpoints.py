"""Failpoints: `stop` halts a process exactly at the failpoint, and rules trigger on the specified hits."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest

from checkpointd.util import failpoints
from checkpointd.util.errors import UsageError
from tests.support.harness.processes import wait_stopped

HITS = 30
# A worker thread hits the failpoint and then writes a byte. The main thread would receive process-directed signals.
PROGRAM = f"""
import os, threading
from checkpointd.util import failpoints

def work():
    for _ in range({HITS}):
        failpoints.point("here")
        os.write(1, b"x")

thread = threading.Thread(target=work)
thread.start()
thread.join()
"""


@pytest.fixture
def stopping() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM],
        stdout=subprocess.PIPE,
        env={**os.environ, "CHECKPOINTD_FAULTS": "here=stop+again"},
    ) as process:
        assert process.stdout is not None
        os.set_blocking(process.stdout.fileno(), False)
        yield process
        process.kill()


def test_stop_action_halts_the_calling_thread_immediately(stopping: subprocess.Popen[bytes]) -> None:
    for passed in range(HITS):
        assert wait_stopped(stopping.pid)
        # Consume the status, or the next wait would report this stop again.
        os.waitid(os.P_PID, stopping.pid, os.WSTOPPED)
        assert stopping.stdout is not None
        assert (stopping.stdout.read() or b"") == (b"x" if passed else b"")
        stopping.send_signal(signal.SIGCONT)
    assert stopping.wait(60) == 0


@pytest.fixture
def arm() -> Iterator[Callable[[str], None]]:
    yield failpoints.arm
    failpoints.arm("")


def triggered(*names: str) -> list[int]:
    """Hit the failpoints in order, and return the indexes at which a rule raises."""
    found = []
    for number, name in enumerate(names):
        try:
            failpoints.point(name)
        except failpoints.InjectedFault:
            found.append(number)
    return found


@pytest.mark.parametrize(
    ("spec", "at"),
    [
        ("b=fail", [1]),
        ("b@2=fail", [2]),
        ("b@2=fail+again", [2, 4, 6, 8]),
        ("a@2>b=fail", [4]),
        ("a@2>b@2=fail", [6]),
        ("a@2>a=fail", [5]),
        ("a>b>a=fail", [3]),
        ("a@2>b=fail+again", [4, 6, 8]),
        ("a@2>b=fail,b=fail", [1, 4]),
        ("a@9>b=fail", []),
    ],
)
def test_rule_counts_hits_from_the_start_or_after_another_failpoint(
    arm: Callable[[str], None], spec: str, at: list[int]
) -> None:
    arm(spec)
    assert triggered(*"abbababab") == at


@pytest.mark.parametrize(
    "spec", ["b", "b=", "=fail", "b@=fail", "b@x=fail", ">b=fail", "a>=fail", "a>>b=fail", "b=burn"]
)
def test_malformed_rule_is_rejected(spec: str) -> None:
    with pytest.raises(UsageError):
        failpoints.parse(spec)
