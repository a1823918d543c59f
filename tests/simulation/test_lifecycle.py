"""stop, configure, `cluster shutdown` and drain, with a fault at each step. A is the owner, B the standby.

A command is one write to etcd, so each of these runs as if its command had been killed.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

import pytest

from checkpointd.cluster.machine import lifecycle, limits, problems
from checkpointd.ha.schema import Desired
from checkpointd.ha.term import Cause
from tests.support.simulation.cluster import Cluster
from tests.support.simulation.event_loop import SECOND
from tests.support.simulation.host import UUID
from tests.support.simulation.schedules import apply_all

FAULTS = [
    "power-off a",
    *(
        pytest.param(fault, marks=pytest.mark.slow)
        for fault in (
            "power-off b",
            "power-off a; power-off b",
            "power-off a; power-on a",
            "kill a agent; start-agent a",
            "kill a engine",
            "cut a - all",
            "cut a - b replication",
            "quorum lost",
        )
    ),
]


def after(commands: str) -> Cluster:
    world = Cluster()
    apply_all(world, commands)
    return world


def is_complete(world: Cluster) -> bool:
    return not (world.etcd.spec.shutdown or world.etcd.spec.change)


def boots(world: Cluster) -> int:
    return sum(event.endswith("guest boots") for event in world.history)


def interrupted(command: str, fault: str) -> Iterator[Cluster]:
    """Yield a repaired cluster for each action that the owner executes for `command`, after `fault` at that action."""

    def run_to(step: int) -> Cluster:
        world = after(command)
        start = len(world.trace)
        world.wait(
            lambda: sum("a: agent executes" in text for _, text in world.trace[start:]) >= step or is_complete(world)
        )
        return world

    for step in count():
        world = run_to(step)
        last = is_complete(world)
        apply_all(world, f"{fault}; wait 6")
        world.repair()
        yield world
        if last:
            assert step > 4
            return


@pytest.mark.parametrize("command", ["stop-guest", "destroy-guest"])
def test_stop_ends_guest_without_failover_and_lasts_through_reboots(command: str) -> None:
    world = after(f"{command}; wait 8")
    assert (world.etcd.spec.desired, world.etcd.record.is_stopped, is_complete(world)) == (Desired.STOPPED, True, True)
    apply_all(world, "power-off a; wait 5; power-on a")
    assert world.serving(20) == []
    world.apply("start-guest")
    assert (world.settle(), boots(world)) == (world.host("a"), 1)


@pytest.mark.parametrize("fault", FAULTS)
def test_stop_with_fault_at_each_step_leaves_guest_stopped(fault: str) -> None:
    for world in interrupted("stop-guest", fault):
        with world.reporting(fault):
            world.run(25)
            assert (world.etcd.spec.desired, is_complete(world), boots(world)) == (Desired.STOPPED, True, 0)
            assert not any(host.domain for host in world.hosts)
            world.apply("start-guest")
            world.settle(stable=0.5)


@pytest.mark.parametrize("fault", FAULTS)
def test_configure_with_fault_at_each_step_is_applied(fault: str) -> None:
    for world in interrupted("configure larger", fault):
        with world.reporting(fault):
            world.settle(stable=0.5)
            spec = world.etcd.spec
            assert (spec.info.config, spec.failure) == ({"setting": "larger"}, None)
            assert world.guest_config == spec.info.config
            assert boots(world) <= 1 + ("power-off a" in fault)


def test_configure_that_does_not_boot_returns_to_previous_definition() -> None:
    world = after("configure unbootable")
    world.settle()
    assert world.guest_config == {}
    assert "The boot with the new definition has failed" in str(world.etcd.spec.failure)


def test_configure_of_stopped_guest_takes_effect_at_its_start() -> None:
    world = after("stop-guest; wait 8; configure larger")
    assert world.serving(10) == []
    world.apply("start-guest")
    world.settle()
    assert world.guest_config == {"setting": "larger"}


@pytest.mark.parametrize("command", ["stop-guest", "configure larger"])
def test_request_that_guest_ignores_is_cancelled(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SHUTDOWN_LIMIT", 5 * SECOND)
    world = after(command)
    world.guest_ignores_shutdown, record = True, world.etcd.record
    world.settle()
    assert (world.etcd.spec.failure, world.etcd.record) == (problems.SHUTDOWN_TIMEOUT, record)
    world.apply("guest a crash")
    world.settle()
    assert world.guest_config == {}


@pytest.mark.parametrize(("delay", "destroyed"), [(1, True), (8, False)])
def test_forced_stop_destroys_guest_only_until_its_lease_expires(delay: int, *, destroyed: bool) -> None:
    world = after(f"kill a agent; destroy-guest; wait {delay}")
    world.guest_ignores_shutdown = True
    apply_all(world, "start-agent a; wait 4")
    assert (world.host("a").domain is None) == destroyed


def test_start_during_shutdown_boots_guest_again() -> None:
    world = after("stop-guest")
    world.wait(lambda: "ShutDownGuest" in world.trace[-1][1])
    world.apply("start-guest")
    assert (world.settle(), boots(world)) == (world.host("a"), 1)


@pytest.mark.parametrize(
    "commands",
    [
        "guest a poweroff; start-guest",
        "freeze a agent; guest a poweroff; wait 8; start-guest; wait 6",
        "kill a agent; guest a poweroff; wait 8; start-guest",
        "etcd-takes 6; guest a poweroff; wait 3; start-guest; wait 6",
        "power-off a; wait 8; freeze b agent; guest b poweroff; wait 8; start-guest",
        "etcd-takes 6; start-guest; wait 3; guest a poweroff; start-guest",
        "toolstack a fails; etcd-takes 15; guest a poweroff; wait 2; etcd-takes 0; wait 6; start-guest; wait 15",
    ],
)
def test_start_is_not_overridden_by_an_earlier_observation(commands: str) -> None:
    world = after(commands)
    world.repair()
    world.settle(stable=0.5)
    assert boots(world) == 1


def test_start_of_running_guest_does_not_undo_its_next_poweroff() -> None:
    assert after("start-guest; wait 3; guest a poweroff; wait 8").etcd.spec.desired is Desired.STOPPED


def test_start_boots_once_if_guest_powers_off_before_it_is_observed() -> None:
    world = after("stop-guest; wait 8; start-guest")
    world.wait(lambda: boots(world) == 1)
    apply_all(world, "guest a poweroff; wait 8")
    assert (world.etcd.spec.desired, boots(world)) == (Desired.STOPPED, 1)


def test_start_that_is_withdrawn_during_the_boot_leaves_guest_stopped() -> None:
    world = after("stop-guest; wait 8; start-guest")
    world.wait(lambda: boots(world) == 1)
    world.etcd.spec = lifecycle.withdraw_start(world.etcd.read().guests[UUID])
    world.run(8)
    assert (world.etcd.spec.desired, world.host("a").domain) == (Desired.STOPPED, None)


def test_withdrawn_start_does_not_boot_later() -> None:
    world = after(
        "stop-guest; wait 8; toolstack a fails; start-guest; until etcd: term 6, owner a, standby none (stop)"
    )
    world.etcd.spec = lifecycle.withdraw_start(world.etcd.read().guests[UUID])
    apply_all(world, "wait 2; toolstack a works")
    assert world.serving(30) == []


@pytest.mark.parametrize("delay", [0, 1, 5])
def test_withdrawn_unprotect_never_leaves_guest_half_removed(delay: int) -> None:
    """The owner's compare-and-swap is applied before, or after, the withdrawal."""
    world = after(f"etcd-takes {delay}")
    before = world.etcd.spec
    world.etcd.edit_spec(desired=Desired.UNMANAGED)
    world.wait(lambda: world.etcd.pending > 0)
    apply_all(world, "wait 0.5; etcd-takes 0")
    world.etcd.spec = lifecycle.withdraw_unprotect(world.etcd.read().guests[UUID], before)
    assert (world.etcd.spec == before) == (delay > 0)
    if delay:
        assert world.settle(stable=6) is world.host("a")


