"""Power failures: the plug of host a is pulled while its guest is under load, and the guest goes on on host b."""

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
EMULATED_TSC = Guest("emulated-tsc", pages=16, rate=1, native_tsc=False)  # see lab/guests.py: it is to do little
# The shim takes 23 MiB. It unpacks the kernel at the top of the memory, and needs 128 aligned MiB below that.
PV = Guest("in-the-shim", memory=400, pages=256, rate=50, shim=True)
JUDGED = 10  # power failures at each interval in a campaign


def fail_over(
    rig: Rig, guest: Guest, interval: str, delay: float, *, standby: tuple[str, ...] = (), engine: tuple[str, ...] = ()
) -> Failover:
    """Protects a new guest of host a, and loses the host. `standby`, `engine`: further words for the secondary, and the
    primary.
    """
    secondary = rig.secondary(*standby)  # it begins while the guest does
    living = rig.create(guest)
    rig.check(living)
    primary = rig.primary(living, *engine, interval=interval)
    acked = rig.protected(living, primary, epochs=5)["acked_epoch"]
    return lose_host(rig, living, secondary, acked, delay)


def moments(config: pytest.Config) -> random.Random:
    return random.Random(config.getoption("--seed"))


@pytest.mark.loses_host
@pytest.mark.parametrize(
    ("interval", "guest", "standby", "engine"),
    [
        pytest.param("500ms", LOAD, (), (), id="500ms"),
        pytest.param("100ms", LOAD, (), (), id="100ms"),
        pytest.param("500ms", TWO, (), (), id="two-vcpus"),
        pytest.param("500ms", LOAD, ("--replica-storage", "disk", "--replica-dir", "/var/tmp"), (), id="image-on-disk"),
        pytest.param("500ms", EMULATED_TSC, (), (), id="default-tsc-mode"),
        pytest.param("500ms", PV, ("--receive-buffer", "128MiB"), (), id="pv-in-the-shim"),
    ],
)
def test_power_failure(
    rig: Rig,
    interval: str,
    guest: Guest,
    standby: tuple[str, ...],
    engine: tuple[str, ...],
    pytestconfig: pytest.Config,
    record_property: Callable[[str, object], None],
) -> None:
    """kill -9 of host a's QEMU (lose_host)."""
    delay = moments(pytestconfig).uniform(0, 2)
    done = fail_over(rig, guest, interval, delay, standby=standby, engine=engine)
    record_property("kill_to_tick_s", round(done.kill_to_tick, 1))


@pytest.mark.loses_host
def test_a_power_failure_takes_every_guest_along(rig: Rig) -> None:
    """Two guests of host a, replicated by one secondary: each has a domain of its own there, and both go on."""
    all_ = [rig.create(Guest(name, pages=16, rate=1)) for name in ("first", "second")]
    rig.secondary()
    for living in all_:  # one after the other: two first copies at once are too much for host a's only processor
        rig.protected(living, rig.primary(living, name=living.guest.name, interval="3s"))
    there = [rig.console(rig.b, living.guest.name) for living in all_]
    rig.a.pull_plug()
    for console in there:
        ticks = console.wait_ticks(TICKS_AFTER, FAILOVER_LIMIT)
        assert all(tick.ok for _, tick in ticks), console.text


@pytest.mark.loses_host
@pytest.mark.campaign
@pytest.mark.parametrize("interval", INTERVALS)
def test_power_failures(
    hosts: Mapping[str, Machine],
    interval: str,
    pytestconfig: pytest.Config,
    power_again: Callable[[], Mapping[str, Machine]],
    rounds: Callable[[int], int],
) -> None:
    """The same failover, JUDGED times at each interval. Host a is switched on again each time. If the test is broken
    off, the report has the turns until then.
    """
    choose = moments(pytestconfig)
    done: list[Failover] = []
    for pulled in range(1, rounds(JUDGED) + 1):
        hosts = power_again()
        releases = " to ".join(SUITES[machine.suite_of(host)].xen for host in hosts.values())
        try:
            with Rig(hosts["a"], hosts["b"]) as rig:
                done.append(fail_over(rig, LOAD, interval, choose.uniform(0, 2)))
        finally:
            row = {f"| `{interval}` | {releases} |": f" {pulled} | {figures(done)} | {commit()} | {processor()} |"}
            write_section("failover", "\n".join([*HEAD, *merge_rows(read_section("failover"), row), ""]))


HEAD = (
    f"PVH guest, {LOAD.memory} MiB, {LOAD.rate} changes a second over {LOAD.pages * 4 // 1024} MiB.",
    "",
    "| interval | Xen | plugs pulled | guest runs on host b, all checks passed | from kill to next tick, s: median"
    " | least | most | of its own time lost, s, at most | commit | machine |",
    "|---|---|---:|---:|---:|---:|---:|---:|---|---|",
)


def figures(done: list[Failover]) -> str:
    if not done:
        return "0 | | | | "
    times = [one.kill_to_tick for one in done]
    lost = max(0.0, *(one.lost for one in done))
    return f"{len(done)} | {statistics.median(times):.1f} | {min(times):.1f} | {max(times):.1f} | {lost:.1f}"
