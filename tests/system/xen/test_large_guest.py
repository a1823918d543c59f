"""A guest that is three times as large as dom0 is protected, and fails over."""

from __future__ import annotations

import re
import time
from collections.abc import Callable

import pytest

from tests.support.lab.failover import lose_host
from tests.support.lab.guests import Guest
from tests.support.lab.machine import HostConfig, Machine
from tests.support.lab.rig import Rig

LARGE = Guest("large", memory=4200, vcpus=2, pages=2048, rate=200)
HOST = HostConfig(memory=6144, dom0_memory=1280)  # room for dom0 and one copy of the guest
HIGH_PAGES = re.compile(r"(\d+) pages above 4 GiB")  # printed by work.c


def free_memory(host: Machine) -> tuple[int, int]:
    """Return the MiB that are available in Xen, and in dom0."""
    dom0_kib = host.ssh("awk '/^MemAvailable/ {print $2}' /proc/meminfo").out
    return int(host.ssh("xl info free_memory").out), int(dom0_kib) >> 10


@pytest.mark.loses_host
@pytest.mark.host_configs(a=HOST, b=HOST)
def test_guest_larger_than_dom0_fails_over_with_its_memory_above_4_gib(
    rig: Rig, record_property: Callable[[str, object], None]
) -> None:
    before = free_memory(rig.b)
    secondary = rig.secondary()
    running = rig.create(LARGE)
    high = sum(map(int, HIGH_PAGES.findall(running.console.text)))
    assert high >= LARGE.pages // 2, "each tick must verify memory above 4 GiB"
    rig.check(running)

    started = time.monotonic()
    acked = rig.protected(running, rig.primary(running, interval="1s"), epochs=5)["acked_epoch"]
    record_property("sync_s", round(time.monotonic() - started))
    for where, old, new in zip(("xen", "dom0"), before, free_memory(rig.b), strict=True):
        record_property(f"standby_{where}_mib", old - new)
    assert rig.memory(rig.b, "Domain-0") <= HOST.dom0_memory

    record_property("kill_to_tick_s", round(lose_host(rig, running, secondary, acked), 1))
    record_property("verified_pages_above_4_gib", high)
