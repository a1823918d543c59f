"""After a failover the lost host is mended, and protects and is protected again (docs/guide/operations.md)."""

from __future__ import annotations

import shlex
import time

import pytest

from tests.support.lab import daemons, machine
from tests.support.lab.guests import Guest
from tests.support.lab.paths import SUITES
from tests.support.lab.rig import FAILOVER_LIMIT, Living, Rig

LOAD = Guest("commuter", pages=512, rate=100)
MOVED = 900  # s; a migration in software emulation
LOST = 30  # ticks, of about a second each, that a failover may take from the guest
SSH = "ssh -o StrictHostKeyChecking=no -o BatchMode=yes"  # the hosts have one key, and let each other in


def fail_over(rig: Rig) -> Living:
    """Host a is lost, and the guest runs on host b."""
    living = rig.create(LOAD)
    rig.secondary()
    rig.protected(living, rig.primary(living))
    there = rig.console(rig.b, LOAD.name)
    rig.a.pull_plug()
    assert all(tick.ok for _, tick in there.wait_ticks(3, FAILOVER_LIMIT)), there.text
    moved = rig.living(rig.b, LOAD, there)
    assert moved.uuid == living.uuid
    return moved


@pytest.mark.loses_host
def test_a_guest_goes_back_to_its_mended_host_and_is_protected_there(rig: Rig) -> None:
    """Nobody tells either daemon. Host b's has the guest in a later term than host a knows, and must see that it is
    gone, for the answer that it runs on host b would pause the only one there is.
    """
    suite = SUITES[machine.suite_of(rig.a)]
    there = fail_over(rig)
    machine.boot(rig.a.place, {"a": suite}, print)
    rig.b.ssh(f"xl migrate -s {shlex.quote(SSH)} {LOAD.name} {rig.a.address}", timeout=MOVED)
    back = rig.living(rig.a, LOAD, rig.console(rig.a, LOAD.name))
    assert back.uuid == there.uuid
    document = rig.protected(back, rig.primary(back))
    assert document["term"] == 3
    rig.runs_on_a(back)
    assert rig.domain(rig.b, "secondary")["state"] == "standby"
    daemons.clear(rig.b)  # first: what is cleared away on host a falls silent, and would have it switched off


@pytest.mark.loses_host
def test_a_guest_stays_and_is_protected_the_other_way_round(rig: Rig) -> None:
    """Host a, mended, stands by for host b, which is lost then, too: the guest is home again, by two failovers."""
    there = fail_over(rig)
    with Rig(rig.b, rig.a) as reverse:
        reverse.mend_b()
        reverse.secondary(name="reverse")
        home = reverse.console(rig.a, LOAD.name)  # which still has what the guest said before it left
        reverse.protected(there, reverse.primary(there, name="reverse"))
        _, last = there.console.ticks[-1]
        pulled = time.monotonic()
        rig.b.pull_plug()
        (_, first), *_ = home.wait_ticks(3, FAILOVER_LIMIT, after=pulled)
        assert first.number > last.number - LOST
        assert rig.uuid(rig.a, LOAD.name) == there.uuid
