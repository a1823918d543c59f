"""The lines of `checkpointd check --estimate`, and its measurement of a simulated link."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.daemon.units import MILLISECOND, SECOND
from checkpointd.primary.preflight.estimate import Cost, Sample, cost_results, sample_results
from checkpointd.primary.preflight.guest_sample import GuestSample
from checkpointd.primary.preflight.link_sample import BURST_NS, LinkSample, measure
from checkpointd.util.check_result import MIB

LINK = LinkSample(round_trip_ns=200_000, bytes_per_s=100 * MIB)
GUEST = GuestSample(
    run_ns=100 * MILLISECOND,
    dirty_bytes_per_s=400 * MIB,
    delta_bytes_per_s=120 * MIB,
    compressed_bytes_per_s=60 * MIB,
    disk_bytes_per_s=10 * MIB,
    pause_ns=12 * MILLISECOND,
    own_suspend_ns=0,
    copy_ns=30 * MILLISECOND,
)


def test_sample_results_show_each_measured_value() -> None:
    _, *results = sample_results(Sample(replace(GUEST, own_suspend_ns=9 * MILLISECOND), LINK), "auto")
    assert {each.name: each.message for each in results} == {
        "dirty pages": "102400 a second, or 400.0MiB/s, counted every 100 ms. That is 120.0MiB/s as deltas, and "
        "60.0MiB/s after compression.",
        "disk writes": "10.0MiB/s.",
        "pause": "12 ms without copying. The guest's own suspend takes 9.0 ms of that. Copying the dirty pages takes "
        "30 ms.",
        "link rate": "100.0MiB/s with encryption, and a round trip of 0.2 ms.",
        "data to send": "Memory and disks produce 70.0MiB/s to send, which is 70% of the link's rate.",
    }


@pytest.mark.parametrize(
    ("guest", "compression", "warnings"),
    [
        pytest.param(GUEST, "auto", [], id="only whole pages exceed the link"),
        pytest.param(GUEST, "off", ["guest-throttled"], id="deltas"),
        pytest.param(replace(GUEST, compressed_bytes_per_s=110 * MIB), "auto", ["guest-throttled"], id="memory"),
        pytest.param(replace(GUEST, disk_bytes_per_s=50 * MIB), "auto", ["guest-throttled"], id="memory and disks"),
        pytest.param(
            replace(GUEST, own_suspend_ns=9 * MILLISECOND, copy_ns=0), "auto", ["suspend-dominates"], id="suspend"
        ),
    ],
)
def test_sample_results_warn_of_a_slow_link_or_suspend(
    guest: GuestSample, compression: str, warnings: list[str]
) -> None:
    assert [each.code for each in sample_results(Sample(guest, LINK), compression) if each.verdict != "ok"] == warnings


def test_cost_results_of_a_unresponsive_throttled_guest_are_not_ok() -> None:
    cost = Cost(latency_ns=None, bytes_per_s=100 * MIB, slowdown=0.75, throttled=True)
    assert [each.code for each in cost_results(cost)] == ["ok", "no-estimate", "ok", "guest-throttled"]


@pytest.mark.parametrize("bytes_per_s", [MIB, 110 * MIB, 1100 * MIB])
@pytest.mark.parametrize("round_trip_ns", [100_000, 10 * MILLISECOND])
def test_measure_link_with_delays_finds_its_speed_in_short_bursts(bytes_per_s: int, round_trip_ns: int) -> None:
    bursts: list[int] = []

    def send_burst(nbytes: int) -> int:
        bursts.append(nbytes * SECOND // bytes_per_s)
        return round_trip_ns + bursts[-1] + (0 if len(bursts) % 4 else 100 * MILLISECOND)

    link = measure(send_burst)
    assert (link.round_trip_ns, link.bytes_per_s) == pytest.approx((round_trip_ns, bytes_per_s))
    assert max(bursts) <= 2 * BURST_NS
    assert sum(bursts) < SECOND / 2
