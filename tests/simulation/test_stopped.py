"""The disks of a stopped guest. A is its owner at first, and B its standby."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import count

import pytest

from checkpointd.cluster.machine import lifecycle, problems, stopped
from checkpointd.cluster.reports import VolumeReport
from checkpointd.cluster.summary import GuestSummary
from checkpointd.ha.schema import Desired
from tests.support.simulation import bugs, cluster
from tests.support.simulation.cluster import Cluster
from tests.support.simulation.event_loop import SECOND, ViolationError
from tests.support.simulation.host import UUID
from tests.support.simulation.schedules import apply_all

STOP = "stop-guest; wait 8"


@pytest.fixture(autouse=True)
def _short_reboot_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stopped, "REBOOT_LIMIT", 40 * SECOND)


def after(commands: str) -> Cluster:
    world = Cluster()
    with world.reporting(commands):
        apply_all(world, commands)
    return world


def roles(world: Cluster) -> str:
    """Return the names of the owner and the standby of the stopped guest, whose disks must be equal."""
    record = world.etcd.record
    hosts = [host for id_ in (record.owner, record.standby) for host in world.hosts if host.id == id_]
    assert record.is_stopped, world.format_trace()
    assert hosts[0].disk == hosts[-1].disk
    return "".join(host.name for host in hosts)


def status(world: Cluster) -> GuestSummary:
    return next(host.agent for host in world.hosts if host.agent).summary().guests[0]


def test_protected_guest_has_two_copies_without_a_sync() -> None:
    world = after(STOP)
    assert (roles(world), status(world).copies, status(world).is_safe) == ("ab", ("a", "b"), True)
    assert not any("StartLearner" in text for _, text in world.trace)


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        (f"{STOP}; drain a", "bc"),
        (f"{STOP}; drain b", "ac"),
        (f"{STOP}; drain a; drain b", "ca"),
        (f"{STOP}; power-off c; drain a", "ba"),
        (f"{STOP}; power-off a; drain a; wait 10", "bc"),
        (f"{STOP}; power-off b; drain a", "ca"),
        (f"{STOP}; switchover-to b", "ba"),
        (f"{STOP}; switchover-to c", "ca"),
        (f"{STOP}; power-off c; switchover-to c; wait 15; power-on c", "ab"),
        (f"{STOP}; power-off a", "ab"),
        (f"{STOP}; power-off b", "ab"),
        (f"{STOP}; power-off a; wait 50", "bc"),
        (f"{STOP}; power-off b; wait 50", "ac"),
        (f"{STOP}; cut a - b agents; power-off c; wait 50", "ab"),
        (f"{STOP}; storage a fails; wait 50", "bc"),
        (f"{STOP}; storage b fails; wait 30", "ac"),
        (f"{STOP}; volume a modified; drain a; wait 50", "ab"),
        (f"{STOP}; volume a ahead; drain a", "a"),
        ("cluster-shutdown; wait 8; power-off a; wait 50", "ab"),
        ("cluster-shutdown; wait 8; power-off b; wait 50", "ab"),
        (f"power-off b; power-off c; wait 5; {STOP}; power-on c", "ac"),
        ("kill a engine; guest a poweroff", "ab"),
    ],
)
def test_copies_follow_the_hosts_and_guest_starts_afterwards(commands: str, expected: str) -> None:
    world = after(f"{commands}; wait 20")
    with world.reporting(commands):
        assert roles(world) == expected
        apply_all(world, "volume a intact; recover")


@pytest.mark.parametrize(
    "fault", ["power-off a", "cut a - all", "cut a - all etcd", "kill a agent", "storage a fails", "state-dir a dead"]
)
def test_start_without_owner_boots_on_standby_and_owner_returns_as_standby(fault: str) -> None:
    world = after(f"{STOP}; {fault}; start-guest; wait 16; xl-create a")
    assert world.serving(1) == [world.host("b")]
    world.repair()
    world.apply("power-off c")
    assert world.settle() is world.host("b")


@pytest.mark.parametrize("fault", ["power-off a", "power-off b", "storage a fails", "volume a modified"])
def test_status_reports_a_single_copy(fault: str) -> None:
    guest = status(after(f"{STOP}; {fault}; wait 5"))
    assert (len(guest.copies), guest.is_safe, guest.detail and guest.detail.code) == (1, False, "single-copy")


def test_stop_completes_while_the_owner_shuts_down() -> None:
    world = after(f"announce-reboot a; {STOP}")
    assert (roles(world), world.etcd.spec.shutdown) == ("ab", None)


@pytest.mark.parametrize("work", ["drain b", "drain b; wait 0.5; kill a agent; start-agent a"])
def test_single_copy_is_first_sent_to_the_drained_host_with_recent_volumes(
    monkeypatch: pytest.MonkeyPatch, work: str
) -> None:
    monkeypatch.setattr(cluster, "VolumeReport", lambda **_: VolumeReport(allocated=1 << 40, dirty={"shared": 0}))
    world = after(f"wait 3; kill a engine; guest a poweroff; {work}; wait 20")
    standbys = [each.standby for each in world.etcd.history if each.is_stopped]
    assert standbys == [None, world.host("b").id, world.host("c").id]


def test_host_that_the_stopped_guest_has_left_is_not_used_after_its_start() -> None:
    world = after(f"{STOP}; drain b; wait 10; power-off c; start-guest; wait 20")
    assert (world.serving(1), world.etcd.record.standby) == ([world.host("a")], None)


def test_refused_start_keeps_the_second_copy_for_a_switchover() -> None:
    world = after(f"{STOP}; volume a modified; start-guest; wait 20")
    world.etcd.spec = lifecycle.withdraw_start(world.etcd.read().guests[UUID])
    assert (roles(world), world.etcd.spec.desired) == ("ab", Desired.STOPPED)
    apply_all(world, "switchover-to b; wait 5; start-guest; wait 5")
    assert world.serving(1) == [world.host("b")]


@pytest.mark.parametrize("move", ["drain a", "switchover-to c", "power-off a"])
@pytest.mark.parametrize("added_disk", ["", "xvdb"])
def test_new_definition_follows_the_guest_unless_it_adds_a_disk(added_disk: str, move: str) -> None:
    world = after(f"{STOP}; configure larger {added_disk}; {move}; wait 10; start-guest")
    assert world.serving(8)
    expected = ({}, problems.CHANGE_AFTER_MOVE) if added_disk else ({"setting": "larger"}, None)
    assert (world.guest_config, world.etcd.spec.failure) == expected


def test_added_disk_is_kept_until_the_guest_returns() -> None:
    failed_move = "power-off c; switchover-to c; wait 15"
    world = after(f"{STOP}; configure larger xvdb; switchover-to b; wait 5; {failed_move}; switchover-to a; wait 5")
    apply_all(world, "start-guest; wait 5")
    assert world.guest_config == {"setting": "larger"}


@pytest.mark.parametrize(
    "work",
    [
        f"{STOP}; drain a",
        f"wait 3; drain a; wait 5; {STOP}",
        f"{STOP}; drain a; wait 10; drain b",
        f"{STOP}; power-off a; drain a; wait 15; power-on a",
    ],
)
def test_stopped_guest_returns_to_its_drained_host(work: str) -> None:
    world = after(f"{work}; wait 10; undrain a; wait 3")
    assert lifecycle.returns_to(world.etcd.read().guests[UUID], world.host("a").id)
    apply_all(world, "switchover-to a; wait 10")
    assert (roles(world)[0], world.etcd.spec.drained_from) == ("a", None)


@pytest.mark.parametrize("state", [STOP, "wait 3"])
@pytest.mark.parametrize("drained", "ab")
def test_blocked_drain_names_the_standby_once_the_guest_has_left(drained: str, state: str) -> None:
    world = after(f"{state}; power-off c; wait 3; drain {drained}; wait 10")
    reported = [host.agent.reconciler.problem(UUID) for host in world.hosts if host.agent]
    assert f"standby {drained} is drained" in str(next(filter(None, reported)))


def test_modified_standby_does_not_take_over() -> None:
    assert roles(after(f"{STOP}; power-off a; volume b modified; start-guest; wait 30")) == "ab"


def test_unprotect_lets_only_the_owner_boot() -> None:
    world = after(f"{STOP}; switchover-to b; wait 5")
    world.etcd.edit_spec(desired=Desired.UNMANAGED)
    apply_all(world, "wait 5; xl-create a; xl-create b")
    assert world.serving(1) == [world.host("b")]


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault",
    [
        "power-off a",
        "power-off b",
        "power-off c",
        "xl-create a; xl-create b; xl-create c",
        "etcd-takes 6; wait 1; etcd-takes 0",
    ],
)
def test_stop_and_drain_with_fault_at_each_step_loses_nothing(fault: str) -> None:
    """Once the record has named two hosts, the guest starts without the one that has failed."""

    def run_to(step: int) -> tuple[Cluster, bool]:
        world = after("guest a poweroff; drain a")
        start = len(world.trace)

        def is_reached() -> bool:
            return sum("agent executes" in text for _, text in world.trace[start:]) >= step

        world.run(20, until=is_reached)
        return world, is_reached()

    for step in count():
        world, has_more = run_to(step)
        with world.reporting(f"{fault} at step {step}"):
            if not has_more:
                assert (roles(world), step > 10) == ("bc", True)
                return
            had_two_copies = any(each.is_stopped and each.standby for each in world.etcd.history)
            apply_all(world, f"{fault}; undrain a; start-guest")
            assert world.serving(20) or not had_two_copies
            world.repair()
            world.settle(stable=0.5)


@pytest.mark.parametrize(
    ("plant", "commands"),
    [
        (bugs.keep_the_permit_of_a_stopped_guest, f"{STOP}; cut a - all etcd agents; xl-create a"),
        (
            bugs.take_any_generation_for_the_final_one,
            f"{STOP}; power-off b; power-off c; start-guest; wait 5; {STOP}; power-on b; wait 10; power-off a",
        ),
        (
            bugs.take_a_partial_replica_for_a_final_one,
            "quorum lost; storage b hangs; wait 5; kill a engine; guest a poweroff; storage b works; quorum regained; "
            "wait 10; power-off a",
        ),
    ],
)
def test_planted_bug_loses_a_write(
    monkeypatch: pytest.MonkeyPatch, plant: Callable[[pytest.MonkeyPatch], None], commands: str
) -> None:
    assert after(f"{commands}; start-guest; wait 16").serving(1)
    plant(monkeypatch)
    with pytest.raises(ViolationError, match=r"^(lost write|two copies):"):
        after(f"{commands}; start-guest; wait 16")


@pytest.mark.parametrize(("command", "expected"), [("stop-guest", "ac"), ("cluster-shutdown", "ab")])
def test_second_copy_moves_to_another_zone_unless_the_cluster_is_shut_down(command: str, expected: str) -> None:
    world = after(f"{command}; wait 8")
    for host, zone in zip(world.hosts, "112", strict=True):
        world.etcd.hosts[host.id] = replace(host.member, zone=zone)
    world.run(20)
    assert roles(world) == expected
