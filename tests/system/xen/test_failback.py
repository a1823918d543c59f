"""After a failover the lost host returns, as the primary or as the secondary (docs/guide/pair.md)."""

from __future__ import annotations

import shlex
import time

import pytest

from tests.support.lab import daemons, machine
from tests.support.lab.guests import Guest
from tests.support.lab.paths import SUITES
from tests.support.lab.rig import FAILOVER_LIMIT, Rig, RunningGuest

LOAD = Guest("commuter", pages=512, rate=100)
MOVED = 900  # s for a migration under emulation
LOST = 30  # ticks of about a second that a failover may roll back
SSH = "ssh -o StrictHostKeyChecking=no -o BatchMode=yes"  # the hosts share one ssh key


def fail_over(rig: Rig) -> RunningGuest:
    """Protect a guest, cut the power of host a, and return the guest on host b."""
    running = rig.create(LOAD)
    rig.secondary()
    rig.protected(running, rig.primary(running))
    there = rig.console(rig.b, LOAD.name)
    rig.a.pull_plug()
    assert all(tick.ok for _, tick in there.wait_ticks(3, FAILOVER_LIMIT)), there.text
    moved = rig.running(rig.b, LOAD, there)
    assert moved.uuid == running.uuid
    return moved


@pytest.mark.loses_host
def test_guest_migrated_back_to_the_repaired_host_is_protected_again(rig: Rig) -> None:
    """Neither daemon is notified of the migration. Host b has a newer term than host a, and must detect that the guest
    has left. Reporting that it runs on host b would pause the only copy.
    """
    suite = SUITES[machine.suite_of(rig.a)]
    there = fail_over(rig)
    machine.boot(rig.a.place, {"a": suite}, print)
    rig.b.ssh(f"xl migrate -s {shlex.quote(SSH)} {LOAD.name} {rig.a.address}", timeout=MOVED)
    back = rig.running(rig.a, LOAD, rig.console(rig.a, LOAD.name))
    assert back.uuid == there.uuid
    document = rig.protected(back, rig.primary(back))
    assert document["term"] == 3
    rig.check_runs_on_a(back)
    assert rig.domain(rig.b, "secondary")["state"] == "standby"
    daemons.clear(rig.b)  # first, or host b would time out and fence host a during its cleanup


@pytest.mark.loses_host
def test_reverse_replication_allows_a_second_failover(rig: Rig) -> None:
    """The repaired host a becomes the secondary. Then host b is lost, and the guest returns to host a."""
    there = fail_over(rig)
    with Rig(rig.b, rig.a) as reverse:
        reverse.restore_b()
        reverse.secondary(name="reverse")
        home = reverse.console(rig.a, LOAD.name)  # it still has the guest's output from before the failover
        reverse.protected(there, reverse.primary(there, name="reverse"))
        _, last = there.console.ticks[-1]
        pulled = time.monotonic()
        rig.b.pull_plug()
        (_, first), *_ = home.wait_ticks(3, FAILOVER_LIMIT, after=pulled)
        assert first.number > last.number - LOST
        assert rig.uuid(rig.a, LOAD.name) == there.uuid
