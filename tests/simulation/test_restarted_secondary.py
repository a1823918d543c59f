"""A pair's secondary loses its replica of the memory while the owner's storage has failed (docs/design/switchover.md,
"A restarted secondary").
"""

from __future__ import annotations

import pytest

from tests.support.simulation.event_loop import TICK
from tests.support.simulation.host import Domain
from tests.support.simulation.liveness import Excuse, LivenessOracle
from tests.support.simulation.pair import Pair
from tests.support.simulation.schedules import apply_all

FAULTS = ["fails", "hangs"]
RESTARTS = [
    "wait 1.6; kill b secondary",
    "wait 1.6; power-off b; wait 40; power-on b",
    "wait 1.6; kill b secondary; wait 5; kill b secondary; wait 20; kill b secondary",
    "wait 1.6; drop Handover; wait 4; kill b secondary; deliver Handover",
    "wait 1.6; cut a - b; kill b secondary; wait 60; reconnect a - b",
]
KEPT = "storage a hangs; wait 1.6; kill b secondary; wait 5"  # b has refused the session


def run(commands: str) -> Pair:
    world = Pair()
    with world.reporting(commands):
        apply_all(world, f"on-peer-loss fence; {commands}")
    return world


def old_domain(world: Pair) -> Domain:
    domain = world.host("a").domain
    assert domain is not None
    return domain


def boots(world: Pair) -> list[str]:
    return [each.split()[-3] for each in world.history if each.endswith("guest boots")]


@pytest.mark.parametrize("client", ["active", "idle"])
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("restart", RESTARTS)
def test_standby_boots_the_guest_without_an_operator(client: str, fault: str, restart: str) -> None:
    world = run(f"wait 1; client {client}; storage a {fault}; {restart}; wait 50; client active")
    assert (world.serving(1), boots(world), world.host("a").domain) == ([world.host("b")], ["b:"], None)
    world.apply("recover")


@pytest.mark.parametrize("fault", FAULTS)
def test_guest_keeps_its_memory_if_the_storage_recovers_in_time(fault: str) -> None:
    world = run(f"client idle; storage a {fault}; wait 1.6; kill b secondary; wait 25; storage a works; wait 2")
    world.apply("client active")
    assert (world.serving(1), boots(world)) == ([world.host("a")], [])


@pytest.mark.parametrize("fault", ["toolstack b fails", "storage b fails", "storage b hangs"])
def test_guest_that_the_standby_cannot_boot_resumes_once_the_owners_storage_works(fault: str) -> None:
    world = run(f"{KEPT}; {fault}; wait 60; storage a works; wait 70")
    assert (world.serving(1), boots(world)) == ([world.host("a")], [])


def test_handover_that_arrives_after_the_storage_has_recovered_is_declined() -> None:
    world = run(KEPT)
    apply_all(world, "drop Handover; wait 50")
    assert old_domain(world).held
    apply_all(world, "storage a works; wait 1; deliver Handover; wait 5")
    assert (world.serving(1), boots(world)) == ([world.host("a")], [])


def test_standby_that_was_rolled_back_by_one_write_does_not_boot_the_guest() -> None:
    world = run("wait 1")
    standby = world.host("b")
    snapshot = standby.disk, standby.journal_epoch
    apply_all(world, f"wait {TICK}; storage a hangs; power-off b; wait 1.6")
    assert not world.oracles.is_current(snapshot[0])
    standby.disk, standby.journal_epoch = snapshot
    apply_all(world, "power-on b; wait 90; storage a works; wait 5")
    assert (world.serving(1), boots(world)) == ([world.host("a")], [])


def test_owner_that_has_released_output_without_the_standby_does_not_hand_its_disks_over() -> None:
    world = run("kill b secondary; drop Epoch; wait 3; storage a hangs; wait 1.6; kill b secondary; wait 90")
    assert (boots(world), old_domain(world).held) == ([], False)


def test_engine_that_has_had_no_session_has_no_evidence_about_the_standbys_disks() -> None:
    world = Pair()
    oracle = LivenessOracle(world)
    apply_all(world, f"{KEPT}; kill a engine")
    assert oracle.check() == Excuse.OUTDATED.name
    assert not old_domain(world).buffering


