"""A guest with a disk that is part of its epochs (docs/guide/disks.md), on real Xen hosts.

The guest compares its disk with its memory all the time, and has writes under way whenever it is suspended
(tests/system/xen/guest/store.c).
"""

from __future__ import annotations

import re
import time
from typing import TYPE_CHECKING

import pytest

from tests.support.lab import daemons, machine
from tests.support.lab.console import CONSOLES
from tests.support.lab.disks import STORED, Recorders, found, goes_on
from tests.support.lab.guests import STORE, STORE_UUID, STORED_TO, Guest
from tests.support.lab.paths import SUITES
from tests.support.lab.rig import FAILOVER_LIMIT, FOLLOWED, PROTECT_LIMIT, Living, Rig
from tests.support.processes import TIMEOUT, until

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from tests.support.lab.console import Console
    from tests.support.lab.daemons import Daemon
    from tests.support.lab.machine import Machine

JUDGED = 5  # power failures in a campaign
ENDED = 600  # s from what ends protection to the end of its daemon
SECOND_DISK = "/root/second.img"


def protect(rig: Rig) -> tuple[Living, Daemon]:
    """The guest, protected from host a to host b while it writes to its disk, and its primary."""
    rig.make_volumes()
    rig.secondary()
    living = rig.create(STORED)
    primary = rig.primary(living)
    rig.protected(living, primary)
    goes_on(living.console, time.monotonic(), PROTECT_LIMIT)
    return living, primary


def fails_over(rig: Rig, living: Living) -> Console:
    """Pull the plug of host a. The guest goes on on host b, whose console is returned."""
    there = rig.console(rig.b, living.guest.name)
    pulled = time.monotonic()
    rig.a.pull_plug()
    goes_on(there, pulled, FAILOVER_LIMIT)
    return there


def starts_from_disk(rig: Rig, host: Machine, *, whole: bool = True) -> None:
    """Start the guest anew from the disk that a host has. `whole`: that has to be the disk of one moment."""
    host.ssh(f"rm -f {CONSOLES}/guest-{STORED.name}*.log")  # else what it said before counts, too
    begun = time.monotonic()
    console = rig.create(STORED, host=host).console
    goes_on(console, begun, FAILOVER_LIMIT)
    was = found(console, begun)
    assert was.blocks > 0, "the disk is empty"
    assert was.old == 0 or not whole, f"{was.old} blocks are older than others know"


def start_is_refused(rig: Rig, host: Machine, hint: str) -> None:
    """Check that `xl create` fails on `host` with this hint, and leaves no domain."""
    created = host.ssh(f"xl create -q {rig.configure(STORED, host)}", check=False, timeout=FAILOVER_LIMIT)
    assert created.code, "the guest has started"
    assert hint in created.out + created.err, created
    assert not rig.state(host, STORED.name)


def shut_down(rig: Rig, host: Machine) -> None:
    host.ssh(f"xl shutdown -w {STORED.name}", timeout=FAILOVER_LIMIT)
    until(lambda: not rig.state(host, STORED.name), "xl has not destroyed the domain", TIMEOUT)


def sum_of_the_rest(host: Machine) -> str:
    """A sum of what is on the guest's volume beyond what the guest writes to."""
    return host.ssh(f"tail -c +{(STORED_TO << 20) + 1} {STORE} | sha256sum").out


@pytest.mark.parametrize("script", ["vif-bridge", "vif-openvswitch-checkpointd"])
def test_vif_hook_refuses_a_guest_that_another_host_owns(rig: Rig, script: str) -> None:
    """The configuration has no disk, so only the hook of Xen's vif script can call the start gate."""
    rig.make_replica_volumes()
    guest = Guest("diskless", network=True)
    settings = f"""'uuid="{STORE_UUID}"' 'vif=["bridge=guests,script={script}"]'"""
    created = rig.b.ssh(f"xl create -q {rig.configure(guest, rig.b)} {settings}", check=False)
    assert created.code, "the guest has started"
    assert "The guest is not started" in created.out + created.err, created
    assert not rig.state(rig.b, guest.name)


def test_what_a_toolstack_does_to_a_protected_guest(rig: Rig) -> None:
    """A reboot is followed. A disk that is attached or detached ends protection, and so does a save. Each time the
    primary can be started again: it protects the guest with the disks that it has by then.
    """
    living, primary = protect(rig)

    living = rig.reboot(living)
    rig.protected(living, primary, limit=FOLLOWED)
    goes_on(living.console, time.monotonic(), PROTECT_LIMIT)

    for host in (rig.a, rig.b):
        host.ssh(f"rm -f {SECOND_DISK} && truncate -s 2M {SECOND_DISK}")
    rig.assign(STORE_UUID, SECOND_DISK)
    second = f"format=raw,vdev=xvdb,access=rw,script=block-checkpointd,target={SECOND_DISK}"
    for order in (f"block-attach {living.domid} {second}", f"block-detach {living.domid} xvdb"):
        rig.a.ssh(f"xl {order}")
        assert primary.wait(ENDED) == 14, primary.said()
        assert "device" in primary.said()
        primary = rig.primary(living, name=order.split()[0])
        rig.protected(living, primary)
        goes_on(living.console, time.monotonic(), PROTECT_LIMIT)

    rig.a.ssh(f"xl save {living.domid} /root/saved", timeout=ENDED)
    code, said = primary.wait(ENDED), primary.said()
    assert "the guest has ended: moved" in said, said
    assert code == (1 if "did not confirm" in said else 0), said
    restored = time.monotonic()
    rig.a.ssh("xl restore /root/saved && rm /root/saved", timeout=ENDED)
    goes_on(living.console, restored, PROTECT_LIMIT)


