"""After a site failure, the stable storage of a pair does not show whether its standby has every confirmed write
(docs/design/testing.md, "The standby of a pair may be outdated").
"""

from __future__ import annotations

from itertools import count
from types import SimpleNamespace

import pytest

from checkpointd.ha import ownership
from tests.support.simulation.cluster import Cluster
from tests.support.simulation.event_loop import SECOND
from tests.support.simulation.liveness import Excuse, LivenessOracle
from tests.support.simulation.pair import Pair
from tests.support.simulation.schedules import apply_all
from tests.support.simulation.world import World

IDLE = "client idle; wait 1"
WRITE_IN_FLIGHT = f"{IDLE}; drop Epoch; client active; wait 0.3; client idle"
NO_REPLIES = "drop HelloAck; drop NoReplica; drop Invalidated; drop ResyncRequest; drop Refused"
SITE_FAILURE = "power-off a; power-off b"
RETURN = "deliver Epoch; power-on a; power-on b"
CANNOT_BOOT = ("storage a fails", "storage a hangs", "toolstack a fails")
LOSSES_OF_THE_REPLICA = (
    "memory b full",
    "kill b secondary",
    "state-dir a dead; kill b secondary",
    "state-dir b dead; memory b full",
    "state-dir a dead; state-dir b dead; memory b full",
)


def pair_for(commands: str) -> Pair:
    """Return a new pair. A standby without memory loses the whole replica only in a session without disk epochs."""
    return Pair(setup="protocol b 17" if "memory b full" in commands else "")


def run(monkeypatch: pytest.MonkeyPatch, commands: str) -> Pair:
    """Apply the commands to a new pair, whose random IDs and times are the same in each call."""
    ids = count()
    monkeypatch.setattr(ownership, "secrets", SimpleNamespace(token_hex=lambda _: f"{next(ids):016x}"))
    monkeypatch.setattr(ownership, "time", SimpleNamespace(time=lambda: 1.0))
    world = pair_for(commands)
    apply_all(world, commands)
    return world


def readable_storage(world: Pair) -> list[object]:
    return [
        (host.store.durable, host.journal_epoch, host.stored_position, host.disk if host.storage == "works" else None)
        for host in world.hosts
    ]


def outcome(world: World, commands: str) -> str:
    oracle = LivenessOracle(world)
    apply_all(world, commands)
    return oracle.check()


@pytest.mark.parametrize("loss", LOSSES_OF_THE_REPLICA)
@pytest.mark.parametrize("fault", CANNOT_BOOT)
def test_current_and_outdated_standby_leave_the_same_stable_storage(
    monkeypatch: pytest.MonkeyPatch, loss: str, fault: str
) -> None:
    """In one run the owner learns that the replica is lost, and confirms a write. In the other that reply is lost."""
    outdated = run(monkeypatch, f"{WRITE_IN_FLIGHT}; {loss}")
    outdated.wait(lambda: not outdated.oracles.is_current(outdated.host("b").disk))
    current = run(monkeypatch, f"{WRITE_IN_FLIGHT}; {loss}; {NO_REPLIES}")
    current.run((outdated.now - current.now) / SECOND)
    for world in (current, outdated):
        apply_all(world, f"{SITE_FAILURE}; {fault}")
    assert current.oracles.is_current(current.host("b").disk)
    assert not outdated.oracles.is_current(outdated.host("b").disk)
    assert readable_storage(current) == readable_storage(outdated)
    for world in (current, outdated):
        apply_all(world, f"{RETURN}; wait 5")
    assert readable_storage(current) == readable_storage(outdated)


@pytest.mark.parametrize("fault", ["storage a fails", "storage a hangs"])
def test_idle_guest_and_outdated_standby_leave_the_same_storage_if_the_owners_volume_is_unreadable(
    monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    end = f"{SITE_FAILURE}; {fault}; {RETURN}; wait 5"
    current = run(monkeypatch, f"{IDLE}; {end}")
    outdated = run(monkeypatch, f"{WRITE_IN_FLIGHT}; kill b secondary; wait 2; {end}")
    assert current.oracles.is_current(current.host("b").disk)
    assert not outdated.oracles.is_current(outdated.host("b").disk)
    assert readable_storage(current) == readable_storage(outdated)


@pytest.mark.parametrize("loss", LOSSES_OF_THE_REPLICA)
def test_guest_serves_after_the_loss_of_its_replica_although_nothing_can_be_stored(loss: str) -> None:
    """With a failed state directory, these would be outages if its host had to store that the standby is outdated."""
    world = pair_for(loss)
    apply_all(world, f"drop Epoch; {loss}; wait 2")
    assert world.serving(1) == [world.host("a")]


@pytest.mark.parametrize("before", [WRITE_IN_FLIGHT, IDLE])
@pytest.mark.parametrize("fault", ["storage a fails", "storage a hangs"])
def test_standby_that_may_be_outdated_is_excused_only_in_a_pair(before: str, fault: str) -> None:
    commands = f"{before}; {SITE_FAILURE}; {fault}; {RETURN}"
    assert outcome(Pair(), commands) == Excuse.POSSIBLY_OUTDATED.name
    assert outcome(Cluster(), commands) == "serves"


@pytest.mark.parametrize("mode", [Pair, Cluster])
@pytest.mark.parametrize("before", [IDLE, WRITE_IN_FLIGHT, f"{WRITE_IN_FLIGHT}; kill b secondary; wait 2"])
@pytest.mark.parametrize("fault", ["toolstack a fails", "uplink a down"])
def test_owner_that_cannot_run_the_guest_sends_its_disks(mode: type[Pair | Cluster], before: str, fault: str) -> None:
    world = mode()
    assert outcome(world, f"{before}; {SITE_FAILURE}; {fault}; {RETURN}") == "serves"
    assert world.serving(1) == [world.host("b")]
    world.apply("recover")


@pytest.mark.parametrize("fault", ["toolstack b fails", "storage b fails", "storage b hangs", "uplink b down"])
def test_guest_returns_from_a_host_that_cannot_boot_it_after_an_offline_switchover(fault: str) -> None:
    world = Pair()
    moved = f"{WRITE_IN_FLIGHT}; {SITE_FAILURE}; {RETURN}; wait 2; switchover-offline a"
    apply_all(world, moved)
    assert world.host("b").record.is_owner
    assert outcome(world, fault) == "serves"
    assert world.serving(1) == [world.host("a")]
    world.apply("recover")


@pytest.mark.parametrize("first", "ab")
@pytest.mark.parametrize("fault", ["", "cut a - all", "state-dir b unsynced", f"{SITE_FAILURE}; {RETURN}; wait 2"])
def test_only_one_host_boots_after_an_offline_switchover(first: str, fault: str) -> None:
    world = Pair()
    apply_all(world, f"{SITE_FAILURE}; {RETURN}; wait 2; switchover-offline a; {fault}")
    apply_all(world, f"xl-create {first}; xl-create a; power-off b; power-on b; wait 2; xl-create b; xl-create a")
    world.apply("recover")


@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize(
    "commands",
    [
        SITE_FAILURE + "; storage b {}; power-on a; power-on b",
        SITE_FAILURE + "; power-on a; power-on b; wait 3; storage b {}; kill b secondary",
        "storage b {}; guest a reboot",
    ],
)
def test_owner_boots_although_the_volume_of_the_standby_is_unreadable(commands: str, fault: str) -> None:
    world = Pair()
    oracle = LivenessOracle(world)
    apply_all(world, commands.format(fault))
    assert oracle.check() == "serves"
    apply_all(world, "storage b works; recover")
