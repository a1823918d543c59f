"""Standbys in other zones, and the loss of a zone. "ab" is a guest on a whose standby is b."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

import pytest

from checkpointd.cluster import zones
from checkpointd.ha.schema import Host
from tests.support.simulation import zone_loss
from tests.support.simulation.event_loop import ViolationError
from tests.support.simulation.maintenance import SERVER, Site

BRIEF = 40.0  # s; one sync of memory, and the agents' steps
FULL_COPY = SERVER.disk / (SERVER.sync_rate - SERVER.write_rate)  # s


def site_with(guests: Sequence[str], zones: str) -> Site:
    """`zones`: that of each host, from a on; "-": none."""
    site = Site(guests, hosts="abcde"[: len(zones)])
    for host, zone in zip(site.hosts.values(), zones, strict=True):
        host.member = replace(host.member, zone=zone.strip("-"))
    site.etcd_changed()
    return site


def count_syncs(site: Site, host: str) -> int:
    return sum(each.endswith(f": sync to {host}") for each in site.history)


# -------------------------------------------------------------------- the choice


@pytest.mark.parametrize(("zones", "standby"), [("1212", "d"), ("1221", "c"), ("12-2", "d")])
def test_lost_standby_is_replaced_in_another_zone(zones: str, standby: str) -> None:
    site = site_with(["ab"] * 5, zones)
    site.hosts["b"].power_off()
    assert site.settle() == [f"a{standby}"] * 5
    assert count_syncs(site, "c") + count_syncs(site, "d") == 5  # none goes to the other host while this one is busy


@pytest.mark.parametrize(("zones", "standby"), [("1212", "d"), ("1221", "c")])
def test_failover_is_followed_by_a_standby_in_another_zone(zones: str, standby: str) -> None:
    site = site_with(["ba"], zones)
    site.hosts["b"].power_off()
    assert site.settle() == [f"a{standby}"]


def test_guest_is_protected_within_its_zone_until_a_learner_has_corrected_that() -> None:
    site = site_with(["ac"], "112")
    site.hosts["c"].power_off()
    assert site.settle() == ["ab"]
    site.guests[0].exposures.clear()
    site.hosts["c"].power_on()
    assert site.settle() == ["ac"]
    assert 0 < site.longest_exposure < BRIEF


def test_host_with_current_disks_protects_the_guest_while_another_zone_receives_them() -> None:
    site = site_with(["ab"], "1122")
    site.wait(lambda: "g0: protected by c" in site.history or "g0: protected by d" in site.history, 2 * FULL_COPY)
    standby = site.guests[0].hosts[1]
    site.hosts[standby].power_off()
    assert site.settle() == ["a" + "cd".replace(standby, "")]
    assert site.longest_exposure < 2 * BRIEF


def test_drained_standby_is_replaced_in_its_zone_although_that_takes_longer() -> None:
    site = site_with(["ab"], "112")
    assert site.settle() == ["ac"]
    site.join("d")
    site.hosts["d"].member = replace(site.hosts["d"].member, zone="2")
    site.drain("c")
    assert (site.settle(), count_syncs(site, "b")) == (["ad"], 0)


def test_corrections_expose_one_guest_at_a_time() -> None:
    site = site_with(["ab", "ba", "ab"], "112")
    assert site.settle() == ["ac", "bc", "ac"]
    assert (site.most_exposed, site.longest_exposure < BRIEF) == (1, True)


@pytest.mark.parametrize("zones", ["---", "111", "-12", "11-", "121"])
def test_standby_stays_unless_another_host_is_known_to_be_better(zones: str) -> None:
    site = site_with(["ab"], zones)
    assert (site.settle(), site.guests[0].record.term) == (["ab"], 1)


def test_switchover_within_the_zone_is_followed_by_a_standby_in_another() -> None:
    site = site_with(["ac"], "112")
    site.move(site.guests[0], "b")
    assert site.settle() == ["bc"]
    assert site.longest_exposure < BRIEF


def test_slow_standby_is_not_replaced_by_one_in_the_owners_zone() -> None:
    site = site_with(["ac"], "112")
    site.set_faults("c", "slow")
    assert (site.settle(), site.longest_exposure) == (["ac"], 0)


@pytest.mark.parametrize("fault", ["refuses", "port", "link"])
def test_faulty_host_in_another_zone_does_not_cost_the_standby(fault: str) -> None:
    site = site_with(["ab"], "112")
    site.set_faults("c", fault)
    site.run(600)
    assert (site.guests[0].hosts, site.longest_exposure) == ("ab", 0)
    site.set_faults("c")
    assert site.settle() == ["ac"]


def test_host_that_fails_as_the_standby_gives_way_to_another_in_its_zone() -> None:
    site = site_with(["ab"], "1122")
    site.wait(lambda: bool(site.syncs), 60)
    first = site.syncs[0].target.name
    site.set_faults(first, "memory")
    assert site.settle() == ["a" + "cd".replace(first, "")]


def test_drain_completes_within_the_zone_if_the_other_zone_fails() -> None:
    site = site_with(["ab"], "1112")
    site.set_faults("d", "memory")
    site.drain("b")
    site.wait(site.hosts["b"].is_empty, 3 * FULL_COPY)


def test_switchovers_within_the_zone_do_not_delay_the_correction() -> None:
    site = site_with(["ac"], "112")
    for target in "bababa":
        site.move(site.guests[0], target)
        site.wait(lambda target=target: site.guests[0].hosts[0] == target, 2 * FULL_COPY)  # type: ignore[misc]
        site.wait(lambda: site.guests[0].hosts[1:] == "c" and site.is_protected(), 4 * BRIEF)


def test_host_that_keeps_crashing_is_tried_rarely() -> None:
    site = site_with(["ab"], "112")
    site.settle()
    for _ in range(144):  # every ten minutes, for a day
        site.hosts["c"].power_off()
        site.run(300)
        site.hosts["c"].power_on()
        site.run(300)
    assert count_syncs(site, "c") < 12


def test_announced_reboots_do_not_delay_the_correction() -> None:
    site = site_with(["ab"], "112")
    site.settle()
    for _ in range(5):
        site.reboot("c")
        site.wait(lambda: site.guests[0].hosts == "ac" and site.is_protected(), 3 * BRIEF)


# -------------------------------------------------------------------- the loss of a zone


def run_rounds(count: int) -> Counter[str]:
    return sum(map(zone_loss.check_round, range(count)), Counter[str]())


@pytest.mark.parametrize("count", [6, pytest.param(30, marks=pytest.mark.slow)])
def test_loss_of_a_zone_stops_no_guest_that_was_reported_safe(count: int) -> None:
    assert run_rounds(count).keys() == {"safe", "not safe"}


def ignore_the_standbys_zone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Host, "is_apart_from", lambda *_: True)


def take_no_zone_for_another_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Host, "is_apart_from", lambda one, other: one.zone != other.zone)


def ignore_the_members_zones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zones, "_obstacle", lambda *_: None)


def take_an_undeclared_member_for_a_safe_one(monkeypatch: pytest.MonkeyPatch) -> None:
    zones_of = zones._zones_of
    monkeypatch.setattr(zones, "_zones_of", lambda *arguments: zones_of(*arguments) or {"elsewhere"})


def only_count_the_members(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zones, "obstacle_after_loss", lambda *_: None)


PLANTS = (
    ignore_the_standbys_zone,
    take_no_zone_for_another_one,
    ignore_the_members_zones,
    take_an_undeclared_member_for_a_safe_one,
    only_count_the_members,
)


@pytest.mark.slow
@pytest.mark.parametrize("plant", PLANTS, ids=lambda plant: plant.__name__)
def test_planted_bug_is_found_by_the_loss_of_a_zone(
    monkeypatch: pytest.MonkeyPatch, plant: Callable[[pytest.MonkeyPatch], None]
) -> None:
    plant(monkeypatch)
    with pytest.raises(ViolationError, match=r"^zone:"):
        run_rounds(500)
