"""The choice of standbys and learners, with syncs that take time. "ab" is a guest on a whose standby is b."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import count

import pytest

from checkpointd.cluster.machine import standby_choice
from checkpointd.cluster.reports import EngineState, VolumeReport
from tests.support.simulation import bugs, maintenance, planned_work
from tests.support.simulation.event_loop import SECOND, ViolationError
from tests.support.simulation.maintenance import GIB, HOUR, SCALED, SERVER, Scale, Site

BRIEF = 40.0  # s; one sync of memory, and the agents' steps
FULL_COPY = SERVER.disk / (SERVER.sync_rate - SERVER.write_rate)  # s
both_scales = pytest.mark.parametrize("scale", [SERVER, SCALED], ids=["server", "scaled"])

# Each replaces b by c, and has the hosts that the guest "ab" ends on.
REPLACEMENTS: dict[str, tuple[Callable[[Site], None], str]] = {
    "drain of the standby": (lambda site: site.drain("b"), "ac"),
    "drain of the owner": (lambda site: site.drain("a"), "bc"),
    "switchover to a third host": (lambda site: site.move(site.guests[0], "c"), "ca"),
    "slow standby": (lambda site: site.set_faults("b", "slow"), "ac"),
}


def begin(work: str, site: Site) -> Site:
    REPLACEMENTS[work][0](site)
    return site


# -------------------------------------------------------------------- make before break


@both_scales
@pytest.mark.parametrize("work", REPLACEMENTS)
def test_planned_replacement_exposes_the_guest_only_for_its_memory(work: str, scale: Scale) -> None:
    site = begin(work, Site(["ab"], scale))
    assert site.settle() == [REPLACEMENTS[work][1]]
    assert 0 < site.longest_exposure < BRIEF


@pytest.mark.parametrize("fault", ["refuses", "port", "link"])
@pytest.mark.parametrize("during_copy", [False, True])
def test_failing_learner_does_not_cost_the_standby(fault: str, *, during_copy: bool) -> None:
    site = begin("drain of the standby", Site(["ab"], SCALED))
    site.run(60 * during_copy)
    site.set_faults("c", fault)
    site.run(600)
    assert (site.longest_exposure, site.hosts["a"].problem(site.guests[0])) == (0, "drain-blocked")
    site.set_faults("c")
    assert site.settle() == ["ac"]


def test_successor_that_fails_as_the_standby_is_tried_rarely() -> None:
    site = begin("drain of the standby", Site(["ab"]))
    site.set_faults("c", "memory")
    site.run(FULL_COPY + 3 * HOUR)
    assert 0 < sum(site.guests[0].exposures) < 0.1 * 3 * HOUR
    assert site.longest_exposure < 3 * BRIEF


@pytest.mark.parametrize("work", ["drain of the standby", "switchover to a third host", "slow standby"])
def test_cancelled_move_keeps_the_standby(work: str) -> None:
    site = begin(work, Site(["ab"]))
    site.run(HOUR)
    assert site.syncs
    site.drain("b", None)
    site.move(site.guests[0], None)
    site.set_faults("b")
    assert (site.settle(), site.longest_exposure) == (["ab"], 0)
    assert "g0: c has caught up" not in site.history


def test_guests_leave_a_standby_that_is_too_slow_to_protect_them() -> None:
    site = Site(["ab", "ab", "cb"])
    site.set_faults("b", "starved")
    assert site.settle() == ["ac", "ac", "ca"]


def test_guest_that_no_host_can_protect_tries_each_only_once_an_hour() -> None:
    site, hours = Site(["ab"]), 12
    for name in "cb":
        site.set_faults(name, "starved")
    site.run(hours * HOUR)
    assert 2 <= sum(": sync to " in each for each in site.history) <= 2 * hours


def test_guest_leaves_a_drained_standby_that_is_too_slow_to_protect_it() -> None:
    site = Site(["ab"])
    site.set_faults("b", "starved")
    site.drain("b")
    assert site.settle() == ["ac"]


def test_slow_host_replaces_a_standby_that_does_not_protect_the_guest_at_all() -> None:
    site = Site(["ab", "ac"], SCALED)
    site.set_faults("b", "starved")
    site.set_faults("c", "slow")
    site.wait(site.is_protected, 600)
    assert site.guests[0].hosts == "ac"


@pytest.mark.parametrize("hosts", ["ab", "ac"])
def test_switchover_to_a_host_that_is_too_slow_to_protect_the_guest_is_cancelled(hosts: str) -> None:
    site = Site([hosts], SCALED)
    site.set_faults("b", "starved")
    site.move(site.guests[0], "b")
    assert site.settle() == ["ac"]
    assert site.history.count("g0: sync to b") <= 1


def test_guest_returns_to_its_slow_standby_if_the_successor_does_not_protect_it() -> None:
    site = begin("slow standby", Site(["ab"], SCALED))
    site.set_faults("c", "starved")
    site.run(3 * HOUR)
    assert 0 < site.longest_exposure < 3 * BRIEF


def test_guest_does_not_return_at_once_to_a_too_slow_standby_in_another_zone() -> None:
    site = Site(["ab"], SCALED)
    for host, zone in zip(site.hosts.values(), "xyx", strict=True):
        host.member = replace(host.member, zone=zone)
    site.etcd_changed()
    site.set_faults("b", "starved")
    site.run(HOUR)
    assert (site.guests[0].hosts, site.history.count("g0: sync to b")) == ("ac", 0)


def test_slow_standby_is_kept_during_its_resync() -> None:
    site = begin("slow standby", Site(["ab"]))
    site.run(HOUR)
    site.hosts["a"].set_state(site.guests[0], "engine", EngineState.SYNCING)
    site.run(60)
    assert (site.guests[0].record.term, [each.is_learner for each in site.syncs]) == (1, [True])


@pytest.mark.parametrize(("faults", "standby", "copies"), [((), "c", 0.2), (("port",), "d", 1.1)])
def test_learner_that_returns_continues_if_it_works(faults: tuple[str, ...], standby: str, copies: float) -> None:
    site = begin("drain of the standby", Site(["ab"], hosts="abcd"))
    site.run(0.9 * FULL_COPY)
    site.reboot("c")
    site.set_faults("c", *faults)
    site.wait(lambda: f"g0: protected by {standby}" in site.history, copies * FULL_COPY)
    assert 0 < site.history.count("g0: learner to d") < 15


def test_drained_standby_stays_while_the_third_host_reboots() -> None:
    site = Site(["ab"])
    site.shut_down("c")
    site.drain("b")
    site.run(HOUR)
    assert site.longest_exposure == 0
    site.hosts["c"].power_on()
    assert site.settle() == ["ac"]


@pytest.mark.parametrize(("drained", "left"), ["ab", "ba"])
def test_drain_with_two_hosts_empties_the_host(drained: str, left: str) -> None:
    site = Site(["ab", "ab", "ba"], hosts="ab")
    site.drain(drained)
    site.run(60)
    assert [guest.hosts for guest in site.guests] == [left] * 3


@pytest.mark.parametrize("restart", ["nothing", "agent", "host"])
@pytest.mark.parametrize(("lost", "left"), ["ca", "ac"])
def test_emptied_host_is_not_used_after_a_failure(lost: str, left: str, restart: str) -> None:
    site = begin("drain of the standby", Site(["ab"]))
    site.settle()
    site.hosts[lost].power_off()
    site.run(60)
    if restart == "agent":
        site.hosts[left].restart_agent()
    elif restart == "host":
        site.hosts[left].power_off()
        site.hosts[left].power_on()
    site.run(HOUR)
    assert site.guests[0].hosts == left
    site.drain("b", None)
    assert (site.settle(), site.guests[0].spec.left_hosts) == ([f"{left}b"], ())


@pytest.mark.parametrize(("drained", "left"), ["ab", "ba"])
def test_emptied_host_is_not_used_when_a_third_host_joins(drained: str, left: str) -> None:
    site = Site(["ab"], hosts="ab")
    site.drain(drained)
    site.run(60)
    site.join("c")
    assert (site.settle(), f"g0: sync to {drained}" in site.history) == ([f"{left}c"], False)


@pytest.mark.representative
@pytest.mark.parametrize("lost", "abc")
def test_host_lost_at_each_step_of_a_replacement_needs_no_full_copy_after_its_return(lost: str) -> None:
    for step in count():
        site = begin("drain of the standby", Site(["ab"]))
        (guest,), steps = site.guests, len(site.trace) + step
        if not site.run(2 * FULL_COPY, until=lambda: len(site.trace) >= steps):  # noqa: B023 - called at once
            break
        with site.reporting(f"Step {step}."):
            has_replica = guest.record.standby and not guest.exposed_since
            site.hosts[lost].power_off()
            site.run(120)
            site.hosts[lost].power_on()
            assert sorted(site.settle()[0]) == ["a", "c"]
            assert site.longest_exposure < 120 + 2 * BRIEF
            assert ("g0: boots" in site.history) == (lost == "a" and not has_replica)
    assert step > 15


# -------------------------------------------------------------------- one guest at a time


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("disk", [0, SERVER.disk])
def test_drain_moves_the_guests_of_all_owners_one_at_a_time(disk: int, seed: int) -> None:
    site = Site(["ab", "cb", "ab", "cb", "ba", "bc"], replace(SERVER, disk=disk), seed)
    site.drain("b")
    assert "b" not in "".join(site.settle())
    assert site.most_exposed == 1


@pytest.mark.parametrize("fault", ["sync stalls", "owner is lost"])
def test_stuck_move_delays_the_others_for_a_limited_time(fault: str) -> None:
    site = Site(["ab", "cb"], replace(SERVER, disk=0), hosts="abcd")
    site.drain("b")
    site.wait(lambda: not site.is_protected())
    stuck, other = sorted(site.guests, key=lambda guest: not guest.exposed_since)
    stuck.stalls = True
    if fault == "owner is lost":
        site.by_id[stuck.record.owner].power_off()
    site.run(300)
    assert (bool(stuck.exposed_since), other.exposed_since, "b" in other.hosts) == (True, None, False)


@pytest.mark.parametrize("disk", [0, SERVER.disk])
@pytest.mark.parametrize("host", "ab")
def test_shutdown_with_ten_large_guests_takes_under_a_minute(host: str, disk: int) -> None:
    site = Site(["ab"] * 10, replace(SERVER, memory=32 * GIB, disk=disk))
    site.shut_down(host, limit=45)
    assert not any(host in guest.hosts for guest in site.guests)


@pytest.mark.parametrize("work", REPLACEMENTS)
def test_owner_that_shuts_down_during_a_copy_hands_over_to_its_standby(work: str) -> None:
    site = begin(work, Site(["ab"]))
    site.run(HOUR)
    owner, standby = tuple(site.guests[0].hosts)
    site.shut_down(owner, limit=20)
    assert site.guests[0].hosts == standby


# -------------------------------------------------------------------- the cost of a sync


@both_scales
def test_rolling_reboot_copies_no_disk(scale: Scale) -> None:
    site = Site(["ab"], scale)
    for name in "bac":
        site.reboot(name, 120)
        site.run(15)
    assert (site.settle(), "g0: sync to c" in site.history) == (["ba"], False)


def test_rebooting_host_is_not_awaited_if_another_has_recent_volumes() -> None:
    site = begin("drain of the standby", Site(["ab"]))
    site.wait(lambda: "g0: protected by c" in site.history, 2 * FULL_COPY)
    site.drain("b", None)
    site.reboot("c")
    assert site.settle() == ["ab"]
    assert site.longest_exposure < BRIEF


@both_scales
def test_host_that_stays_off_is_awaited_no_longer_than_a_copy_takes(scale: Scale) -> None:
    site, copy = Site(["ab"], scale), scale.disk / scale.sync_rate
    site.shut_down("b")
    site.run(60)
    assert site.hosts["a"].problem(site.guests[0]) == "awaiting-host"
    site.wait(lambda: "g0: sync to c" in site.history, min(copy, standby_choice.REBOOT_LIMIT / SECOND))


@both_scales
@pytest.mark.parametrize("fault", ["link", "port"])
@pytest.mark.parametrize("seconds", [8, 60])
def test_standby_that_returns_protects_before_a_preferred_host(seconds: int, fault: str, scale: Scale) -> None:
    site = Site(["ab"], scale)
    site.guests[0].spec = replace(site.guests[0].spec, preferred_standby=site.hosts["c"].id)
    site.etcd_changed()
    for _ in range(3):
        site.set_faults("b", fault)
        site.run(seconds)
        site.set_faults("b")
        assert site.settle() == ["ab"]
    assert site.longest_exposure < 2 * seconds + BRIEF


@both_scales
@pytest.mark.parametrize("fault", ["link", "port"])
@pytest.mark.parametrize("between", [5, 15, 30])
def test_repeated_short_outages_copy_no_disk(between: int, fault: str, scale: Scale) -> None:
    site = Site(["ab"], scale)
    for _ in range(4):
        site.set_faults("b", fault)
        site.run(8)
        site.set_faults("b")
        site.run(between)
    assert (site.settle(), "g0: sync to c" in site.history) == (["ab"], False)


@pytest.mark.parametrize("between", [15, 600])
def test_long_outage_does_not_delay_the_return_after_short_ones(between: int) -> None:
    site = Site(["ab"])
    for seconds in (2 * HOUR, 20, 20):
        site.run(between)
        site.set_faults("b", "link")
        site.run(seconds)
        site.set_faults("b")
    site.wait(site.is_protected, 300)


def test_sync_that_is_nearly_complete_is_not_abandoned() -> None:
    site = Site(["ab"])
    site.set_faults("b", "link")
    site.run(FULL_COPY - 60)
    site.set_faults("b")
    assert site.settle() == ["ac"]


@both_scales
@pytest.mark.parametrize("share", [0, 0.01, 0.3])
def test_sync_of_a_sparse_disk_is_not_abandoned_for_a_host_that_needs_the_same(
    monkeypatch: pytest.MonkeyPatch, share: float, scale: Scale
) -> None:
    """The engine counts every region that it has to compare, but the estimate for a host only the allocated ones."""
    monkeypatch.setattr(
        maintenance,
        "VolumeReport",
        lambda allocated, dirty: VolumeReport(allocated=int(share * allocated), dirty=dirty),
    )
    site = Site(["ab"], scale, hosts="abcd")
    site.set_faults("b", "link")
    site.wait(lambda: site.guests[0].hosts in ("ac", "ad") and site.is_protected(), 4 * FULL_COPY)
    assert len([event for event in site.history if event in ("g0: sync to c", "g0: sync to d")]) == 1


@pytest.mark.parametrize(("up", "down"), [(15, 60), (120, 600), (600, 3600)])
def test_flapping_host_does_not_prevent_the_copy_to_another(up: int, down: int) -> None:
    site = Site(["ab"])
    for _ in range(int(2 * FULL_COPY / (up + down))):
        site.set_faults("b", "link")
        site.run(down)
        site.set_faults("b")
        site.run(up)
    assert "g0: protected by c" in site.history


def test_host_that_accepts_and_then_fails_at_most_doubles_the_copy_to_another() -> None:
    site = Site(["ab"])
    site.set_faults("b", "port")
    site.wait(lambda: "g0: protected by c" in site.history, 2.1 * FULL_COPY)


def test_changed_addresses_keep_the_standby() -> None:
    site = Site(["ab"])
    guest, owner = site.guests[0], site.hosts["a"]
    engine = owner.report(guest).engine
    assert engine is not None
    owner.update(guest, engine=replace(engine, outdated=True))
    site.set_faults("b", "link")  # until its daemons listen at the new address
    site.run(5)
    site.set_faults("b")
    assert (site.settle(), "g0: sync to c" in site.history) == (["ab"], False)


# -------------------------------------------------------------------- random schedules


def test_planned_work_violates_nothing() -> None:
    for seed in range(15):
        planned_work.explore(seed)


@pytest.mark.parametrize(
    ("plant", "check"),
    [
        (bugs.replace_before_the_learner_has_caught_up, "exposure"),
        (bugs.ignore_the_bitmaps, "exposure|stopped"),
        (bugs.never_abandon_a_sync, "exposure|stopped"),
        (bugs.never_keep_a_drained_host, "exposure|stopped"),
        (bugs.hand_over_only_to_an_undrained_host, "stopped"),
    ],
)
def test_planted_bug_is_found_by_planned_work(
    monkeypatch: pytest.MonkeyPatch, plant: Callable[[pytest.MonkeyPatch], None], check: str
) -> None:
    plant(monkeypatch)
    with pytest.raises(ViolationError, match=f"^({check}):"):
        list(map(planned_work.explore, range(200)))
