"""The audit raises no false alarm while a backend in dom0 writes to the guest's memory."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable

import pytest

from tests.support.lab.disks import wait_disk_io
from tests.support.lab.guests import ADDRESS, ECHO_PORT, Guest
from tests.support.lab.machine import SLOWDOWN, HostConfig
from tests.support.lab.metrics import check_hot_pages, scrape
from tests.support.lab.rig import Rig

BUSY = Guest("busy", vcpus=2, pages=64, rate=0, network=True, store=True, requests=20)
AUDITED = 1024  # pages per second
PAGES = (BUSY.memory << 20) // 4096
SECONDS = 30  # of one flood
FLOODS = 30  # at most; an idle machine needs four to audit each page twice
FLOOD = f"""
import random, socket, time
guest = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
guest.setblocking(False)
end = time.monotonic() + {SECONDS}
while time.monotonic() < end:
    try:
        guest.sendto(random.randbytes(1400), ("{ADDRESS}", {ECHO_PORT}))
    except OSError:
        pass
    time.sleep(0.03)
"""


@pytest.mark.host_configs(a=HostConfig(cpus=2))
def test_audit_under_disk_and_network_load_finds_no_mismatch(
    rig: Rig, record_property: Callable[[str, object], None]
) -> None:
    """With two processors, dom0's backends write to guest pages while the engine copies and digests them. Before the
    digests were deferred to the next harvest, the packets alone caused a full resync within 15 s.
    """
    rig.make_volumes(BUSY)
    running = rig.create(BUSY)
    rig.secondary()
    rig.protected(running, rig.primary(running, "--audit-pages", str(AUDITED)))
    first = scrape(rig.b)["audit_pages_total"]
    for _ in range(FLOODS):
        started, echoed = time.monotonic(), running.console.ticks[-1][1].echo
        rig.a.ssh(f"python3 -c {shlex.quote(FLOOD)}", timeout=SECONDS * SLOWDOWN + 120)
        assert rig.running(rig.a, BUSY, running.console).domid == running.domid, "the guest has rebooted"
        wait_disk_io(running.console, started, 2 * SECONDS * SLOWDOWN)
        assert running.console.ticks[-1][1].echo > echoed
        if (audited := int(scrape(rig.b)["audit_pages_total"] - first)) >= 2 * PAGES:
            break
    record_property("log_kept", check_hot_pages(rig, running))
    assert audited >= 2 * PAGES
    assert rig.domain(rig.b, "secondary")["state"] == "standby"
    record_property("audited_pages", audited)
