"""The guest survives the loss of its owner at any moment of a change between `mirrored` and `protected`."""

from __future__ import annotations

import pytest

from checkpointd.primary.machine import PrimaryState
from tests.support.simulation.schedules import MODES, apply_all
from tests.support.simulation.world import World

TAKEOVER = 10.0  # s until the guest must serve again
SYNC = "guest-uses 64"  # so that a sync of the memory has many parts
# The setup, and the commands that start a change. None of them may cost the disks.
CHANGES = {
    "to --mode disks": ("", "mode disks"),
    "to --mode remus": (f"{SYNC}; mode disks", "mode remus"),
    "standby without memory": ("", "memory {standby} full; wait 0.5; memory {standby} free"),
    "failed audit": (SYNC, "memory {standby} fails-audit"),
    "damaged replica": (SYNC, "memory {standby} takes 1; memory {standby} damaged"),
    "guest does not suspend": ("", "guest a fsfreeze 4 timeout 0.5; wait 2.5"),
    "slow link": ("", "load busy; link 1; wait 2.5"),
    "switchover": (f"{SYNC}; mode disks", "{switchover}"),
}
SWITCHOVER = {"pair": "switchover a", "cluster": "switchover-to {standby}"}
DURATION = 2.5  # s that each change takes, at most


def lose_owner_after(mode: str, change: str, seconds: float, seed: int) -> tuple[World, PrimaryState | None]:
    """Return the world after the takeover, and the state of the engine that has lost its power."""
    setup, commands = CHANGES[change]
    world = MODES[mode].create(seed, setup)
    owner, (standby,) = world.hosts[0], (host for host in world.hosts if host.promotable_replica() is not None)
    with world.reporting(f"{change}, and a power failure after {seconds} s"):
        apply_all(world, commands.replace("{switchover}", SWITCHOVER[mode]).format(standby=standby))
        world.run(seconds)
        state = owner.engine.machine.state if owner.engine else None
        world.apply("power-off a")
        world.wait(lambda: standby.domain is not None, TAKEOVER)
        world.wait(lambda: f"client: replies from {standby}" in world.history, TAKEOVER)
    return world, state


@pytest.mark.parametrize("moments", [3, pytest.param(25, marks=pytest.mark.slow)])
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("mode", MODES)
def test_guest_serves_without_a_command_after_the_loss_of_its_owner(mode: str, change: str, moments: int) -> None:
    """The simulation's checks verify that no write is lost, and that no boot discards a sound checkpoint."""
    for moment in range(moments):
        world, state = lose_owner_after(mode, change, DURATION * (moment + 0.3) / moments, moment)
        assert state in (PrimaryState.MIRRORED, PrimaryState.PROTECTED, PrimaryState.HANDED_OVER, None)
        assert not any(entry.startswith("operator") for entry in world.history)


@pytest.mark.parametrize("mode", MODES)
def test_sync_of_the_memory_delays_no_client(mode: str) -> None:
    world = MODES[mode].create(0, "mode disks")
    apply_all(world, "guest-uses 200; link 10; mode remus; until a: protected by b; no-outage")
    assert world.history == ["a: protected by b"]


@pytest.mark.parametrize("mode", MODES)
def test_later_sync_of_the_memory_delays_no_client_on_a_link_that_has_become_slow(mode: str) -> None:
    world = MODES[mode].create(0, "guest-uses 200")
    apply_all(world, "mode disks; wait 5; link 10; wait 1; mode remus; until a: protected by b; no-outage")


OBSTACLES = {"does not suspend": "guest a fsfreeze 900 timeout 0.5", "too busy": "load oversized; link 3"}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_switchover_in_a_cluster_fails_soon_if_the_memory_cannot_be_synced(obstacle: str) -> None:
    world = MODES["cluster"].create(0, f"{SYNC}; mode disks")
    apply_all(world, f"{OBSTACLES[obstacle]}; switchover-to b; wait 50")
    owner = world.host("a")
    assert world.serving(1) == [owner]
    assert not owner.engine.machine.policy.replicates_memory


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_guest_whose_memory_cannot_be_synced_leaves_a_rebooting_host_by_a_boot(obstacle: str) -> None:
    world = MODES["cluster"].create(0, f"{SYNC}; mode disks")
    apply_all(world, f"{OBSTACLES[obstacle]}; announce-reboot a; until b: guest boots; wait 3")
    assert world.serving(1) == [world.host("b")]


def test_mirrored_guest_does_not_reboot_for_a_fault_with_which_it_can_serve() -> None:
    world = MODES["pair"].create(0, "mode disks")
    apply_all(world, "state-dir a dead; wait 10; state-dir a works; storage a hangs; wait 8; storage a works")
    world.apply("survives 5")
    assert world.is_protected()


@pytest.mark.parametrize("fault", ["storage a fails", "storage a hangs", "uplink a down"])
@pytest.mark.parametrize("mode", MODES)
def test_mirrored_guest_that_cannot_serve_boots_on_its_standby(mode: str, fault: str) -> None:
    world = MODES[mode].create(0, "mode disks")
    apply_all(world, f"{fault}; until b: guest boots; wait 3")
    assert world.serving(1) == [world.host("b")]


def test_switchover_of_a_busy_mirrored_guest_is_not_refused_for_a_slow_first_ack() -> None:
    """The first part of a sync is so small that its ack does not show the speed of the link."""
    for seed in range(4):
        world = MODES["pair"].create(seed, "mode disks")
        apply_all(world, "load busy; wait 1; mode remus; until a: protected by b; wait 1; mode disks; wait 1")
        apply_all(world, "switchover a; survives 5")
        assert world.serving(1) == [world.host("b")]
