"""The guest serves whenever a current copy can run it, although its faults are never repaired."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from typing import TypeAlias

import pytest

from checkpointd.cluster.machine import actions
from checkpointd.cluster.machine.placement import Placement
from checkpointd.ha.term import Cause
from tests.support.simulation import bugs
from tests.support.simulation.cluster import Cluster, ClusterHost
from tests.support.simulation.colo import SecondaryVm
from tests.support.simulation.event_loop import TICK, ViolationError
from tests.support.simulation.liveness import Excuse, LivenessOracle, explore
from tests.support.simulation.pair import Pair, PairHost
from tests.support.simulation.schedules import MODES, apply_all
from tests.support.simulation.world import World

Plant: TypeAlias = Callable[[pytest.MonkeyPatch], None]

ALL_OFF = "power-off a; power-off b; power-off c"
ALL_ON = "power-on a; power-on b; power-on c"
AFTER_A_STALL = "storage a hangs; wait 5; storage a works; recover"  # b runs the guest, in its hold-down
ROLLED_BACK = f"snapshot b; wait 5; {ALL_OFF}; roll-back b"
OVERRIDE = "quorum lost; power-off b; wait 3; force-standalone a; wait 3; quorum regained; wait 9"


def outcome(world: World, commands: str) -> tuple[str, list[str]]:
    """Apply the commands, and make their faults permanent. Return the outcome, and each start of the guest."""
    with world.reporting(commands):
        oracle = LivenessOracle(world)
        apply_all(world, commands)
        result = oracle.check()
    return result, [each for each in world.history if re.search(r"guest (boots|resumes from the replica)$", each)]


@pytest.mark.parametrize(("mode", "schedules"), [("pair", 50), ("cluster", 40)])
def test_random_permanent_faults_leave_the_guest_down_only_with_an_excuse(mode: str, schedules: int) -> None:
    outcomes = Counter(explore(mode, seed)[1] for seed in range(schedules))
    assert outcomes["serves"] > schedules // 2


@pytest.mark.parametrize("mode", MODES)
def test_standby_without_which_the_owner_has_continued_is_excused(mode: str) -> None:
    commands = "client idle; wait 1; kill b secondary; drop Epoch; wait 2; storage a fails"
    assert outcome(MODES[mode].create(0), commands) == (Excuse.OUTDATED.name, [])


# The first seed is one that has shown the bug. It only saves time: if it no longer does, the search continues.
@pytest.mark.representative
@pytest.mark.parametrize(
    ("mode", "plant", "check", "first_seed"),
    [
        ("cluster", bugs.ignore_the_owners_position, "lost write", 41),
        ("cluster", bugs.leave_an_override_unpublished, "output commit|two copies", 37),
        ("cluster", bugs.retry_a_failing_boot_forever, "liveness", 6),
        ("cluster", bugs.hold_down_a_guest_that_cannot_serve, "liveness", 70),
        ("cluster", bugs.never_yield_to_a_slow_standby, "liveness", 17),
        ("pair", bugs.never_yield_to_a_slow_standby, "liveness", 17),
        ("pair", bugs.release_output_to_a_restarted_secondary, "liveness", 10),
        ("cluster", bugs.clear_the_up_to_date_flag_at_a_shutdown, "liveness", 238),
        ("cluster", bugs.remove_the_standby_when_the_engine_dies, "liveness", 11),
        ("cluster", bugs.outdate_the_standby_of_an_owner_without_storage, "liveness", 48),
        ("cluster", bugs.invalidate_the_replica_while_both_disks_hang, "liveness", 129),
        ("cluster", bugs.keep_a_guest_whose_start_is_blocked, "liveness", 0),
        ("cluster", bugs.keep_a_guest_in_the_term_of_its_boot, "liveness", 0),
    ],
)
def test_planted_bug_is_found_by_random_permanent_faults(
    monkeypatch: pytest.MonkeyPatch, mode: str, plant: Plant, check: str, first_seed: int
) -> None:
    plant(monkeypatch)
    for seed in range(first_seed, first_seed + 1000):
        try:
            explore(mode, seed)
        except ViolationError as violation:
            if re.match(f"({check}):", str(violation)):
                return
    pytest.fail("No schedule has shown the bug.")


# -------------------------------------------------------------------- a standby that was rolled back


@pytest.mark.parametrize(
    "since_the_snapshot",
    [
        "wait 5",
        "guest a reboot; wait 5",
        "kill a engine; wait 5",
        "kill b secondary; wait 5",
        "client idle; wait 2; snapshot b; drop Epoch; client active; wait 12",  # the later writes are not replicated
    ],
)
@pytest.mark.parametrize("owner_delay", [0, 5, 15])
def test_standby_that_was_rolled_back_leaves_the_guest_to_its_owner(since_the_snapshot: str, owner_delay: int) -> None:
    """After 10 s the standby has claimed the guest, and has not booted it yet."""
    world = Cluster()
    commands = (
        f"drain c; snapshot b; {since_the_snapshot}; {ALL_OFF}; deliver Epoch; roll-back b; power-on b; power-on c"
    )
    result, starts = outcome(world, f"{commands}; wait {owner_delay}; power-on a")
    assert "b: rolled back" in world.history
    assert (result, starts[-1]) == ("serves", "a: guest boots")
    world.settle()


@pytest.mark.parametrize("direction", "-<>")
@pytest.mark.parametrize("owner_delay", [1, 5])
def test_standby_that_was_rolled_back_waits_for_an_owner_that_reaches_only_etcd(
    direction: str, owner_delay: int
) -> None:
    commands = f"{ROLLED_BACK}; cut a {direction} b agents; power-on b; power-on c; wait {owner_delay}; power-on a"
    assert outcome(Cluster(), commands) == ("serves", ["a: guest boots"])


@pytest.mark.parametrize("absence", ["power-off a", "kill a agent", f"{ALL_OFF}; power-on b; power-on c"])
def test_standby_that_has_detected_its_rollback_does_not_boot_without_its_owner(absence: str) -> None:
    commands = f"{ROLLED_BACK}; cut a - all etcd; {ALL_ON}; wait 6; {absence}; wait 40; reconnect a - all; power-on a"
    assert outcome(Cluster(), commands) == ("serves", ["a: guest boots"])


@pytest.mark.parametrize("third_host", ["power-on c", "drain c"])
def test_owner_that_returns_after_the_boot_of_older_disks_is_reported_and_not_overwritten(third_host: str) -> None:
    world = Cluster()
    apply_all(world, f"{ROLLED_BACK}; power-on b; {third_host}; wait 30; power-on a; wait 30")
    assert world.oracles.abandoned == world.host("a").disk
    assert "rolled back" in str(world.host("b").survey().guests[0].split_brain)
    world.apply("recover")
    assert world.host("b").survey().guests[0].split_brain is None


UNRECORDED = "drain c; storage b slow; state-dir a dead; snapshot b"  # the owner does not yield to a slow standby


@pytest.mark.parametrize(
    "writes",
    [
        "wait 6",
        "wait 6; client idle; wait 2",
        "wait 6; client idle; wait 2; power-off b; wait 1; quorum lost",
        "wait 6; state-dir a works; wait 0.1; state-dir a dead; wait 3; client idle; wait 2",
        "client idle; wait 2; snapshot b; drop Epoch; client active; wait 12",  # the later writes are not replicated
    ],
)
@pytest.mark.parametrize("owner_delay", [0, 30])
def test_rollback_after_the_repair_of_the_owners_state_directory_is_detected(writes: str, owner_delay: int) -> None:
    world = Cluster()
    apply_all(world, f"{UNRECORDED}; {writes}; state-dir a works; wait 3; {ALL_OFF}; deliver Epoch; roll-back b")
    assert "b: rolled back" in world.history
    apply_all(world, f"quorum regained; power-on b; power-on c; wait {owner_delay}; power-on a; wait 30")
    assert world.host("b").survey().guests[0].split_brain if owner_delay else world.host("a").domain
    apply_all(world, "client active; recover")


@pytest.mark.parametrize("seconds", [0.2, 0.5, 0.8])
def test_restarted_engine_of_an_idle_guest_stores_the_position(seconds: float) -> None:
    world = Cluster()
    term = world.etcd.record.term
    apply_all(world, f"wait {3 + seconds}; client idle; wait 0.3; kill a engine; wait 10")
    assert world.etcd.record.term == term
    assert world.host("a").stored_position == world.host("b").journal_epoch


def test_restarted_engine_does_not_lower_the_position() -> None:
    world = Cluster()
    owner = world.host("a")
    apply_all(world, "client idle; wait 3")
    # As after a period of unbuffered output, if the resync is not on the standby's volumes yet.
    position = owner.stored_position = owner.stored_position._replace(number=owner.stored_position.number + 1)
    apply_all(world, "kill a engine; wait 10")
    assert owner.stored_position >= position


@pytest.mark.parametrize("repair", ["kill a engine; state-dir a works", "state-dir a works; kill a engine"])
def test_guest_fails_over_if_the_engine_dies_while_it_cannot_store_the_position(repair: str) -> None:
    commands = f"{UNRECORDED}; wait 6; client idle; wait 2; {repair}; client active; wait 20"
    assert outcome(Cluster(), commands) == ("serves", ["b: guest resumes from the replica"])


@pytest.mark.parametrize(
    ("commands", "is_injected"),
    [
        (f"{UNRECORDED}; wait 6", False),
        (f"{UNRECORDED}; wait 6; state-dir a works", False),
        (f"{UNRECORDED}; wait 6; power-off a; state-dir a works; wait 3", False),
        ("storage b slow; snapshot b; wait 3; state-dir a dead; wait 6", True),
        ("storage b slow; state-dir a full; snapshot b; wait 6", True),
        ("state-dir c dead; snapshot b; wait 6", True),
    ],
)
def test_rollback_is_injected_only_if_the_owner_could_store_a_position(commands: str, is_injected: bool) -> None:
    world = Cluster()
    apply_all(world, f"{commands}; {ALL_OFF}; roll-back b; recover")
    assert ("b: rolled back" in world.history) == is_injected


def test_older_disks_that_have_not_booted_yet_leave_the_guest_to_the_newer_ones() -> None:
    commands = f"{ROLLED_BACK}; toolstack b fails; power-on b; wait 30; power-on a; wait 5; toolstack b works"
    assert outcome(Cluster(), f"{commands}; power-on c") == ("serves", ["a: guest boots"])


def test_older_disks_that_have_not_booted_yet_do_not_boot_beside_newer_ones_that_have_failed() -> None:
    world = Cluster()
    apply_all(world, f"{ROLLED_BACK}; toolstack b fails; power-on b; wait 30; storage a fails; power-on a; wait 5")
    apply_all(world, "toolstack b works; power-on c; wait 30")
    assert world.host("b").problem == "split-brain"
    world.apply("recover")
    assert world.host("a").domain


# -------------------------------------------------------------------- an override


@pytest.mark.parametrize("absence", ["kill a agent", "cut a - all", "power-off a; wait 30; power-on a"])
def test_former_standby_boots_no_second_copy_after_an_override(absence: str) -> None:
    world = Cluster()
    apply_all(world, f"drain c; {OVERRIDE}")
    assert "etcd: term 4, owner a, standby none (forced)" in world.history
    apply_all(world, f"{absence}; wait 30; recover")


def test_override_is_published_by_another_host_if_its_own_has_no_etcd() -> None:
    world = Cluster()
    apply_all(world, "cut a - all etcd; power-off b; wait 3; force-standalone a; wait 1")
    world.host("b").is_kept_off = False
    apply_all(world, "client idle; power-on b; wait 5; client active; cut a - all; wait 30")
    assert (world.etcd.record.owner, world.host("b").domain) == (world.host("a").id, None)


@pytest.mark.parametrize(
    ("override", "forced", "other"),
    [
        ("power-off b; wait 3; force-standalone a", "a", "b"),
        (f"{ALL_OFF}; power-on b; wait 3; force-failover b", "b", "a"),
    ],
)
@pytest.mark.parametrize("absence", ["cut {} - all", "kill {} agent", "power-off {}"])
def test_override_is_published_by_a_host_that_has_seen_it_before_the_quorum_returned(
    override: str, forced: str, other: str, absence: str
) -> None:
    world = Cluster()
    apply_all(world, f"quorum lost; {override}; wait 5; client idle")
    world.host(other).is_kept_off = False
    apply_all(world, f"power-on {other}; wait 5; {absence.format(forced)}; wait 5; quorum regained; wait 40")
    assert (world.etcd.record.owner, world.host(other).domain) == (world.host(forced).id, None)


def test_override_is_published_by_a_host_that_has_never_had_the_guest() -> None:
    world = Cluster()
    apply_all(world, "cut a - all etcd; power-off b; wait 3; force-standalone a; wait 5")
    assert "etcd: term 4, owner a, standby none (forced)" in world.history
    assert world.host("c").record.term == 0


def test_override_whose_write_has_failed_releases_no_output() -> None:
    commands = "state-dir a unsynced; quorum lost; power-off b; wait 3; force-standalone a; wait 5; power-off a"
    assert outcome(Cluster(), f"{commands}; state-dir a works; quorum regained; {ALL_ON}")[0] == "serves"


# -------------------------------------------------------------------- a host that cannot boot the guest


@pytest.mark.parametrize(
    ("commands", "host"),
    [
        (f"drain c; {ALL_OFF}; toolstack b fails; {ALL_ON}", "a"),
        (f"drain c; {ALL_OFF}; toolstack b fails; power-on b; wait 60; power-on a", "a"),
        (f"{ALL_OFF}; toolstack a fails; toolstack b fails; {ALL_ON}", "c"),
        ("toolstack a fails; guest a crash", "b"),
        ("stop-guest; wait 5; toolstack a fails; start-guest", "b"),
    ],
)
def test_guest_whose_boots_fail_moves_to_a_host_that_can_boot_it(commands: str, host: str) -> None:
    assert outcome(Cluster(), commands) == ("serves", [f"{host}: guest boots"])


@pytest.mark.parametrize("outage", [ALL_OFF, "shut-down a; shut-down b; shut-down c; wait 30"])
@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize(
    "standby_returns", ["wait 15; power-on b", "wait 400; power-on b", "cut b - all etcd; power-on b; wait 90"]
)
def test_owner_that_returns_with_failed_storage_leaves_the_guest_to_a_late_standby(
    outage: str, fault: str, standby_returns: str
) -> None:
    commands = f"{outage}; storage a {fault}; power-on a; power-on c; {standby_returns}; reconnect b - all"
    assert outcome(Cluster(), commands) == ("serves", ["b: guest boots"])


def test_owner_that_returns_with_a_modified_volume_leaves_the_guest_to_a_late_standby() -> None:
    commands = f"{ALL_OFF}; volume a modified; power-on a; power-on c; wait 60; power-on b"
    assert outcome(Cluster(), commands) == ("serves", ["b: guest boots"])


def test_owner_whose_storage_returns_late_boots_without_its_standby() -> None:
    commands = f"{ALL_OFF}; storage a fails; power-on a; power-on c; wait 60; storage a works"
    assert outcome(Cluster(), commands) == ("serves", ["a: guest boots"])


def test_guest_that_boots_nowhere_moves_ever_less_often_and_boots_once_it_can() -> None:
    world = Cluster()
    apply_all(world, "toolstack a fails; toolstack b fails; toolstack c fails; guest a crash; wait 600")
    assert 3 < world.etcd.record.term < 60
    assert outcome(world, "toolstack a works; toolstack b works; toolstack c works")[0] == "serves"


# -------------------------------------------------------------------- a guest that cannot serve


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("fault", ["storage {} fails", "storage {} hangs", "uplink {} down"])
@pytest.mark.parametrize("obstacle", ["hold-down", "slow standby"])
def test_guest_that_cannot_serve_moves_with_its_memory(mode: str, fault: str, obstacle: str) -> None:
    world = MODES[mode].create(0)
    apply_all(world, AFTER_A_STALL if obstacle == "hold-down" else "storage b slow; wait 1")
    owner = next(each for each in world.hosts if each.domain)
    world.history.clear()
    world.apply(fault.format(owner))
    world.require_survival(25)


@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize(
    "then",
    [
        "kill b secondary",
        "power-off b; wait 20; power-on b",
        "power-off b; wait 400; power-on b",
        "kill a engine; kill b secondary",
        "kill b secondary; wait 5; kill a engine",
        "guest a crash; kill b secondary",
        "guest a reboot; kill b secondary",
        "quorum lost; kill b secondary; wait 60; quorum regained",
    ],
)
def test_guest_on_failed_storage_boots_on_a_standby_that_has_lost_its_replica(fault: str, then: str) -> None:
    assert outcome(Cluster(), f"wait 3; storage a {fault}; wait 1.5; {then}") == ("serves", ["b: guest boots"])


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_secondary_that_is_stopped_first_takes_over_from_failed_storage(mode: str, fault: str) -> None:
    world = MODES[mode].create(0)
    commands = f"wait 3; storage a {fault}; wait 1.5; restart b secondary"
    assert outcome(world, commands) == ("serves", ["b: guest resumes from the replica"])
    assert "b: secondary exits" in world.history


@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize(
    ("obstacle", "repair"),
    [
        ("quorum lost", "quorum regained"),
        ("uplink b down", "uplink b up"),
        ("kill b agent", "announce-reboot b; power-off b; wait 60; undrain b; power-on b"),
    ],
)
def test_secondary_that_cannot_take_over_exits_and_stays_up_to_date(fault: str, obstacle: str, repair: str) -> None:
    world = Cluster()
    apply_all(world, f"power-off c; {obstacle}; wait 8; storage a {fault}; wait 1.5; restart b secondary; wait 25")
    assert "b: secondary exits" in world.history
    assert outcome(world, repair) == ("serves", ["b: guest boots"])


@pytest.mark.parametrize(("repair", "starts"), [("uplink b up", 1), ("storage a works", 0)])
def test_secondary_of_a_pair_does_not_exit_with_the_only_sound_copy(repair: str, starts: int) -> None:
    world = Pair()
    apply_all(world, "uplink b down; storage a hangs; wait 1.5; restart b secondary; wait 60")
    assert "b: secondary exits" not in world.history
    assert outcome(world, repair) == ("serves", ["b: guest resumes from the replica"] * starts)
    assert "b: secondary exits" in world.history


@pytest.mark.parametrize("seconds", [0, 0.2, 0.5])
def test_new_engine_tests_its_storage_before_a_secondary_may_exit(seconds: float) -> None:
    commands = f"storage a hangs; wait 1.6; restart b secondary; wait {seconds}; kill a engine"
    assert outcome(Pair(), commands) == ("serves", ["b: guest resumes from the replica"])


@pytest.mark.parametrize("obstacle", ["storage b fails", "uplink b down", "volume b modified"])
def test_standby_that_cannot_claim_does_not_block_storage_that_works_again(obstacle: str) -> None:
    commands = f"wait 3; power-off b; storage a fails; wait 5; storage a works; {obstacle}; power-on b; wait 240"
    assert outcome(Cluster(), commands) == ("serves", [])


def test_standby_that_cannot_claim_is_kept_while_the_owners_storage_fails() -> None:
    commands = "wait 3; power-off b; storage a fails; uplink b down; power-on b; wait 400; uplink b up"
    assert outcome(Cluster(), commands) == ("serves", ["b: guest boots"])


@pytest.mark.parametrize("fault", ["storage b fails", "storage b hangs", "state-dir b dead"])
def test_rebooted_owner_does_not_wait_for_a_standby_that_cannot_store_its_claim(fault: str) -> None:
    assert outcome(Cluster(), f"power-off a; wait 1; {fault}; power-on a") == ("serves", ["a: guest boots"])


def test_guest_that_has_received_errors_boots_on_a_standby_that_has_lost_its_replica() -> None:
    commands = "wait 3; power-off b; storage a fails; wait 5; storage a works; power-on b"
    assert outcome(Cluster(), commands) == ("serves", ["b: guest boots"])


@pytest.mark.parametrize("quorum", ["lost", "regained"])
def test_guest_whose_storage_recovers_keeps_its_memory_beside_a_restarted_secondary(quorum: str) -> None:
    commands = f"quorum {quorum}; storage a hangs; wait 1.5; kill b secondary; wait 20; storage a works"
    assert outcome(Cluster(), commands) == ("serves", [])


@pytest.fixture
def unkillable_engines(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make frozen engines survive StopEngine, as a process does while it is in uninterruptible I/O."""
    execute = ClusterHost.execute

    def execute_without_kill(host: ClusterHost, action: actions.Action) -> object:
        survives = isinstance(action, actions.StopEngine) and host.engine and host.engine.is_frozen
        return None if survives else execute(host, action)

    monkeypatch.setattr(ClusterHost, "execute", execute_without_kill)


