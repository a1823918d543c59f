"""The thread that requests early checkpoints."""

from __future__ import annotations

import os
import queue
from collections.abc import Iterator

import pytest

from checkpointd.primary.machine.events import CheckpointRequested
from checkpointd.primary.machine.scheduler import Trigger
from checkpointd.primary.triggers import TriggerThread

SOON = 30.0  # s; it takes microseconds


@pytest.fixture
def waits() -> Iterator[int]:
    fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
    yield fd
    os.close(fd)


def test_each_signal_requests_one_checkpoint(waits: int) -> None:
    reported: queue.Queue[CheckpointRequested | OSError] = queue.Queue()
    os.eventfd_write(waits, 1)  # before the thread starts
    watch = TriggerThread({waits: Trigger.OUTPUT_WAITS}, reported.put)
    watch.start()
    for _ in range(3):
        assert reported.get(timeout=SOON) == CheckpointRequested(Trigger.OUTPUT_WAITS)
        os.eventfd_write(waits, 1)
    assert reported.get(timeout=SOON)
    watch.close()
    assert reported.empty()


def test_unreadable_fd_reports_error(waits: int) -> None:
    """Otherwise output would wait for the longest interval, without any indication of the cause."""
    reported: queue.Queue[CheckpointRequested | OSError] = queue.Queue()
    file = os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC)
    watch = TriggerThread({file: Trigger.OUTPUT_WAITS}, reported.put)
    watch.start()
    assert isinstance(reported.get(timeout=SOON), OSError)
    watch.close()
    os.close(file)


def test_close_before_start_succeeds(waits: int) -> None:
    TriggerThread({waits: Trigger.OUTPUT_WAITS}, print).close()


def test_event_names_its_trigger(waits: int) -> None:
    reported: queue.Queue[CheckpointRequested | OSError] = queue.Queue()
    disks = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
    watch = TriggerThread({waits: Trigger.OUTPUT_WAITS, disks: Trigger.DISKS_FULL}, reported.put)
    watch.start()
    for fd, why in (disks, Trigger.DISKS_FULL), (waits, Trigger.OUTPUT_WAITS):
        os.eventfd_write(fd, 1)
        assert reported.get(timeout=SOON) == CheckpointRequested(why)
    watch.close()
    os.close(disks)
