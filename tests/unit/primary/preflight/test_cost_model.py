"""The prediction of `checkpointd check --estimate`, and its measurement of a simulated link."""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean

import pytest

from checkpointd.daemon.units import MILLISECOND, SECOND
from checkpointd.primary.machine.scheduler import Fixed, IntervalPolicy, OutputDriven
from checkpointd.primary.preflight.cost_model import Cost, GuestSample, LinkSample, StageSample, predict
from checkpointd.primary.preflight.estimate import cost_results, reliability
from checkpointd.primary.preflight.link_sample import BURST_NS, measure
from checkpointd.util.check_result import MIB
from tests.support.rigs.busy_guests import COPY_RATE, THAW, Guest, Host, Load

GIGABIT = LinkSample(round_trip_ns=200_000, bytes_per_s=110 * MIB, probe_cpu_ns=100_000)
DEFAULT = OutputDriven()
IDLE = GuestSample(
    dirty=((0, 0), (SECOND, 0)),
    ram_bytes=32 << 30,
    disk_bytes_per_s=0,
    cpu_share=0,
    suspend_ns=MILLISECOND,
    pause_ns=2 * MILLISECOND,
    capture=StageSample(1, 0.1),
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


@pytest.mark.parametrize("policy", [DEFAULT, Fixed(100 * MILLISECOND)], ids=["output", "fixed"])
@pytest.mark.parametrize("suspend_ms", [3, 15])
@pytest.mark.parametrize(
    "load",
    [Load(MIB, 8e6), Load(64 * MIB, 5e7), Load(128 * MIB, 4e8), Load(MIB, 8e6, disk_rate=3e8)],
    ids=["quiet", "moderate", "heavy", "disks"],
)
def test_predict_is_within_a_factor_of_two_of_the_state_machine(
    load: Load, suspend_ms: int, policy: IntervalPolicy
) -> None:
    guest, seconds = Guest(Load(), 256 * MIB, suspend_ns=suspend_ms * MILLISECOND, interval=policy), 2
    host = Host([guest])
    host.protect()
    # The load begins later. The model omits LONG_LINK_NS, which can persist if the scheduler never has a small epoch.
    host.run(0.2)
    guest.load = load
    host.run(1)
    sent = guest.sent
    host.measure(seconds)

    thaw_ns = THAW * guest.suspend_ns
    dirty = (
        (thaw_ns, 0),
        (thaw_ns + SECOND * load.working_set / load.rate, load.working_set),
        (10 * SECOND, load.working_set),
    )
    sample = replace(
        IDLE,
        dirty=dirty,
        disk_bytes_per_s=load.disk_rate,
        suspend_ns=guest.suspend_ns,
        pause_ns=guest.suspend_ns,
        capture=StageSample(1, SECOND / COPY_RATE),
    )
    found = predict(sample, LinkSample(host.round_trip_ns, host.link, 0), policy, "off", guest.arena)
    ratios = [
        (found.latency_ns or 0) / fmean(guest.waits),
        found.bytes_per_s * seconds / (guest.sent - sent),
        found.slowdown / (1 - guest.work_ns / seconds / SECOND),
    ]
    assert all(0.5 <= each <= 2 for each in ratios), ratios
    assert found.throttled == bool(guest.throttles)


def test_estimate_on_a_saturated_host_is_not_reported_as_ok() -> None:
    assert [reliability(load).verdict for load in (0.5, 3)] == ["ok", "unknown"]


def test_predict_small_working_set_needs_no_throttle_at_any_write_rate() -> None:
    assert not cost(replace(IDLE, dirty=((0, 0), (MILLISECOND, 4 * MIB), (SECOND, 4 * MIB)))).throttled


def test_predict_compression_applies_only_if_enabled_and_faster() -> None:
    sparse, slow = replace(HEAVY, codec=StageSample(0.01, 0.3)), replace(HEAVY, codec=StageSample(0.9, 5))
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
