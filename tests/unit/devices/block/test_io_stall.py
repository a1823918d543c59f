"""Storage that hangs is distinguished from storage that is slow or idle."""

from __future__ import annotations

import pytest

from checkpointd.devices.block import io_stall
from checkpointd.devices.block.io_stall import DeviceProgress, PendingCalls, Stall


def observe(device: DeviceProgress, now: float, read_ms: int, write_ms: int, reads: int, writes: int) -> float | None:
    stat = (
        f"      95        0     4208 {read_ms:8}       17        0      136 {write_ms:8} {reads + writes:8}  20  30\n"
    )
    stall = device.observe(stat, f"{reads:8} {writes:8}\n", now)
    return stall.seconds if stall else None


def test_device_always_busy_but_completing_requests_has_no_stall() -> None:
    device = DeviceProgress("volume")
    assert {observe(device, now, now, now, 8, 32) for now in range(0, 100, 10)} == {0}


def test_device_that_serves_only_reads_has_a_stall() -> None:
    device = DeviceProgress("volume")
    assert [observe(device, now, now, 7, 1, 1) for now in (0, 10, 20)] == [0, 10, 20]


def test_idle_time_does_not_count_towards_a_stall() -> None:
    device = DeviceProgress("volume")
    assert observe(device, 0, 7, 7, 0, 0) is None
    assert observe(device, 100, 7, 7, 0, 1) == 0


@pytest.mark.parametrize(("seconds", "condition"), [(4, "ok"), (5, "unknown"), (14, "unknown"), (15, "failed")])
def test_evidence_worsens_with_the_stall(seconds: int, condition: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(io_stall, "SLOW", 5)
    monkeypatch.setattr(io_stall, "LIMIT", 15)
    assert io_stall.evidence(Stall("volume", seconds)).condition == condition


def test_calls_are_recent_only_after_one_has_returned() -> None:
    now = 0.0
    calls = PendingCalls(lambda: now)
    now = io_stall.LIMIT
    with calls.timing("volume"):
        during = calls.is_recent
    assert (during, calls.is_recent) == (False, True)