@pytest.mark.usefixtures("unkillable_engines")
@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize("moment", ["wait 0", "wait 20", "until b: owner in term 3"])
def test_guest_on_failed_storage_boots_on_its_standby_whenever_its_engine_hangs(fault: str, moment: str) -> None:
    commands = f"wait 3; storage a {fault}; power-off b; wait 1.5; power-on b; {moment}; freeze a engine; wait 150"
    world = Cluster()
    apply_all(world, commands)
    assert world.history.count("b: guest boots") == 1
    assert outcome(world, "thaw a engine") == ("serves", ["b: guest boots"])


@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize("seconds", [2, 15], ids=["hung engine", "killed engine"])
def test_owner_with_failed_storage_keeps_its_standby_during_a_blocked_reboot(fault: str, seconds: int) -> None:
    reboot = "guest a reboot; freeze a guest; wait 90"
    commands = f"wait 3; power-off b; storage a {fault}; freeze a engine; wait {seconds}; {reboot}; power-on b"
    assert outcome(Cluster(), commands) == ("serves", ["b: guest boots"])


@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize("engine", ["freeze a engine", "kill a engine"])
def test_owner_without_etcd_starts_no_engine_on_failed_storage(fault: str, engine: str) -> None:
    commands = f"wait 3; cut a - all etcd; kill b secondary; storage a {fault}; {engine}"
    assert outcome(Cluster(), commands) == ("serves", ["b: guest boots"])


