"""Power failures: host a loses power while its guest is under load, and the guest continues on host b."""

from __future__ import annotations

import random
import statistics
from collections.abc import Callable, Mapping
from dataclasses import replace

import pytest

from tests.support.docs.report import commit, merge_rows, processor, read_section, write_section
from tests.support.lab import machine
from tests.support.lab.failover import TICKS_AFTER, Failover, lose_host
from tests.support.lab.guests import Guest
from tests.support.lab.machine import Machine
from tests.support.lab.paths import SUITES
from tests.support.lab.rig import FAILOVER_LIMIT, Rig

INTERVALS = ("500ms", "100ms")
LOAD = Guest("loaded", pages=2048, rate=500)
TWO = replace(LOAD, vcpus=2)
EMULATED_TSC = Guest("emulated-tsc", pages=16, rate=1, native_tsc=False)  # almost idle; see TSC in lab/guests.py
# The shim takes 23 MiB. It unpacks the kernel at the top of the memory, and needs 128 aligned MiB below that.
PV = Guest("in-the-shim", memory=400, pages=256, rate=50, shim=True)
FULL_ROUNDS = 10  # power failures at each interval in a campaign


def fail_over(
    rig: Rig,
    guest: Guest,
    interval: str,
    delay: float,
    *,
    secondary_args: tuple[str, ...] = (),
    primary_args: tuple[str, ...] = (),
) -> Failover:
    """Protect a new guest on host a, and cut that host's power. `secondary_args` and `primary_args` are additional
    arguments for the secondary and the primary.
    """
    secondary = rig.secondary(*secondary_args)  # starts while the guest boots
    running = rig.create(guest)
    rig.check(running)
    primary = rig.primary(running, *primary_args, interval=interval)
    acked = rig.protected(running, primary, epochs=5)["acked_epoch"]
    return lose_host(rig, running, secondary, acked, delay)


def moments(config: pytest.Config) -> random.Random:
    return random.Random(config.getoption("--xen-seed"))


@pytest.mark.loses_host
@pytest.mark.parametrize(
    ("interval", "guest", "secondary_args", "primary_args"),
    [
        pytest.param("500ms", LOAD, (), (), id="500ms"),
        pytest.param("100ms", LOAD, (), (), id="100ms"),
        pytest.param("500ms", TWO, (), (), id="two-vcpus"),
        pytest.param("500ms", EMULATED_TSC, (), (), id="default-tsc-mode"),
        pytest.param("500ms", PV, ("--receive-buffer", "128MiB"), (), id="pv-in-the-shim"),
    ],
)
def test_power_failure_fails_the_guest_over(
    rig: Rig,
    interval: str,
    guest: Guest,
    secondary_args: tuple[str, ...],
    primary_args: tuple[str, ...],
    pytestconfig: pytest.Config,
    record_property: Callable[[str, object], None],
) -> None:
    delay = moments(pytestconfig).uniform(0, 2)
    done = fail_over(rig, guest, interval, delay, secondary_args=secondary_args, primary_args=primary_args)
    record_property("kill_to_tick_s", round(done.kill_to_tick, 1))


@pytest.mark.loses_host
def test_power_failure_fails_all_guests_over(rig: Rig) -> None:
    """One secondary replicates two guests of host a, each into a separate domain."""
    all_ = [rig.create(Guest(name, pages=16, rate=1)) for name in ("first", "second")]
    rig.secondary()
    for running in all_:  # sequentially: two concurrent initial syncs overload host a's only processor
        rig.protected(running, rig.primary(running, name=running.guest.name, interval="3s"))
    there = [rig.console(rig.b, running.guest.name) for running in all_]
    rig.a.pull_plug()
    for console in there:
        ticks = console.wait_ticks(TICKS_AFTER, FAILOVER_LIMIT)
        assert all(tick.ok for _, tick in ticks), console.text


@pytest.mark.loses_host
@pytest.mark.campaign
@pytest.mark.parametrize("interval", INTERVALS)
def test_repeated_power_failures_all_fail_over(
    hosts: Mapping[str, Machine],
    interval: str,
    pytestconfig: pytest.Config,
    restore_hosts: Callable[[], Mapping[str, Machine]],
    rounds: Callable[[int], int],
) -> None:
    """Repeat the failover FULL_ROUNDS times per interval. The report is updated after each, to survive an interrupt."""
    choose = moments(pytestconfig)
    done: list[Failover] = []
    for pulled in range(1, rounds(FULL_ROUNDS) + 1):
        hosts = restore_hosts()
        releases = " to ".join(SUITES[machine.suite_of(host)].xen for host in hosts.values())
        try:
            with Rig(hosts["a"], hosts["b"]) as rig:
                done.append(fail_over(rig, LOAD, interval, choose.uniform(0, 2)))
        finally:
            row = {f"| `{interval}` | {releases} |": f" {pulled} | {summary(done)} | {commit()} | {processor()} |"}
            write_section("failover", "\n".join([*HEAD, *merge_rows(read_section("failover"), row), ""]))


HEAD = (
    f"PVH guest, {LOAD.memory} MiB, {LOAD.rate} page writes per second over {LOAD.pages * 4 // 1024} MiB.",
    "",
    "| interval | Xen | power cuts | guest runs on host b, all checks passed | from kill to next tick, s: median"
    " | min | max | max guest time lost, s | commit | machine |",
    "|---|---|---:|---:|---:|---:|---:|---:|---|---|",
)


def summary(done: list[Failover]) -> str:
    if not done:
        return "0 | | | | "
    times = [one.kill_to_tick for one in done]
    lost = max(0.0, *(one.lost for one in done))
    return f"{len(done)} | {statistics.median(times):.1f} | {min(times):.1f} | {max(times):.1f} | {lost:.1f}"
