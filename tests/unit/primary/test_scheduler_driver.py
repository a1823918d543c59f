"""The descriptors that request early checkpoints, and the CPU times."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from checkpointd.devices.block.io_stall import Stall
from checkpointd.primary.machine.events import CheckpointRequested, CpuTimeUsed, OutputWaiting
from checkpointd.primary.machine.scheduler import Trigger
from checkpointd.primary.scheduler_driver import SchedulerDriver
from checkpointd.util.clock import Clock
from checkpointd.util.event_queue import EventQueue
from checkpointd.util.wake import Wake

NOW, QUIET_NS = 1000, 30


@contextmanager
def started(run_dir: Path, output: int, disks: int) -> Iterator[tuple[EventQueue[object], Mock]]:
    """Yield the queue and the `report` callback of a driver that watches these descriptors."""
    scheduler, report = Mock(next_start=NOW + 1, spent_ns=0), Mock()
    domain = Mock(output=Mock(fileno=lambda: output, quiet_ns=lambda: QUIET_NS), disks=Mock(fileno=lambda: disks))
    with (
        closing(EventQueue[object]()) as events,
        closing(
            SchedulerDriver(Mock(scheduler=scheduler), report, domain, run_dir, events, Clock(lambda: NOW))
        ) as driver,
    ):
        driver.start()
        yield events, report


def test_each_signal_is_reported_once(tmp_path: Path) -> None:
    with (
        closing(Wake()) as output,
        closing(Wake()) as disks,
        started(tmp_path, output.fd, disks.fd) as (events, report),
    ):
        output.set()
        assert not events.wait(0)
        disks.set()
        assert events.wait(0)
        assert events.pop() == CheckpointRequested(Trigger.DISKS_FULL)
        assert not events.wait(0)
    report.assert_called_once_with(OutputWaiting(NOW - QUIET_NS), NOW)


@pytest.mark.parametrize(("runnable", "stall"), [(False, None), (True, None), (False, Stall("xvda", 0.0))])
def test_guest_is_busy_at_a_due_checkpoint_if_a_vcpu_or_disk_is(
    tmp_path: Path, runnable: bool, stall: Stall | None
) -> None:
    machine, report = Mock(scheduler=Mock(next_start=NOW, spent_ns=0)), Mock()
    output, disks = Mock(quiet_ns=lambda: QUIET_NS), Mock(stall=lambda: stall)
    domain = Mock(output=output, disks=disks, has_runnable_vcpu=lambda: runnable)
    with closing(SchedulerDriver(machine, report, domain, tmp_path, Mock(), Clock(lambda: NOW))) as driver:
        driver.start()
        driver.read_output()
    report.assert_called_once_with(OutputWaiting(NOW - QUIET_NS, busy=runnable or stall is not None), NOW)


def test_descriptor_at_end_of_file_raises(tmp_path: Path) -> None:
    """Otherwise the loop would spin, and output would wait for the longest interval."""
    with (
        Path(os.devnull).open("rb") as file,
        started(tmp_path, file.fileno(), -1) as (events, _),
        pytest.raises(OSError, match="end of file"),
    ):
        events.wait(0)


def test_cpu_time_within_a_pause_is_not_charged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a guest that is idle for a fifth of the time counts as saturated."""
    scheduler, report, used_ns = Mock(spent_ns=0), Mock(), 0
    domain = Mock(vcpu_times_ns=lambda: [2 * used_ns, 0])
    monkeypatch.setattr("time.process_time_ns", lambda: used_ns)
    with closing(
        SchedulerDriver(Mock(scheduler=scheduler), report, domain, tmp_path, Mock(), Clock(lambda: NOW))
    ) as driver:
        driver.start()
        for run_ns in (3, 5):
            used_ns += run_ns
            driver.before_pause()
            used_ns += 100
            driver.after_pause()
            report.assert_called_with(CpuTimeUsed(run_ns, [2 * run_ns, 0]), NOW)