@pytest.mark.parametrize("fault", ["storage a fails", "storage a hangs; freeze a engine"])
@pytest.mark.parametrize(
    "obstacle",
    [
        "toolstack b fails; wait 10; toolstack b works",
        "until-standby-is promoting; kill b secondary",
        "until-standby-is promoting; power-off b; wait 5; power-on b",
    ],
)
def test_cluster_does_not_return_a_guest_to_failed_storage(fault: str, obstacle: str) -> None:
    assert outcome(Cluster(), f"wait 3; {fault}; {obstacle}") == ("serves", ["b: guest boots"])


def test_cluster_returns_a_guest_with_its_memory_to_storage_that_works_again() -> None:
    commands = "wait 3; storage a hangs; until-standby-is promoting; kill b secondary; wait 20; storage a works"
    assert outcome(Cluster(), commands) == ("serves", [])


@pytest.mark.usefixtures("unkillable_engines")
@pytest.mark.parametrize(
    "commands",
    [
        "kill b secondary; freeze a engine",
        "toolstack b fails; freeze a engine; wait 20; toolstack b works",
        "storage a hangs; freeze a engine; kill b secondary; wait 20; storage a works",
        "kill b secondary; state-dir a dead; kill a engine",
    ],
)
def test_guest_boots_on_its_standby_if_its_owner_cannot_replace_its_engine(commands: str) -> None:
    world = Cluster()
    apply_all(world, f"wait 3; {commands}; wait 150")
    assert (world.history.count("b: guest boots"), world.serving(1)) == (1, [world.host("b")])


