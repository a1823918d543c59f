"""The final records of an epoch enter xl's pipe atomically, even if the writer is killed."""

from __future__ import annotations

import os
import random
import select
import signal
import time
from collections.abc import Callable
from contextlib import suppress

import pytest

from checkpointd.hypervisor.xen.restore.receiver import PIPE_SIZE, enlarge, write_atomically
from checkpointd.util.errors import HypervisorError
from tests.support.processes import until

SIZE = PIPE_SIZE - 5  # bytes: all pages of the pipe, and the last one not full
KILLS = 60
AFTER = 0.005  # s; maximum delay from the start of a write to the kill; a write takes less than 1 ms


def in_pieces(sink: int, data: bytes) -> None:
    """A deliberately non-atomic write, which the test must detect."""
    for at in range(0, len(data), 1 << 16):
        os.write(sink, data[at : at + (1 << 16)])
        time.sleep(0)


def left_by_a_killed_writer(write: Callable[[int, bytes], None], after: float) -> int:
    """Kill a writer during its second write, as soon as data arrives or after `after` seconds. Return the total bytes
    received.
    """
    source, sink = os.pipe()
    turns, turn = os.pipe()
    enlarge(sink)
    writer = os.fork()
    if not writer:
        with suppress(BaseException):
            data = bytes(SIZE)
            while os.read(turns, 1):
                write(sink, data)
        os._exit(1)
    os.close(sink)
    come = 0
    os.write(turn, b"1")
    while come < SIZE:
        come += len(os.read(source, SIZE))
    os.write(turn, b"2")
    deadline = time.perf_counter() + after
    poll = select.poll()
    poll.register(source, select.POLLIN)
    while time.perf_counter() < deadline and not poll.poll(0):
        pass
    os.kill(writer, signal.SIGKILL)
    os.waitpid(writer, 0)
    while some := os.read(source, SIZE):
        come += len(some)
    for end in (source, turns, turn):
        os.close(end)
    return come


def test_killed_writer_leaves_no_partial_write() -> None:
    dice = random.Random(5)
    came = {left_by_a_killed_writer(write_atomically, dice.uniform(0, AFTER)) for _ in range(KILLS)}
    assert came <= {SIZE, 2 * SIZE}


def test_killed_non_atomic_writer_leaves_partial_write() -> None:
    """On a busy machine, most kills come before or after the write."""
    until(lambda: SIZE < left_by_a_killed_writer(in_pieces, AFTER) < 2 * SIZE, "a kill during the write")


def test_oversized_write_writes_nothing() -> None:
    source, sink = os.pipe()
    os.set_blocking(source, False)
    with pytest.raises(HypervisorError, match=r"65537 bytes.*a pipe holds 65536"):
        write_atomically(sink, bytes(65537))
    with pytest.raises(BlockingIOError):
        os.read(source, 1)
    os.close(source)
    with pytest.raises(BrokenPipeError):
        write_atomically(sink, b"no reader")
    os.close(sink)


def test_write_without_kernel_memory_writes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    source, sink = os.pipe()
    os.set_blocking(source, False)
    write = os.write
    monkeypatch.setattr(os, "write", lambda to, data: write(to, data[:4096]))
    with pytest.raises(HypervisorError, match="no memory"):
        write_atomically(sink, bytes(8192))
    with pytest.raises(BlockingIOError):
        os.read(source, 1)
    os.close(source)
    os.close(sink)
