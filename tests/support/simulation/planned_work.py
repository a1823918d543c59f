"""Seeded random schedules of planned work on three hosts (maintenance.py). Nothing fails in them.

The operator does not wait for one command's result before the next one, but reboots only one host at a time.
"""

from __future__ import annotations

import random
from dataclasses import replace

from checkpointd.cluster.machine import lifecycle
from tests.support.simulation.event_loop import SECOND, require
from tests.support.simulation.maintenance import GIB, HOUR, SERVER, Site

OPERATIONS = 6  # per schedule
WEIGHTS = {"reboot": 5, "drain": 4, "undrain": 2, "return-guests": 1, "switchover": 3, "cancel": 1, "restart-agent": 1}
PAUSES = (0.0, 1.0, 10.0, 60.0, HOUR, 30 * HOUR)  # s between two operations
REBOOTS = (20.0, 240.0, 900.0)  # s for which a host is off; the last is longer than an owner waits
DISKS = (1024 * GIB, 2048 * GIB, 8192 * GIB)  # 3 to 24 hours
EXPOSURE_LIMIT = 300.0  # s for which confirmed writes may be on one host while all hosts are up, whatever the disks


def explore(seed: int) -> Site:
    """Run one schedule. Raises ViolationError, with the trace and the seed as a note."""
    rng = random.Random(seed)
    guests = ["".join(rng.sample("abc", 2)) for _ in range(rng.randint(1, 3))]
    site = Site(guests, replace(SERVER, disk=rng.choice(DISKS)), seed)
    with site.reporting(f"Seed {seed}. Replay it with: python -m tests.support.simulation planned-work {seed}"):
        _check_exposures(site)
        for operation in rng.choices(list(WEIGHTS), list(WEIGHTS.values()), k=OPERATIONS):
            _operate(site, operation, rng.choice("abc"))
            _pause(site)
        drained = [name for name, host in site.hosts.items() if host.member.drain]
        for name in drained[1:]:
            site.drain(name, None)
        site.settle()
        require(not drained or site.hosts[drained[0]].is_empty(), "liveness: a drain does not complete")
        require(not any(each.endswith("boots") for each in site.history), "stopped: a guest has lost its memory")
    return site


def _check_exposures(site: Site) -> None:
    """Check each exposure at each event, which includes its end. The time before a host's boot does not count."""
    booted = 0

    def check(event: str) -> None:
        nonlocal booted
        if event.endswith(": on"):
            booted = site.now
        for guest in site.guests:
            if guest.exposed_since and all(host.powered for host in site.hosts.values()):
                seconds = (site.now - max(guest.exposed_since, booted)) / SECOND
                require(seconds < EXPOSURE_LIMIT, f"exposure: {guest} has had one copy for {seconds:.0f} s")

    site.listeners.append(check)


def _operate(site: Site, operation: str, name: str) -> None:
    host, guest = site.hosts[name], site.schedule_rng.choice(site.guests)
    match operation:
        case "reboot":
            site.reboot(name, site.schedule_rng.choice(REBOOTS))
            site.run(5)  # until `status` shows it as up
        case "drain":
            site.drain(name)
        case "undrain" | "return-guests":
            site.drain(name, None)
            for each in site.guests:
                if operation == "return-guests" and lifecycle.returns_to(site.state.guests[each.uuid], host.id):
                    site.move(each, name)
        case "switchover":
            if not (host.member.drain or guest.exposed_since):  # otherwise the command refuses
                site.move(guest, name)
        case "cancel":
            site.move(guest, None)
        case "restart-agent":
            host.restart_agent()


def _pause(site: Site) -> None:
    if site.schedule_rng.random() < 0.5:  # most steps of a move take a second, so aim at them
        steps = len(site.trace) + site.schedule_rng.randrange(1, 40)
        site.run(PAUSES[-1], until=lambda: len(site.trace) >= steps)
    else:
        site.run(site.schedule_rng.choice(PAUSES))
