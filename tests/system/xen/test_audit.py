"""The audit raises no false alarm while a backend in dom0 writes to the guest's memory, also with light epochs."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable
from dataclasses import replace

import pytest

from checkpointd.daemon.config import PRIMARY_METRICS_BASE
from tests.support.lab.daemons import Daemon
from tests.support.lab.disks import wait_disk_io
from tests.support.lab.failover import lose_host
from tests.support.lab.guests import ADDRESS, ECHO_PORT, Guest
from tests.support.lab.machine import SLOWDOWN, HostConfig
from tests.support.lab.metrics import check_hot_pages, scrape
from tests.support.lab.rig import FAILOVER_LIMIT, Rig, RunningGuest

BUSY = Guest("busy", vcpus=2, pages=64, rate=0, network=True, store=True, requests=20)
VIRTIO = replace(BUSY, name="virtio", hvm=True, pv_drivers=False, virtio=True, period=5)
ATTEMPTS = 20  # to cut the link between two reports of the guest, whose serial port causes full epochs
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


def protect(rig: Rig, guest: Guest) -> tuple[RunningGuest, Daemon]:
    """Return the protected guest, and the secondary."""
    rig.make_volumes(guest)
    running = rig.create(guest)
    secondary = rig.secondary()
    rig.protected(running, rig.primary(running, "--audit-pages", str(AUDITED)))
    return running, secondary


def audit_under_load(
    rig: Rig, guest: Guest, passes: int, record_property: Callable[[str, object], None]
) -> RunningGuest:
    """Protect the guest until each page was audited `passes` times."""
    running, _ = protect(rig, guest)
    first = scrape(rig.b)["audit_pages_total"]
    for _ in range(FLOODS):
        started, echoed = time.monotonic(), running.console.ticks[-1][1].echo
        rig.a.ssh(f"python3 -c {shlex.quote(FLOOD)}", timeout=SECONDS * SLOWDOWN + 120)
        assert rig.running(rig.a, guest, running.console).domid == running.domid, "the guest has rebooted"
        wait_disk_io(running.console, started, 2 * SECONDS * SLOWDOWN)
        assert running.console.ticks[-1][1].echo > echoed
        if (audited := int(scrape(rig.b)["audit_pages_total"] - first)) >= passes * PAGES:
            break
    record_property("log_kept", check_hot_pages(rig, running))
    assert audited >= passes * PAGES
    assert rig.domain(rig.b, "secondary")["state"] == "standby"
    record_property("audited_pages", audited)
    return running


def count_epochs(rig: Rig, running: RunningGuest) -> tuple[int, int]:
    """Return the primary's light and full epochs. It must have audited the light ones, without a mismatch."""
    samples = scrape(rig.a, PRIMARY_METRICS_BASE + running.domid)
    assert samples["light_epoch_audits_total"] > samples["light_epoch_mismatches_total"] == 0
    full = sum(value for name, value in samples.items() if name.startswith("full_epochs_total"))
    return int(samples["light_epochs_total"]), int(full)


def cut_link_after_light_epoch(rig: Rig, running: RunningGuest) -> None:
    """Disconnect the secondary so that its last epoch is a light one. The second echo needs an epoch that has begun
    after the first count.
    """
    for _ in range(ATTEMPTS):
        _, full = count_epochs(rig, running)
        rig.a.ssh(f"for echo in 1 2; do ping -c 1 -W {SECONDS} {ADDRESS} || exit; done")
        rig.a.monitor("set_link link-b off")
        if count_epochs(rig, running)[1] == full:
            return
        rig.a.monitor("set_link link-b on")
    pytest.fail("each attempt had a full epoch")


@pytest.mark.host_configs(a=HostConfig(cpus=2))
def test_audit_under_disk_and_network_load_finds_no_mismatch(
    rig: Rig, record_property: Callable[[str, object], None]
) -> None:
    """With two processors, dom0's backends write to guest pages while the engine copies and digests them. Before the
    digests were deferred to the next harvest, the packets alone caused a full resync within 15 s.
    """
    audit_under_load(rig, BUSY, 2, record_property)


@pytest.mark.host_configs(a=HostConfig(cpus=2))
def test_audit_of_a_virtio_guest_with_light_epochs_finds_no_mismatch(
    rig: Rig, record_property: Callable[[str, object], None]
) -> None:
    """A light epoch does not stop QEMU, which has a processor on which to write to the guest's memory."""
    light, full = count_epochs(rig, audit_under_load(rig, VIRTIO, 1, record_property))
    record_property("light_epochs", f"{light} of {light + full}")
    assert light


@pytest.mark.loses_host
@pytest.mark.host_configs(a=HostConfig(cpus=2))
def test_virtio_guest_fails_over_from_a_light_epoch(rig: Rig) -> None:
    running, secondary = protect(rig, VIRTIO)
    wait_disk_io(running.console, 0.0, FAILOVER_LIMIT)  # long enough for an audit of the light epochs
    acked = rig.domain(rig.b, "secondary")["acked_epoch"]
    cut_link_after_light_epoch(rig, running)
    lose_host(rig, running, secondary, acked)
    wait_disk_io(rig.console(rig.b, VIRTIO.name), time.monotonic(), FAILOVER_LIMIT)
    assert rig.echoes(rig.b)