def test_engine_that_has_found_the_replica_hands_the_disks_over() -> None:
    world = run("storage a hangs; kill a engine; drop SwitchoverRequest; wait 2.5; kill b secondary; wait 50")
    assert (world.serving(1), boots(world)) == ([world.host("b")], ["b:"])


@pytest.mark.parametrize("before", ["", "storage a works;"])
def test_primary_that_is_stopped_before_its_storage_has_failed_releases_the_output(before: str) -> None:
    world = run(f"{KEPT}; {before} stop-primary a; wait 0.2")
    assert "a: primary exits with 0" in world.history
    assert not old_domain(world).buffering


def test_guest_that_powers_off_ends_the_primary_without_an_error() -> None:
    world = run(f"{KEPT}; guest a poweroff; wait 0.5")
    assert "a: primary exits with 0" in world.history


def test_guest_that_has_rebooted_starts_as_soon_as_its_storage_works() -> None:
    world = run(f"{KEPT}; guest a reboot; wait 1; storage a works; wait 4")
    assert (world.serving(1), boots(world)) == ([world.host("a")], ["a:"])


def test_guest_is_not_handed_to_a_standby_without_a_state_directory() -> None:
    """That standby could neither claim the guest nor decline it."""
    world = run(f"{KEPT}; state-dir b dead; wait 60; storage a works; wait 3")
    assert (world.serving(1), boots(world)) == ([world.host("a")], [])


def test_standby_boots_the_guest_once_its_state_directory_works() -> None:
    world = run(f"{KEPT}; state-dir b dead; wait 60; state-dir b works; wait 5")
    assert (world.serving(1), boots(world)) == ([world.host("b")], ["b:"])


@pytest.mark.parametrize(
    "commands",
    [
        "storage a fails; wait 1; kill b secondary; storage a works",  # the guest has received an I/O error
        "storage a fails; wait 1.6; kill b secondary; wait 5; guest a crash",
        f"{KEPT}; state-dir a dead",
        f"{KEPT}; restart b secondary",
        f"{KEPT}; delay a > b 0.7; delay b > a 0.7",
        f"{KEPT}; storage b hangs; wait 45; kill b secondary; storage b works",
    ],
)
def test_standby_boots_the_guest_despite_a_further_event(commands: str) -> None:
    world = run(f"{commands}; wait 50")
    assert (world.serving(1), boots(world), world.host("a").domain) == ([world.host("b")], ["b:"], None)


def test_guest_on_storage_that_stalls_repeatedly_keeps_its_memory() -> None:
    world = run(KEPT + "; storage a works; wait 0.3; storage a hangs; wait 9" * 6 + "; storage a works; wait 3")
    assert (len(world.serving(1)), boots(world)) == (1, [])


def test_secondary_that_is_stopped_after_its_claim_boots_the_guest_first() -> None:
    slow_boot = "until b: owner in term 2; storage b hangs; restart b secondary; wait 2; storage b works"
    world = run(f"{KEPT}; wait 20; {slow_boot}; wait 10")
    assert (world.serving(1), boots(world)) == ([world.host("b")], ["b:"])
    assert "b: secondary exits" in world.history


def test_standby_that_cannot_reach_the_owner_boots_the_guest_only_once_the_link_returns() -> None:
    """Until then it has no evidence that the owner has not continued without it."""
    world = run("wait 1")
    oracle = LivenessOracle(world)
    apply_all(world, "storage a fails; wait 1.6; kill b secondary; cut a - b")
    assert oracle.check() == Excuse.ONE_OF_A_PAIR.name
    apply_all(world, "reconnect a - b; wait 40")
    assert (world.serving(1), boots(world)) == ([world.host("b")], ["b:"])


def test_damaged_guest_continues_on_repaired_storage_if_the_restarted_standby_cannot_claim_it() -> None:
    world = run("state-dir b dead; wait 3; storage a fails; wait 1; storage a works; kill b secondary; wait 20")
    assert (world.serving(1), old_domain(world).damaged) == ([], True)
    world.apply("wait 20")
    assert (world.serving(1), boots(world)) == ([world.host("a")], [])
