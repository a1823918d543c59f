"""The cluster campaign accepts a boot only after faults that have left no copy of the guest's memory."""

from __future__ import annotations

from dataclasses import replace
from math import inf

import pytest

from checkpointd.daemon.history import StateChange
from tests.support.oracles.boots import BootCause, Crash, Event, Loss, Outage, Replica, cause_of, last_replica

# The guest is protected by b from a sync at time 10, and has replied last at time 19. It boots at time 40.
CRASH = Crash(time=20, host="a", term=5, standby="b", replica=Replica(10))
OWNER_OFF = Outage("a", Loss.POWER, 20)


def cause(crashes: list[Crash], *outages: Outage) -> BootCause | None:
    return cause_of(Event(40, "a"), Event(19, "a"), crashes, [OWNER_OFF, *outages])


@pytest.mark.parametrize(
    ("crash", "outages", "expected"),
    [
        (replace(CRASH, standby=None, replica=None), [], BootCause.ALONE),
        (replace(CRASH, standby=None, replica=Replica(10, 18, 18)), [], BootCause.ALONE),
        (replace(CRASH, replica=None), [], BootCause.NO_REPLICA),
        (replace(CRASH, replica=Replica(10, 18)), [], BootCause.NO_REPLICA),
        (replace(CRASH, replica=Replica(10, 19.1, 19.9)), [], BootCause.CLIENT_WAITED),
        (replace(CRASH, standby=None), [], BootCause.CLIENT_WAITED),
        (replace(CRASH, replica=Replica(10, 19.1)), [Outage("b", Loss.SECONDARY, 19)], BootCause.SECONDARY_KILLED),
        (CRASH, [Outage("b", Loss.POWER, 20)], BootCause.BOTH_OFF),
        (CRASH, [Outage("b", Loss.SECONDARY, 19.5)], BootCause.SECONDARY_KILLED),
        (CRASH, [Outage("b", Loss.CONTACT, 22, 25), Outage("b", Loss.CONTACT, 24, 28)], BootCause.UNREACHABLE),
    ],
)
def test_boot_after_a_second_fault_has_that_cause(crash: Crash, outages: list[Outage], expected: BootCause) -> None:
    assert cause([crash], *outages) is expected


@pytest.mark.parametrize(
    "outages",
    [
        pytest.param([], id="single-failure"),
        pytest.param([Outage("c", Loss.POWER, 20), Outage("c", Loss.CONTACT, 0)], id="third-host"),
        pytest.param([Outage("b", Loss.POWER, 9), Outage("b", Loss.SECONDARY, 9)], id="before-the-sync"),
        pytest.param([Outage("b", Loss.POWER, 41), Outage("b", Loss.CONTACT, 39)], id="after-the-boot"),
        pytest.param([Outage("b", Loss.CONTACT, 10, 23)] * 3, id="short-overlapping-cuts"),
    ],
)
def test_boot_beside_a_valid_replica_has_no_cause(outages: list[Outage]) -> None:
    assert cause([CRASH], *outages) is None


@pytest.mark.parametrize(
    "crash",
    [
        pytest.param(replace(CRASH, replica=Replica(10, 19.1)), id="engine-restarted"),
        pytest.param(replace(CRASH, replica=Replica(10, 19.1, 19.1)), id="invalidated-at-once"),
        pytest.param(replace(CRASH, standby=None, replica=Replica(10, 19.1, 19.1)), id="standby-removed-at-once"),
        pytest.param(replace(CRASH, time=19.1, standby=None), id="removed-only-in-etcd"),
    ],
)
def test_boot_has_no_cause_if_no_output_has_left_or_waited_since_the_last_ack(crash: Crash) -> None:
    assert cause([crash]) is None


def test_crash_that_the_memory_has_survived_is_no_cause() -> None:
    assert cause([replace(CRASH, time=18, standby=None)]) is None


def test_crash_of_an_obsolete_domain_is_no_cause() -> None:
    assert cause([CRASH, replace(CRASH, time=21, host="c", term=2, standby=None)]) is None


def test_lost_secondary_is_a_cause_only_for_a_standby_that_also_loses_its_owner() -> None:
    boot, last = Event(40, "b"), Event(19, "a")
    killed, cut = Outage("b", Loss.SECONDARY, 21), Outage("a", Loss.CONTACT, 22)
    assert cause_of(boot, last, [], [killed, cut]) is BootCause.TAKEOVER
    assert [cause_of(boot, last, [], [each]) for each in (killed, cut)] == [None, None]
    assert cause([], Outage("a", Loss.SECONDARY, 21)) is None


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ("connecting,syncing,protected", Replica(1)),
        ("syncing,protected,colo,disconnected,protected,handed-over", Replica(0)),
        ("syncing,protected,invalidating,syncing,protected", Replica(3)),
        ("syncing,protected,colo,vm-lost,remus", Replica(0)),
        ("syncing,disconnected", None),
        ("syncing,protected,connecting,syncing", Replica(0, 2, inf)),
        ("syncing,protected,connecting,invalidating,connecting", Replica(0, 2, 3)),
        ("syncing,protected,colo,vm-lost", Replica(0, 0, inf)),
        ("syncing,protected,colo,vm-lost,term 7", Replica(0, 0, 4)),
        ("syncing,protected,term 7", Replica(0, 2, 2)),
    ],
)
def test_replica_is_valid_from_protected_until_output_can_leave_without_it(
    states: str, expected: Replica | None
) -> None:
    names = states.split(",")
    events = [
        StateChange("agent" if "term" in state else "primary", "g", "u", before, state, "", time)
        for time, (before, state) in enumerate(zip(["", *names], names, strict=False))
    ]
    assert last_replica(events) == expected