@pytest.mark.usefixtures("unkillable_engines")
def test_alternating_faults_of_a_former_owner_do_not_extend_the_wait_for_it() -> None:
    world = Cluster()
    apply_all(world, "wait 3; freeze a engine; until-standby-is promoting; kill b secondary")
    apply_all(world, "storage a hangs; wait 4; storage a works; wait 15; " * 4)
    assert "b: guest boots" in world.history


def test_former_owner_on_its_reserve_of_space_resumes_the_guest_when_it_regains_etcd() -> None:
    takeover = "kill b secondary; cut a - all; until b: owner in term 3"
    commands = f"wait 3; state-dir a on-reserve; {takeover}; reconnect a - all agents; wait 5; reconnect a - all"
    assert outcome(Cluster(), commands) == ("serves", [])


@pytest.mark.usefixtures("unkillable_engines")
@pytest.mark.parametrize("engine", ["wait 0", "kill a engine", "freeze a engine"])
def test_standby_that_was_rolled_back_does_not_boot_beside_a_guest_on_failed_storage(engine: str) -> None:
    world = Cluster()
    standby = world.host("b")
    world.apply("wait 3")
    old = standby.disk, standby.journal_epoch
    apply_all(world, f"wait 5; storage a hangs; wait 1.5; power-off b; {engine}")
    standby.disk, standby.journal_epoch = old
    apply_all(world, "power-on b; wait 120; storage a works; thaw a engine")
    world.require_survival(20)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize("seconds", [20, 200])
def test_guest_keeps_its_memory_if_only_the_standbys_storage_recovers(mode: str, fault: str, seconds: int) -> None:
    commands = f"storage a {fault}; storage b hangs; wait {seconds}; storage b works"
    assert outcome(MODES[mode].create(0), commands) == ("serves", ["b: guest resumes from the replica"])


@pytest.mark.parametrize("mode", MODES)
def test_guest_continues_if_only_the_owners_storage_recovers(mode: str) -> None:
    commands = "storage a hangs; storage b hangs; wait 20; storage a works"
    assert outcome(MODES[mode].create(0), commands) == ("serves", [])


@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize(
    ("obstacle", "repair"),
    [
        ("until a: guest paused; state-dir b dead", "state-dir b works"),
        ("until b: owner in term 2; state-dir b dead", "state-dir b works"),
        ("toolstack b fails", "toolstack b works"),
    ],
)
@pytest.mark.parametrize("seconds", [0.1, 60])
def test_pair_does_not_return_a_guest_to_failed_storage(fault: str, obstacle: str, repair: str, seconds: float) -> None:
    commands = f"storage a {fault}; {obstacle}; wait {seconds}; {repair}"
    assert outcome(Pair(), commands) == ("serves", ["b: guest resumes from the replica"])


@pytest.mark.parametrize("seconds", [6, 60])
def test_pair_returns_a_guest_to_storage_that_works_again(seconds: int) -> None:
    commands = f"storage a hangs; toolstack b fails; wait {seconds}; storage a works"
    assert outcome(Pair(), commands) == ("serves", [])


@pytest.mark.parametrize("commands", ["storage b slow; wait 1; switchover a", "storage b slow; storage a hangs"])
def test_planned_move_and_stall_wait_for_a_slow_standby(commands: str) -> None:
    world = Pair()
    apply_all(world, f"{commands}; wait 8")
    assert "a: switchover failed" in world.history
    assert world.host("b").domain is None


def test_yield_that_was_relinquished_is_repeated_with_another_standby() -> None:
    assert outcome(Cluster(), "toolstack b fails; uplink a down") == ("serves", ["c: guest resumes from the replica"])


def test_yield_to_the_only_standby_is_repeated_after_a_back_off() -> None:
    world = Cluster()
    apply_all(world, "power-off c; toolstack b fails; uplink a down; wait 120")
    assert world.history.count("a: guest paused") < 10
    assert outcome(world, "toolstack b works") == ("serves", ["b: guest resumes from the replica"])


@pytest.mark.parametrize("standby_fault", ["toolstack b fails", "state-dir b full"])
def test_failed_yield_of_a_pair_is_repeated_after_a_back_off(standby_fault: str) -> None:
    """A relinquish ends the term, and with it the engine. A claim that cannot be stored ends neither."""
    world = Pair()
    apply_all(world, f"{standby_fault}; uplink a down; wait 120")
    assert 3 < world.history.count("a: guest paused") < 8
    assert outcome(world, "toolstack b works; state-dir b works") == ("serves", ["b: guest resumes from the replica"])


@pytest.mark.parametrize("standby_fault", ["toolstack b fails", "state-dir b full"])
@pytest.mark.parametrize("then", ["wait 0", "power-off a; state-dir a works; power-on a"])
def test_guest_serves_after_a_failed_yield_for_its_state_directory(standby_fault: str, then: str) -> None:
    world = Pair()
    apply_all(world, f"{standby_fault}; state-dir a dead; until a: guest unpaused")
    world.require_survival(1)
    apply_all(world, f"{then}; recover")


@pytest.mark.parametrize("policy", ["block", "fence"])
@pytest.mark.parametrize(
    "faults",
    [
        "storage a fails; wait 2; kill a engine",
        "storage a hangs; wait 2; kill a engine",
        "storage a fails; kill a engine",
        "kill a engine; storage a hangs",
        "storage a fails; wait 2; kill a engine; wait 5; kill a engine",
        "storage a fails; wait 2; kill a engine; guest a crash",
        "storage a fails; wait 2; kill a engine; wait 5; power-off a",
    ],
)
def test_standby_keeps_the_only_sound_copy_until_its_state_directory_is_repaired(policy: str, faults: str) -> None:
    commands = f"on-peer-loss {policy}; state-dir b dead; {faults}; wait 60; state-dir b works"
    assert outcome(Pair(), commands) == ("serves", ["b: guest resumes from the replica"])


@pytest.mark.parametrize(
    "faults", ["wait 1; storage a works; wait 3; kill a engine", "wait 2; kill a engine; wait 20; storage a works"]
)
def test_standby_without_a_state_directory_keeps_the_copy_from_before_a_past_io_error(faults: str) -> None:
    commands = f"state-dir b dead; storage a fails; {faults}; wait 20; state-dir b works"
    assert outcome(Pair(), commands) == ("serves", ["b: guest resumes from the replica"])


@pytest.mark.parametrize("fault", ["works", "hangs"])
def test_new_engine_on_working_storage_continues_without_a_standby_that_has_no_state_directory(fault: str) -> None:
    world = Pair()
    faults = f"state-dir b dead; storage a {fault}; wait 2; kill a engine; wait 20; storage a works"
    assert outcome(world, f"on-peer-loss fence; {faults}") == ("serves", [])
    assert all(host.powered for host in world.hosts)


def test_output_is_released_after_a_relinquish_although_a_fence_has_failed_since() -> None:
    world = Pair()
    apply_all(world, "on-peer-loss fence; fence-of b fails; toolstack b fails; switchover a; until a: guest unpaused")
    apply_all(world, "cut a - b; wait 9; state-dir a dead; reconnect a - b")
    world.require_survival(3)