@pytest.mark.loses_host
def test_a_guest_never_feels_who_records_its_writes(rig: Rig) -> None:
    """The leg and its keeper are killed and stopped while the guest writes. Protection goes on, or begins anew, and
    nobody has to help. If they die together with engine and watcher, nobody is left to speak for the guest: the standby
    has the host switched off, and goes on.
    """
    living, primary = protect(rig)

    def protected_again() -> None:
        """Protected by epochs that began after now."""
        acked = rig.protected(living, primary)["acked_epoch"]
        rig.protected(living, primary, epochs=acked + 3)

    for who, signal in (("leg", "KILL"), ("leg", "STOP"), ("keeper", "KILL"), ("keeper", "STOP")):
        there = Recorders.on(rig.a)
        rig.a.ssh(f"kill -{signal} {getattr(there, who)}")
        goes_on(living.console, time.monotonic(), FAILOVER_LIMIT)
        protected_again()
    rig.a.ssh(f"kill -KILL {there.leg}")  # the keeper stands still, and replaces nobody
    goes_on(living.console, time.monotonic(), FAILOVER_LIMIT)
    protected_again()

    everybody = (primary.pid, rig.watcher(living), *Recorders.on(rig.a))
    on_b, killed = rig.console(rig.b, living.guest.name), time.monotonic()
    rig.a.ssh(f"kill -KILL {' '.join(map(str, everybody))}")
    goes_on(on_b, killed, FAILOVER_LIMIT)


@pytest.mark.loses_host
def test_a_power_failure_leaves_memory_and_disk_of_one_moment(
    hosts: Mapping[str, Machine],
    power_again: Callable[[], Mapping[str, Machine]],
    rounds: Callable[[int], int],
    record_property: Callable[[str, object], None],
) -> None:
    """After that the guest is shut down in order, and started anew from the disk that it has now."""
    for turn in range(rounds(JUDGED)):
        if turn:
            hosts = power_again()
        with Rig(hosts["a"], hosts["b"]) as rig:
            living, _ = protect(rig)
            rest = sum_of_the_rest(rig.a)
            fails_over(rig, living)
            assert sum_of_the_rest(rig.b) == rest
            shut_down(rig, rig.b)
            starts_from_disk(rig, rig.b)
        record_property("failovers", turn + 1)


@pytest.mark.loses_host
def test_both_hosts_lose_power(rig: Rig) -> None:
    """Neither host starts the guest from its disk without an operator. On its own host it then starts from a disk as it
    would be without checkpointd; on the other one, from a whole epoch.
    """
    living, _ = protect(rig)
    acked = rig.domain(rig.a, "primary")["acked_epoch"]
    goes_on(living.console, time.monotonic(), PROTECT_LIMIT)
    suites = {host.name: SUITES[machine.suite_of(host)] for host in (rig.a, rig.b)}
    for host in (rig.a, rig.b):
        host.pull_plug()
    machine.boot(rig.a.place, suites, print)

    standalone, failover = (f"checkpointd {command} {STORED.name} --force" for command in ("standalone", "failover"))
    start_is_refused(rig, rig.a, standalone)
    start_is_refused(rig, rig.b, failover)
    assert failover in " ".join(rig.b.ssh("checkpointd status").out.split())

    report = rig.a.ssh(standalone).out
    assert "NOT verified: whether the standby has failed over" in report, report
    starts_from_disk(rig, rig.a, whole=False)
    rig.a.ssh(f"xl destroy {STORED.name}")

    # As if host a had never come back.
    report = rig.b.ssh(failover).out
    epoch = re.search(r"the disks of epoch (\d+)", report)
    assert epoch, report
    assert int(epoch[1]) >= acked, "an epoch that had long been acked is not on the disk"
    starts_from_disk(rig, rig.b)


@pytest.mark.loses_host
def test_a_guest_with_a_disk_goes_home(rig: Rig) -> None:
    """After a failover the mended host gets what has changed since. The guest goes back to it as docs/guide/disks.md
    says: shut down on host b, taken over and started on host a.
    """
    living, _ = protect(rig)
    rest = sum_of_the_rest(rig.a)
    there = fails_over(rig, living)
    machine.boot(rig.a.place, {"a": SUITES[machine.suite_of(rig.a)]}, print)
    start_is_refused(rig, rig.a, "The guest runs there")
    daemons.exchange_keys(rig.b, rig.a)
    with Rig(rig.b, rig.a) as reverse:
        reverse.secondary(name="reverse")
        moved = reverse.living(rig.b, STORED, there)
        primary = reverse.primary(moved, name="reverse")
        reverse.protected(moved, primary)
        shut_down(rig, rig.b)
        assert primary.wait(ENDED) == 0, primary.said()
        assert sum_of_the_rest(rig.a) == rest
        report = rig.a.ssh(f"checkpointd failover {STORED.name} --force").out
        assert "every write up to that shutdown" in report, report
        starts_from_disk(rig, rig.a)
