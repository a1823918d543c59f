"""Which samples prove that a guest has resumed in a drill's copy."""

from __future__ import annotations

import struct
from dataclasses import replace
from typing import Any

import pytest

from checkpointd.hypervisor.xen.drill.evidence import SAMPLES, Evidence, Sample, is_in_user_mode

HEALTHY = Sample(1, outside_kernel=True, has_drivers=True, connected={"xvda": True, "vif0": True})
NO_VIF = {"xvda": True, "vif0": False}


@pytest.mark.parametrize(
    ("changes", "resumed", "summary"),
    [
        ({}, True, "its kernel runs, and has reconnected xvda, vif0"),
        ({"has_drivers": False, "connected": NO_VIF}, True, "its kernel runs"),
        ({"connected": NO_VIF}, False, "it has not reconnected vif0"),
        ({"outside_kernel": False}, False, "its kernel hangs, or runs no process"),
        ({"cpu_time": 7}, False, "its kernel hangs, or runs no process"),
        ({"cpu_time": 0, "connected": {}}, False, "no vCPU has run"),
    ],
)
def test_samples_decide(changes: dict[str, Any], summary: str, *, resumed: bool) -> None:
    evidence = Evidence()
    results = [evidence.add(replace(replace(HEALTHY, cpu_time=time + 1), **changes)) for time in range(SAMPLES)]
    assert (results, evidence.summary) == ([False] * (SAMPLES - 1) + [resumed], summary)


def test_boot_counts_only_the_progress_after_a_disk_write() -> None:
    evidence, samples = Evidence(boots=True), [replace(HEALTHY, cpu_time=time + 1) for time in range(2 * SAMPLES)]
    assert not any(map(evidence.add, samples[:SAMPLES]))
    assert evidence.summary == "it has not written to a disk"
    results = [evidence.add(sample, has_written=True) for sample in samples[SAMPLES:]]
    assert results == [False] * (SAMPLES - 1) + [True]
    assert evidence.summary.endswith("written to a disk, and its kernel runs, and has connected xvda, vif0")


def test_progress_before_the_devices_are_connected_does_not_count() -> None:
    evidence = Evidence()
    for time in range(SAMPLES - 1):
        evidence.add(replace(HEALTHY, cpu_time=time, has_drivers=False))
    evidence.add(replace(HEALTHY, connected=NO_VIF))
    assert not evidence.add(replace(HEALTHY, cpu_time=SAMPLES))


def test_user_mode_of_any_vcpu_counts() -> None:
    kernel, user = (struct.pack("<HHI736xI", 2, 0, 740, selector) for selector in (0x10, 0x33))
    assert not is_in_user_mode(kernel + bytes(8))
    assert is_in_user_mode(kernel + user + bytes(8))