def test_host_that_powers_off_gives_its_guest_to_a_slow_standby() -> None:
    assert outcome(Cluster(), "drain c; storage b slow; shut-down a; wait 30") == (
        "serves",
        ["b: guest resumes from the replica"],
    )


def test_guest_that_has_received_errors_while_unprotected_is_synced_and_moved() -> None:
    commands = "power-off b; power-off c; wait 5; storage a fails; wait 1; storage a works; uplink a down; power-on b"
    assert outcome(Cluster(), commands) == ("serves", ["b: guest resumes from the replica"])


# -------------------------------------------------------------------- a poweroff of all hosts


@pytest.mark.parametrize("order", ["abc", "bac", "cba"])
@pytest.mark.parametrize("skew", [0, 6])
@pytest.mark.parametrize("quorum", ["lost", "regained"])
@pytest.mark.parametrize("survivor", "ab")
def test_either_host_boots_the_guest_after_a_poweroff(order: str, skew: int, quorum: str, survivor: str) -> None:
    world = Cluster()
    apply_all(world, f"quorum {quorum}; " + f"; wait {skew}; ".join(f"shut-down {each}" for each in order))
    world.wait(lambda: not any(each.powered for each in world.hosts))
    assert outcome(world, f"quorum regained; power-on {survivor}") == ("serves", [f"{survivor}: guest boots"])


def test_guest_does_not_boot_unknown_to_a_standby_that_has_its_last_writes() -> None:
    world = Cluster()
    apply_all(world, "freeze a agent; guest a poweroff; wait 2; cut a - all; xl-create a")
    assert world.host("b").record.up_to_date
    assert world.history[-1] == "a: start refused (peer-unreachable)"


def test_guest_reboots_without_quorum_once_its_standby_is_outdated() -> None:
    world = Cluster(setup="protocol a 17")  # so that a standby without memory loses the whole replica
    apply_all(world, "quorum lost; memory b full; wait 3; power-off b; guest a reboot; wait 3")
    assert world.serving(1)


# -------------------------------------------------------------------- the death of the engine


@pytest.mark.parametrize("seconds", [0, 0.2, 1, 5])
def test_guest_keeps_its_memory_if_its_host_fails_after_its_engine(seconds: float) -> None:
    world = Cluster()
    apply_all(world, f"client idle; wait 1; kill a engine; wait {seconds}; power-off a; client active")
    world.require_survival(10)


@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_guest_keeps_its_memory_if_its_engine_dies_with_its_storage(fault: str) -> None:
    commands = f"wait 3; storage a {fault}; kill a engine"
    assert outcome(Cluster(), commands) == ("serves", ["b: guest resumes from the replica"])


@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_report_from_before_the_first_epoch_does_not_remove_the_only_sound_copy(fault: str) -> None:
    commands = f"power-off b; until a: protected by c; storage a {fault}; kill a engine"
    assert outcome(Cluster(), commands) == ("serves", ["c: guest resumes from the replica"])


def test_new_engine_fences_a_secondary_that_has_failed_with_the_last_one() -> None:
    assert outcome(Pair(), "on-peer-loss fence; kill a engine; power-off b") == ("serves", [])


# -------------------------------------------------------------------- a takeover that fails or hangs

PAUSED = "switchover a; until a: guest paused"
B_OWNS = "until b: owner in term 2"
# Whether the guest has to boot on a. Otherwise it continues there with its memory.
FAILED_TAKEOVERS = [
    ("power-off a; toolstack b fails; wait 5; power-on a", True),
    ("power-off a; storage b hangs; wait 5; power-on a", True),
    (f"{PAUSED}; storage b hangs", False),
    ("power-off a; storage b fails; wait 5; power-on a", True),
    (f"power-off a; {B_OWNS}; storage b hangs; power-on a", True),
    (f"switchover a; {B_OWNS}; storage b hangs", False),
    (f"{PAUSED}; storage b hangs; wait 1; power-off a; power-on a", True),
    ("fence-of a fails; power-off a; toolstack b fails; wait 5; power-on a", True),
    ("power-off a; toolstack b fails; wait 5; kill b secondary; power-on a", True),
    ("power-off a; toolstack b fails; wait 5; power-off b; power-on b; power-on a", True),
    ("uplink a down; until a: guest paused; storage b hangs; uplink a up", False),
]


@pytest.mark.parametrize(("commands", "boots"), FAILED_TAKEOVERS)
def test_pair_returns_a_guest_that_its_standby_cannot_start(commands: str, boots: bool) -> None:
    world = Pair()
    result, starts = outcome(world, commands)
    assert (result, [each.endswith("a: guest boots") for each in starts]) == ("serves", [True] * boots)
    with world.reporting(commands):  # the job that has hung continues, and must not start a second copy
        apply_all(world, "storage b works; toolstack b works; wait 5; recover")
    assert (world.host("b").domain, world.is_protected()) == (None, True)


STEPS = ["until-standby-is claiming", "until-standby-is claimed", "until-standby-is promoting"]


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize(
    ("cause", "then", "starts"),
    [
        ("power-off a", "wait 5; power-on a", ["a: guest boots"]),
        ("power-off a", "wait 60; power-on a", ["a: guest boots"]),
        ("power-off a", "wait 5; kill b secondary; power-on a", ["a: guest boots"]),
        ("power-off a", "wait 5; power-off b; power-on b; power-on a", ["a: guest boots"]),
        ("switchover-to b", "wait 0", []),
        ("switchover-to b", "wait 1; power-off a; power-on a", ["a: guest boots"]),
        ("cut a - all", "wait 30; reconnect a - all", []),
        ("uplink a down", "wait 0", ["c: guest resumes from the replica"]),
    ],
)
def test_cluster_returns_a_guest_whose_standby_loses_its_storage_in_the_takeover(
    cause: str, step: str, fault: str, then: str, starts: list[str]
) -> None:
    world, commands = Cluster(), f"{cause}; {step}; storage b {fault}; {then}"
    assert outcome(world, commands) == ("serves", starts)
    with world.reporting(commands):  # the job that has hung continues, and must not start a second copy
        apply_all(world, "storage b works; wait 5; recover")
    assert "b: guest resumes from the replica" not in world.history


@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_cluster_returns_a_guest_to_storage_that_works_again_after_an_error(fault: str) -> None:
    commands = f"storage a fails; {STEPS[1]}; storage b {fault}; wait 30; storage a works"
    assert outcome(Cluster(), commands) == ("serves", [])


@pytest.mark.parametrize("third", ["wait 0", "power-off c"])
def test_cluster_moves_the_disks_of_a_guest_that_its_standby_can_neither_resume_nor_boot(third: str) -> None:
    assert outcome(Cluster(), f"power-off a; toolstack b fails; wait 5; power-on a; {third}")[0] == "serves"


WITHOUT_MEMORY = "power-off a; kill b secondary"
BOOT_TERM = "until-boot-term-of b"