def test_cluster_shutdown_and_start_keep_owner_and_standby() -> None:
    world = after("power-off b; wait 5; recover")
    before = world.etcd.record
    assert before.standby != world.etcd.spec.preferred_standby
    apply_all(world, "cluster-shutdown; wait 8; cluster-shutdown; power-off a; wait 5; power-off b; power-off c")
    world.repair()
    assert (world.serving(10), world.etcd.spec.starts_with_cluster) == ([], True)
    world.apply("start-guest")
    world.settle()
    assert (world.etcd.record.owner, world.etcd.record.standby) == (before.owner, before.standby)
    assert Cause.FAILOVER not in [record.cause for record in world.etcd.history]
    assert (world.etcd.spec.starts_with_cluster, world.etcd.spec.next_standby) == (False, None)


@pytest.mark.parametrize(
    "commands",
    ["stop-guest; cluster-shutdown", "guest a poweroff; wait 5; cluster-shutdown", "cluster-shutdown; stop-guest"],
)
def test_guest_that_was_stopped_separately_does_not_start_with_cluster(commands: str) -> None:
    assert not after(f"{commands}; wait 5").etcd.spec.starts_with_cluster


def test_drained_guest_records_its_host_until_it_has_returned() -> None:
    world = after("drain a; wait 10; drain b; wait 10")
    assert (world.etcd.record.owner, world.etcd.spec.drained_from) == (world.host("c").id, world.host("a").id)
    apply_all(world, "recover; switchover-to a")
    assert (world.settle(), world.etcd.spec.drained_from) == (world.host("a"), None)


@pytest.mark.parametrize(("fault", "owner"), [("power-off a", "b"), ("power-off a; power-off b", "b")])
def test_switchover_whose_owner_is_lost_does_not_take_effect_later(fault: str, owner: str) -> None:
    world = after(f"switchover-to c; {fault}; wait 10")
    world.repair()
    assert world.settle() is world.host(owner)
