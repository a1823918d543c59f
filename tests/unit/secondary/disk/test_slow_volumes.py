"""A slow volume delays a failover or a boot by a few reads, not by one for each sample, and never prevents it."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from checkpointd.devices.block import io_stall
from checkpointd.devices.block.tracking import write_evidence
from checkpointd.devices.block.tracking.samples import renewed
from checkpointd.devices.block.tracking.write_evidence import ExtentSample
from checkpointd.devices.block.write_set import WriteSet
from checkpointd.ha import start_gate
from checkpointd.secondary.disk import DirectFile, Write, monitor
from checkpointd.secondary.disk.samples import SAMPLES_PER_DISK, VolumeSamples
from checkpointd.util.problem import Problem
from tests.support.harness import timeouts
from tests.support.harness.processes import TIMEOUT

BLOCK = 4096  # bytes
HOTPLUG_TIMEOUT = 40  # s; LIBXL_HOTPLUG_TIMEOUT


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[DirectFile]:
    (tmp_path / "xvda").write_bytes(os.urandom(SAMPLES_PER_DISK * BLOCK))
    with closing(DirectFile(tmp_path / "xvda")) as file:
        yield file


@pytest.fixture
def samples(volume: DirectFile) -> list[ExtentSample]:
    return write_evidence.sample(Path(volume.name), ((at, BLOCK) for at in range(0, volume.size, BLOCK)))


def before_each_read(monkeypatch: pytest.MonkeyPatch, action: Callable[[int], object]) -> None:
    """Call `action` with the offset of each read."""
    preadv = os.preadv

    def read(fd: int, buffers: Any, offset: int) -> int:
        action(offset)
        return preadv(fd, buffers, offset)

    monkeypatch.setattr(os, "preadv", read)


def test_all_samples_of_a_volume_are_read_at_the_same_time(
    volume: DirectFile, samples: list[ExtentSample], monkeypatch: pytest.MonkeyPatch
) -> None:
    together = threading.Barrier(SAMPLES_PER_DISK, timeout=TIMEOUT)
    before_each_read(monkeypatch, lambda _: together.wait())
    assert not VolumeSamples({"xvda": samples}).find_mismatch({"xvda": volume}, WriteSet())
    assert write_evidence.matches(Path(volume.name), samples)


def test_periodic_reads_leave_room_for_other_io(
    volume: DirectFile, samples: list[ExtentSample], monkeypatch: pytest.MonkeyPatch
) -> None:
    disks = Mock(**{"probe.return_value": None})
    monitor.VolumeMonitor(disks, Mock(submit=lambda job: job()), lambda: 0).tick(0)
    together, threads = threading.Barrier(monitor.PERIODIC_DEPTH, timeout=TIMEOUT), []

    def join_others(_: int) -> None:
        threads.append(threading.current_thread())
        together.wait()

    before_each_read(monkeypatch, join_others)
    depth = disks.verify.call_args.args[0]
    assert not VolumeSamples({"xvda": samples}).find_mismatch({"xvda": volume}, WriteSet(), depth)
    assert (len(set(threads)), len(threads)) == (monitor.PERIODIC_DEPTH, SAMPLES_PER_DISK)


def test_reads_of_each_era_and_of_each_flush_start_no_thread(
    volume: DirectFile, samples: list[ExtentSample], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(threading, "Thread", Mock(side_effect=AssertionError))
    assert len(renewed(Path(volume.name), dict.fromkeys(samples, 1), {0: 2, BLOCK: 2})) == SAMPLES_PER_DISK
    writes = WriteSet([Write("xvda", at, BLOCK, os.urandom(BLOCK)) for at in (0, 2 * BLOCK)])
    assert len(VolumeSamples({"xvda": ()}).replaced_by(writes, [writes], {"xvda": volume}).of("xvda")) == 2


@pytest.mark.parametrize("modified", [None, 0, SAMPLES_PER_DISK - 1])
def test_unreadable_sample_is_no_mismatch_and_hides_none(
    volume: DirectFile, samples: list[ExtentSample], monkeypatch: pytest.MonkeyPatch, modified: int | None
) -> None:
    def fail_one(offset: int) -> None:
        if offset == BLOCK:
            raise OSError(errno.EIO, "it is broken")

    if modified is not None:
        volume.write(modified * BLOCK, os.urandom(BLOCK))
    before_each_read(monkeypatch, fail_one)
    found = VolumeSamples({"xvda": samples}).find_mismatch({"xvda": volume}, WriteSet())
    assert found == ("" if modified is None else volume.name)


@pytest.mark.parametrize("problem", [None, Problem("volume-modified", "It was modified.")])
def test_check_that_outlasts_its_timeout_serves_the_next_attempt_only(
    monkeypatch: pytest.MonkeyPatch, problem: Problem | None
) -> None:
    monkeypatch.setattr(monitor, "FENCE_TIMEOUT", 0)
    jobs: list[Callable[[], object]] = []
    checks = monitor.VolumeMonitor(Mock(stall=None, volume_problem=problem), Mock(submit=jobs.append), lambda: 0)
    for _ in range(2):
        for _ in range(3):
            timeout = checks.before_failover()
            assert timeout
            assert timeout.code == "volume-check-timeout"
        jobs.pop()()
        assert not jobs
        assert checks.before_failover() == problem


def test_late_result_does_not_serve_a_later_failover(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "FENCE_TIMEOUT", 0)
    clock = Mock(return_value=0)
    jobs: list[Callable[[], object]] = []
    checks = monitor.VolumeMonitor(Mock(stall=None, volume_problem=None), Mock(submit=jobs.append), clock)
    for _ in range(2):
        assert checks.before_failover()
        jobs.pop()()
        clock.return_value += monitor.RETRY_WINDOW_NS


def test_slowest_replies_of_the_standby_fit_the_timeouts_of_a_reboot() -> None:
    """The last query begins just before REBOOT_TIMEOUT, and has one round for the extents and one for their content."""
    with timeouts.expiring("ha.start_gate.REPLY_TIMEOUT", "ha.start_gate.REBOOT_TIMEOUT"):
        assert start_gate.REPLY_TIMEOUT > io_stall.BOOT_WAIT
        assert start_gate.REBOOT_TIMEOUT + 2 * io_stall.BOOT_WAIT < HOTPLUG_TIMEOUT