@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize(
    ("before", "then"),
    [
        (f"{WITHOUT_MEMORY}; until b: owner in term 3", "power-on a"),
        (f"{WITHOUT_MEMORY}; {BOOT_TERM}", "power-on a"),
        (f"{WITHOUT_MEMORY}; until b: owner in term 4", "power-on a"),
        (f"{WITHOUT_MEMORY}; {BOOT_TERM}", "wait 200; power-on a"),
        (f"{WITHOUT_MEMORY}; {BOOT_TERM}", "power-off b; power-on b; power-on a"),
        (f"{WITHOUT_MEMORY}; {BOOT_TERM}", "wait 1; power-off b; power-on b; wait 30; power-on a"),
        (f"{WITHOUT_MEMORY}; {BOOT_TERM}", "wait 1; kill b agent; power-on a"),
        (f"power-off a; toolstack b fails; {BOOT_TERM}", "power-on a"),
        (f"power-off a; toolstack b fails; {BOOT_TERM}; wait 5", "power-on a"),
        ("power-off a; toolstack b fails; until etcd: term 5, owner b, standby none (stop)", "power-on a"),
    ],
)
def test_cluster_returns_a_guest_whose_new_owner_loses_its_storage_before_the_first_boot(
    before: str, fault: str, then: str
) -> None:
    world, commands = Cluster(), f"{before}; storage b {fault}; {then}"
    assert outcome(world, commands) == ("serves", ["a: guest boots"])
    with world.reporting(commands):  # the boot that has hung continues, and must not start a second copy
        apply_all(world, "storage b works; toolstack b works; wait 5; recover")
    assert "b: guest boots" not in world.history


@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_former_owner_keeps_its_domain_until_the_first_boot_is_admitted(fault: str) -> None:
    commands = f"cut a - all; toolstack b fails; {BOOT_TERM}; storage b {fault}; reconnect a - all"
    world = Cluster()
    result, starts = outcome(world, commands)
    assert (result, starts[1:], bool(world.host("a").domain)) == ("serves", [], True)
    assert "a: guest destroyed" not in world.history


@pytest.mark.parametrize("then", ["wait 0", "kill b agent; start-agent b", "power-off b; power-on b", "power-off a"])
@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_boot_is_not_admitted_while_a_relinquish_may_still_be_applied(fault: str, then: str) -> None:
    world = Cluster()
    new_owner = world.host("b")
    apply_all(world, f"{WITHOUT_MEMORY}; until b: owner in term 4; storage b {fault}; power-on a; etcd-takes 15")
    assert world.run(90, lambda: world.etcd.pending > 0)
    apply_all(world, f"etcd-takes 0; {then}; storage b works; xl-create b")
    assert new_owner.domain is None
    result, starts = outcome(world, "wait 20")
    assert (result, len(starts)) == ("serves", 1)


def test_planted_boot_during_a_relinquish_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    bugs.boot_while_a_relinquish_is_in_flight(monkeypatch)
    world = Cluster()
    apply_all(world, f"{WITHOUT_MEMORY}; until b: owner in term 4; storage b fails; power-on a; etcd-takes 15")
    assert world.run(90, lambda: world.etcd.pending > 0)
    with pytest.raises(ViolationError, match=r"two copies|lost write"):
        apply_all(world, "storage b works; xl-create b; cut b - all; wait 60")


def test_sound_disks_are_not_discarded_for_those_of_a_former_owner_that_has_crashed() -> None:
    world = Cluster()
    owner = world.host("a")
    old = owner.disk, owner.stored_position
    apply_all(world, "wait 10; power-off a; toolstack b fails")
    owner.disk, owner.stored_position = old  # a rollback within one generation, which its record does not show
    assert outcome(world, f"{BOOT_TERM}; power-on a")[0] == "serves"


@pytest.mark.parametrize(
    "fault",
    [
        "wait 4; state-dir a dead",
        "wait 4; cut a - all etcd",
        "wait 9; power-off a",
        "uplink a down",
        "toolstack a fails",
        "drain a",
    ],
)
def test_guest_that_its_new_owner_cannot_boot_serves_although_the_former_owner_fails_too(fault: str) -> None:
    assert outcome(Cluster(), f"power-off a; toolstack b fails; {BOOT_TERM}; power-on a; {fault}")[0] == "serves"


@pytest.mark.parametrize(
    "fault",
    [
        "until b: owner in term 3; announce-reboot b",
        f"{BOOT_TERM}; volume b modified",
        f"{BOOT_TERM}; configure new; storage b fails",
        f"{BOOT_TERM}; stop-guest; storage b fails; wait 10; power-on a; wait 10; start-guest",
    ],
)
def test_cluster_returns_a_guest_that_its_new_owner_will_not_boot(fault: str) -> None:
    assert outcome(Cluster(), f"{WITHOUT_MEMORY}; {fault}; power-on a") == ("serves", ["a: guest boots"])


def test_cluster_returns_a_guest_whose_first_domain_is_never_completed() -> None:
    """As on Xen, if an earlier agent has begun the boot, or the hypervisor does not respond."""
    world = Cluster()
    apply_all(world, f"{WITHOUT_MEMORY}; {BOOT_TERM}")
    world.host("b").rebooting = True  # the domain's state is unknown
    assert outcome(world, "freeze b guest; power-on a") == ("serves", ["a: guest boots"])


def test_stopped_guest_returns_to_its_former_owner_if_the_storage_fails_after_a_takeover() -> None:
    commands = f"stop-guest; wait 10; power-off a; start-guest; {BOOT_TERM}; storage b fails; power-on a"
    assert outcome(Cluster(), commands) == ("serves", ["a: guest boots"])


@pytest.mark.parametrize("is_complete", [False, True])
@pytest.mark.parametrize("then", ["wait 0", "stop-guest; wait 10"])
@pytest.mark.parametrize("fault", ["wait 0", "power-off c"])
def test_learner_of_a_guest_that_is_returned_can_become_its_standby(fault: str, then: str, is_complete: bool) -> None:
    world = Cluster()
    learner = world.host("c")
    apply_all(world, "power-off a; toolstack b fails")
    assert world.run(60, lambda: bool(learner.record.complete_generation if is_complete else learner.record.replicas))
    apply_all(world, f"storage b fails; {fault}; power-on a; wait 60; {then}; power-off b")
    apply_all(world, "power-on c; wait 5; start-guest; wait 60")
    assert {world.etcd.record.owner, world.etcd.record.standby} == {world.host("a").id, learner.id}


def test_guest_that_has_booted_on_its_new_owner_is_not_returned() -> None:
    commands = f"client idle; wait 1; drain c; {WITHOUT_MEMORY}; until b: guest boots"
    commands += "; storage b fails; guest b crash; power-on a"
    assert outcome(Cluster(), commands) == (Excuse.OUTDATED.name, ["b: guest boots"])


@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize(
    ("move", "owner", "other"), [("wait 0", "a", "b"), ("switchover-to b; wait 10", "b", "a")], ids=["stays", "moves"]
)
def test_stopped_guest_boots_from_its_second_copy_if_the_storage_fails_in_the_term_of_its_boot(
    move: str, owner: str, other: str, fault: str
) -> None:
    commands = f"stop-guest; wait 10; {move}; start-guest; until-boot-term-of {owner}; storage {owner} {fault}"
    world = Cluster()
    assert outcome(world, commands) == ("serves", [f"{other}: guest boots"])
    apply_all(world, f"storage {owner} works; wait 5; recover")


def test_cluster_keeps_the_memory_through_a_short_storage_error_of_the_new_owner() -> None:
    commands = f"power-off a; power-on a; {STEPS[1]}; storage b fails; wait 2.5; storage b works"
    assert outcome(Cluster(), commands) == ("serves", ["b: guest resumes from the replica"])


@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize(
    "cause",
    [
        "power-off a",
        "power-off a; storage a fails; power-on a",
        "power-off a; volume a modified; power-on a",
        "storage a fails",
        "storage a hangs",
    ],
)
def test_cluster_keeps_the_replica_on_failed_storage_unless_the_former_owner_can_run_the_guest(
    cause: str, fault: str
) -> None:
    commands = f"{cause}; {STEPS[1]}; storage b {fault}; wait 90; storage b works"
    assert outcome(Cluster(), commands) == ("serves", ["b: guest resumes from the replica"])


