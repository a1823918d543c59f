"""The prediction of `checkpointd check --estimate`, and its measurement of a simulated link."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpointd.daemon.units import MILLISECOND, SECOND
from checkpointd.primary.machine.scheduler import Fixed, IntervalPolicy, OutputDriven
from checkpointd.primary.preflight.cost_model import Cost, GuestSample, LinkSample, StageSample, predict
from checkpointd.primary.preflight.estimate import cost_results
from checkpointd.primary.preflight.link_sample import BURST_NS, measure
from checkpointd.util.check_result import MIB

GIGABIT = LinkSample(round_trip_ns=200_000, bytes_per_s=110 * MIB, probe_cpu_ns=100_000)
DEFAULT = OutputDriven()
IDLE = GuestSample(
    dirty=((0, 0), (SECOND, 0)),
    ram_bytes=32 << 30,
    disk_bytes_per_s=0,
    cpu_share=0,
    suspend_ns=MILLISECOND,
    pause_ns=2 * MILLISECOND,
    copy_ns_per_byte=0.1,
    delta=StageSample(),
    codec=StageSample(),
)
HEAVY = replace(IDLE, dirty=((0, 0), (SECOND, 440 * MIB)))


def cost(guest: GuestSample, policy: IntervalPolicy = DEFAULT, compression: str = "auto") -> Cost:
    return predict(guest, GIGABIT, policy, compression, 128 * MIB)


@pytest.mark.parametrize(
    ("guest", "policy", "latency_ms"),
    [
        pytest.param(IDLE, DEFAULT, 5.2, id="one checkpoint"),
        pytest.param(IDLE, OutputDriven(0.1), 30, id="budget"),
        pytest.param(IDLE, Fixed(10 * SECOND), 10_000, id="interval"),
        pytest.param(replace(IDLE, cpu_share=1), DEFAULT, 100, id="busy vCPU"),
        pytest.param(replace(IDLE, pause_ns=120 * MILLISECOND), DEFAULT, 240, id="long pauses"),
    ],
)
def test_predict_quiet_guest_follows_the_limits_of_the_scheduler(
    guest: GuestSample, policy: IntervalPolicy, latency_ms: float
) -> None:
    found = cost(guest, policy)
    assert found.latency_ns == pytest.approx(latency_ms * MILLISECOND, rel=0.1)
    assert found.slowdown == pytest.approx(guest.pause_ns / MILLISECOND / latency_ms, rel=0.1)
    assert not found.throttled


@pytest.mark.parametrize("guest", [HEAVY, replace(IDLE, disk_bytes_per_s=440 * MIB)], ids=["memory", "disks"])
def test_predict_guest_at_four_times_the_link_runs_for_a_quarter_of_the_time(guest: GuestSample) -> None:
    found = cost(guest)
    assert found.slowdown == pytest.approx(0.75, abs=0.02)
    assert found.bytes_per_s == pytest.approx(GIGABIT.bytes_per_s, rel=0.1)
    assert found.latency_ns == pytest.approx(200 * MILLISECOND, rel=0.1)
    assert [each.code for each in cost_results(found)] == ["ok", "ok", "guest-throttled"]


def test_predict_small_working_set_needs_no_throttle_at_any_write_rate() -> None:
    assert not cost(replace(IDLE, dirty=((0, 0), (MILLISECOND, 4 * MIB), (SECOND, 4 * MIB)))).throttled


def test_predict_compression_applies_only_if_enabled_and_faster() -> None:
    sparse, slow = replace(HEAVY, delta=StageSample(0.01, 0.3)), replace(HEAVY, codec=StageSample(0.9, 5))
    assert not cost(sparse).throttled
    assert cost(sparse, compression="off") == cost(slow) == cost(HEAVY)
    assert cost(slow, compression="always").slowdown > cost(HEAVY).slowdown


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
