"""Prefetcher queues a few frames at a time for the replica thread, and none that was discarded."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.secondary.guest.receiver import PREFETCH_DEPTH, FramePrefetched, Prefetcher


class Jobs:
    """A job queue that the test steps."""

    def __init__(self) -> None:
        self.waiting: list[Callable[[], FramePrefetched]] = []

    def submit(self, job: Callable[..., FramePrefetched], *args: object) -> None:
        self.waiting.append(partial(job, *args))

    def one(self) -> None:
        self.waiting.pop(0)().prefetcher.on_prefetched()


class Bench:
    def __init__(self) -> None:
        self.jobs = Jobs()
        self.worked: list[tuple[int, Any]] = []
        self.frames: deque[tuple[int, Any]] = deque()
        assembler = Mock(next_to_prefetch=lambda: self.frames.popleft() if self.frames else None)
        worker = Mock(prefetch=lambda session, epoch, content: self.worked.append((epoch, content)))
        self.prefetch = Prefetcher(1, assembler, worker, Mock(submit=self.jobs.submit))

    def arrives(self, epoch: int, content: bytes) -> None:
        self.frames.append((epoch, content))
        self.prefetch.fill()


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_prefetch_is_bounded_and_ordered(bench: Bench) -> None:
    frames = [(7, bytes([number])) for number in range(2 * PREFETCH_DEPTH)]
    for number, frame in enumerate(frames, 1):
        bench.arrives(*frame)
        assert len(bench.jobs.waiting) == min(number, PREFETCH_DEPTH)
    for left in range(len(frames) - 1, -1, -1):
        bench.jobs.one()
        assert len(bench.jobs.waiting) == min(left, PREFETCH_DEPTH)
    assert bench.worked == frames


def test_prefetch_skips_discarded_frames(bench: Bench) -> None:
    """However long the thread is busy, only the queued frames stay in memory."""
    for epoch in range(100):
        bench.arrives(epoch, bytes(1))
        bench.frames.clear()
    assert len(bench.jobs.waiting) == PREFETCH_DEPTH
    bench.arrives(100, b"new")
    for _ in range(PREFETCH_DEPTH + 1):
        bench.jobs.one()
    assert bench.worked == [*((epoch, bytes(1)) for epoch in range(PREFETCH_DEPTH)), (100, b"new")]
    assert bench.jobs.waiting == []