@pytest.mark.parametrize("fault", ["fails", "hangs"])
@pytest.mark.parametrize(
    ("cause", "shutdown"),
    [
        ("power-off a", "power-on a; announce-reboot a"),
        ("power-off a", "power-on a; begin-poweroff a"),
        ("announce-reboot a", "begin-poweroff a"),
    ],
)
def test_cluster_does_not_return_a_guest_to_a_host_that_would_not_run_it_before_its_shutdown(
    cause: str, shutdown: str, fault: str
) -> None:
    commands = f"{cause}; {STEPS[1]}; storage b {fault}; {shutdown}; wait 60; power-off a; storage b works"
    assert outcome(Cluster(), commands) == ("serves", ["b: guest resumes from the replica"])


def test_cluster_returns_a_guest_to_its_paused_domain_on_a_host_that_has_only_announced_a_reboot() -> None:
    commands = f"announce-reboot a; {STEPS[1]}; storage b hangs"
    assert outcome(Cluster(), commands) == ("serves", ["c: guest resumes from the replica"])


def test_cluster_returns_a_guest_after_the_former_owners_reboot() -> None:
    commands = f"power-off a; {STEPS[1]}; storage b hangs; power-on a; begin-poweroff a; wait 60; power-off a"
    assert outcome(Cluster(), f"{commands}; power-on a") == ("serves", ["a: guest boots"])


@pytest.mark.parametrize("step", ["until-standby-is standby", *STEPS])
@pytest.mark.parametrize(
    ("cause", "then"), [("switchover-to b", "wait 0"), ("power-off a", "power-on a"), ("power-off a", "wait 0")]
)
def test_cluster_runs_the_guest_although_the_secondary_hangs_in_the_takeover(cause: str, step: str, then: str) -> None:
    world = Cluster()
    apply_all(world, f"{cause}; {step}; freeze b secondary; {then}; wait 330")
    assert world.serving(1)


@pytest.mark.parametrize("condition", ["full", "dead"])
def test_standby_boots_the_guest_although_its_state_directory_had_failed_at_its_start(condition: str) -> None:
    world = Cluster()
    apply_all(
        world, f"power-off a; power-off b; state-dir b {condition}; power-on b; wait 5; state-dir b works; wait 90"
    )
    assert world.serving(1) == [world.host("b")]


def test_cluster_does_not_return_a_guest_to_a_former_owner_that_was_rolled_back() -> None:
    world = Cluster()
    owner = world.host("a")
    old = owner.record, owner.disk
    apply_all(world, f"guest a reboot; wait 5; recover; power-off a; {STEPS[1]}; storage b hangs")
    owner.store.durable, owner.disk = owner.store.record, _ = old
    commands = "power-on a; wait 90; storage b works"
    assert outcome(world, commands) == ("serves", ["a: guest boots", "b: guest resumes from the replica"])


@pytest.mark.parametrize(
    ("cause", "then", "seconds", "starts"),
    [("switchover-to b", "wait 0", 55, []), ("power-off a", "power-on a", 295, ["a: guest boots"])],
)
def test_cluster_returns_a_guest_whose_start_hangs_on_working_storage(
    monkeypatch: pytest.MonkeyPatch, cause: str, then: str, seconds: int, starts: list[str]
) -> None:
    monkeypatch.setattr(SecondaryVm, "domain_wait", property(lambda self: 3600 * self._secondary.machine.has_claimed))
    world = Cluster()
    apply_all(world, f"toolstack b fails; {cause}; {STEPS[2]}; {then}; wait {seconds}")
    assert world.host("b").replica_state == "promoting"
    assert outcome(world, "") == ("serves", starts)


@pytest.mark.parametrize("fault", ["toolstack b fails", "storage b hangs"])
def test_standby_that_recovers_just_before_the_owners_request_keeps_the_memory(fault: str) -> None:
    result, starts = outcome(Pair(), f"power-off a; {fault}; wait 30; power-on a; storage b works; toolstack b works")
    assert result == "serves"
    assert starts[-1].endswith("b: guest resumes from the replica")


@pytest.mark.parametrize(
    "handover", ["storage a fails; until a: guest paused", f"{PAUSED}; storage a fails", f"{PAUSED}; storage a hangs"]
)
def test_standby_whose_storage_hangs_keeps_the_only_sound_copy(handover: str) -> None:
    commands = f"{handover}; storage b hangs; wait 90; storage b works"
    result, starts = outcome(Pair(), commands)
    assert result == "serves"
    assert starts[-1].endswith("b: guest resumes from the replica")


@pytest.mark.parametrize("condition", ["dead", "full", "unsynced"])
def test_relinquish_is_repeated_once_the_state_directory_works(condition: str) -> None:
    commands = f"power-off a; toolstack b fails; wait 5; state-dir b {condition}; power-on a"
    world = Pair()
    assert outcome(world, commands)[0] == Excuse.PENDING_TAKEOVER.name
    assert outcome(world, "state-dir b works")[0] == "serves"


# -------------------------------------------------------------------- the oracle


@pytest.mark.parametrize("fault", ["uplink a down", "toolstack a fails; guest a crash"])
def test_host_without_a_copy_must_serve_if_the_owner_can_send_one(monkeypatch: pytest.MonkeyPatch, fault: str) -> None:
    commands = f"power-off b; {fault}"
    assert outcome(Cluster(), commands)[0] == "serves"
    world = Cluster()
    monkeypatch.setattr(Placement, "candidates", lambda *_, **__: [])
    with pytest.raises(ViolationError, match=r"can send it to \[c\]"):
        outcome(world, commands)


@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_host_without_a_copy_need_not_serve_if_no_host_can_read_the_disks(fault: str) -> None:
    assert outcome(Cluster(), f"power-off b; storage a {fault}") == ("no current copy", [])


@pytest.mark.parametrize(
    ("mode", "commands"),
    [
        ("cluster", "quorum lost"),
        ("cluster", "power-off b; power-off c; wait 10; quorum lost"),
        ("cluster", "power-off b; power-off c; wait 10; storage a fails; wait 0.5; storage a works"),
        ("pair", "power-off b; wait 3; force-standalone a; wait 1; fence-of b fails"),
        ("pair", "power-off b; wait 3; force-standalone a; wait 1; storage a fails; wait 0.5; storage a works"),
    ],
)
def test_owner_that_depends_on_no_other_host_has_no_excuse(
    monkeypatch: pytest.MonkeyPatch, mode: str, commands: str
) -> None:
    world = MODES[mode].create(0)
    apply_all(world, commands)
    assert outcome(world, "")[0] == "serves"
    monkeypatch.setattr(ClusterHost if mode == "cluster" else PairHost, "release", lambda *_: None)
    with pytest.raises(ViolationError, match="although a works"):
        outcome(world, "")


@pytest.mark.parametrize("event", ["drain c", "cut c - all", "guest a reboot"])
def test_unrelated_event_is_no_reason_to_continue_without_the_standby(event: str) -> None:
    world = Cluster()
    oracle = LivenessOracle(world)
    apply_all(world, f"{event}; wait 5; client idle; wait 1")
    assert world.is_protected()
    world.etcd.history.append(world.etcd.record.next(world.host("a").id, None, Cause.STANDBY))
    apply_all(world, "power-off a")
    with pytest.raises(ViolationError, match="although b works"):
        oracle.check()


def test_copy_that_a_forced_failover_has_left_behind_needs_an_operator() -> None:
    commands = f"quorum lost; {ALL_OFF}; toolstack b fails; power-on b; wait 3; force-failover b; quorum regained"
    assert outcome(Cluster(), commands) == (Excuse.OVERRIDDEN.name, [])


def test_newer_copy_beside_a_rolled_back_standby_that_has_booted_needs_an_operator() -> None:
    commands = f"{ROLLED_BACK}; power-on b; until b: owner in term 3; uplink b down; wait 30; power-on a"
    assert outcome(Cluster(), commands) == (Excuse.SPLIT_BRAIN.name, ["b: guest boots"])


def test_stored_claim_of_a_pair_that_cannot_be_completed_or_cancelled_is_excused() -> None:
    world = Pair()
    world.apply("power-off a")
    world.wait(lambda: world.host("b").store.durable.has_claim)
    commands = "state-dir b dead; power-off b; power-on a; power-on b"
    assert outcome(world, commands) == (Excuse.PENDING_TAKEOVER.name, [])


@pytest.mark.parametrize(
    ("fault", "excuse"), [("power-off a", Excuse.ONE_OF_A_PAIR), ("storage a fails", Excuse.OUTDATED)]
)
def test_reboot_between_two_samples_is_a_reason_to_continue_without_the_standby(fault: str, excuse: Excuse) -> None:
    """The reload makes the engine detect the reboot at once. The guest then boots at its host's next tick."""
    for phase in range(20):
        world = Pair()
        apply_all(world, f"client idle; wait {1 + phase * TICK / 20}")
        commands = f"guest a reboot; reload initial; until a: guest boots; {fault}"
        assert outcome(world, commands) == (excuse.name, ["a: guest boots"])


@pytest.mark.parametrize("fault", ["fails", "hangs"])
def test_guest_of_a_pair_fails_over_without_a_fence_once_its_owner_has_rebooted(fault: str) -> None:
    commands = f"fence-of a {fault}; power-off a; wait 5; power-on a"
    assert outcome(Pair(), commands) == ("serves", ["b: guest resumes from the replica"])


@pytest.mark.parametrize(("fault", "expected"), [("fails", Excuse.DAMAGED.name), ("hangs", "serves")])
def test_rebooting_guest_waits_for_a_lost_standby_only_after_an_io_error(fault: str, expected: str) -> None:
    commands = (
        f"storage a hangs; wait 1.6; kill b secondary; wait 6; storage a {fault}; wait 6; storage a works; "
        "guest a reboot; wait 6; power-off b"
    )
    assert outcome(Cluster(), commands)[0] == expected


def test_guest_that_has_received_errors_waits_for_the_standbys_state_directory() -> None:
    world = Pair()
    assert outcome(world, "state-dir b dead; storage a fails; wait 1; storage a works") == (Excuse.DAMAGED.name, [])
    assert outcome(world, "state-dir b works") == ("serves", ["b: guest resumes from the replica"])


def test_reboot_that_has_waited_since_before_a_failover_starts_no_second_domain() -> None:
    world = Pair()
    world.host("a").rebooting = True
    world.apply("stop-primary a")
    world.apply("wait 5")
    assert (world.host("a").rebooting, world.history.count("a: guest boots")) == (False, 0)


def test_reboot_of_the_owner_before_the_session_replaces_no_fence() -> None:
    world = Pair()
    apply_all(world, "fence-of a fails; power-off a; wait 5; power-on a; xl-create a; recover; switchover b; recover")
    apply_all(world, "fence-of a fails; cut a - b replication; wait 30")
    assert (bool(world.host("a").domain), bool(world.host("b").domain)) == (True, False)


def test_drained_host_that_the_guest_has_left_need_not_take_it() -> None:
    commands = "client idle; wait 1; drain b; until a: protected by c; wait 1; power-off c; uplink a down"
    assert outcome(Cluster(), commands) == ("no current copy", [])


@pytest.mark.parametrize(
    ("fault", "start"),
    [
        ("uplink a down", "resumes from the replica"),
        ("storage a fails", "resumes from the replica"),
        ("power-off a", "resumes from the replica"),
        ("storage a fails; wait 1.5; kill b secondary", "boots"),
        (f"{ALL_OFF}; power-on b", "boots"),
    ],
)
def test_drained_host_that_is_still_the_standby_takes_over(fault: str, start: str) -> None:
    assert outcome(Cluster(), f"power-off c; wait 5; drain b; wait 20; {fault}") == ("serves", [f"b: guest {start}"])


@pytest.mark.parametrize("seconds", [0, 6])
def test_former_owner_resumes_a_guest_that_has_never_run_on_its_rebooted_peer(seconds: int) -> None:
    commands = f"switchover a; until b: owner in term 2; power-off b; wait {seconds}; power-on b"
    assert outcome(Pair(), commands) == ("serves", [])


def test_site_failure_during_a_handover_needs_no_override() -> None:
    commands = "switchover a; until b: owner in term 2; power-off b; power-off a; power-on a; power-on b"
    assert outcome(Pair(), commands) == ("serves", ["a: guest boots"]), "b has no replica, and returns the guest"


@pytest.mark.parametrize("link", ["wait 0", "cut a - b"])
@pytest.mark.parametrize("loss", ["power-off b; wait 1; power-on b", "xl-destroy b"])
@pytest.mark.parametrize(
    "start",
    [
        "switchover a; until b: guest resumes from the replica",
        "uplink a down; until b: guest resumes from the replica; uplink a up",
        "toolstack b fails; switchover a; until b: owner in term 2; cut a - b; wait 1; toolstack b works; xl-create b",
    ],
)
def test_handed_over_domain_does_not_prevent_a_boot_on_the_new_owner(start: str, loss: str, link: str) -> None:
    """The new owner's primary stores the former owner's port, so the start gate queries that host from then on."""
    world = Pair()
    commands = f"{start}; {link}; kill b secondary; start-primary b; wait 0.3; {loss}; wait 2; recover"
    with world.reporting(commands):
        apply_all(world, commands)
    assert world.host("b").is_protected
    assert not {"operator: stop-primary a", "operator: xl-destroy a"} & {*world.history}


def test_paused_domain_is_not_the_guests_memory_once_the_other_host_has_run_it() -> None:
    commands = "switchover a; until b: guest resumes from the replica; power-off b; wait 1; power-on b"
    assert outcome(Pair(), commands) == ("serves", ["b: guest resumes from the replica", "b: guest boots"])


# -------------------------------------------------------------------- an intent that is not durable


def test_intent_whose_write_has_failed_requests_no_term(monkeypatch: pytest.MonkeyPatch) -> None:
    commands = "state-dir a unsynced; power-off b; wait 10; power-off a; recover"
    apply_all(Cluster(), commands)
    bugs.trust_an_unsynced_intent(monkeypatch)
    with pytest.raises(ViolationError, match=r"^liveness:"):
        apply_all(Cluster(), commands)


@pytest.mark.parametrize("condition", ["dead", "full", "unsynced"])
def test_guest_of_a_pair_fails_over_if_no_engine_can_start_on_the_state_directory(condition: str) -> None:
    commands = f"kill a engine; state-dir a {condition}"
    assert outcome(Pair(), commands) == ("serves", ["b: guest resumes from the replica"])


def test_engine_that_starts_after_a_transient_failure_of_the_state_directory_keeps_its_guest() -> None:
    assert outcome(Pair(), "kill a engine; state-dir a dead; wait 10; state-dir a works") == ("serves", [])


@pytest.mark.parametrize("attempts", [0, 1])
def test_host_whose_primary_is_not_restarted_is_not_fenced(attempts: int) -> None:
    world = Pair()
    apply_all(world, "kill a engine; state-dir a dead" + "; start-primary a" * attempts)
    world.host("a").primary_due_ns = None
    world.apply("wait 60")
    assert world.host("a").powered
    assert world.host("b").domain is None


def test_pair_fails_over_after_a_long_sync_of_a_restarted_engine_whose_output_was_blocked() -> None:
    sync = "kill a engine; wait 1.1; storage a hangs; storage b hangs; wait 20; storage b works; wait 2"
    commands = f"on-peer-loss fence; {sync}; power-off a"
    assert outcome(Pair(), commands) == ("serves", ["b: guest resumes from the replica"])
